"""A release's archive has its files and nothing of the machine, and a session unpacks it once."""

import os
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.releases import archives

FILES = {"b.json": b"{}\n", "a/.hidden/empty": b"", f"a/{'long' * 30}.pt": bytes(range(256))}


def written(folder, names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(FILES[name])
    return folder


@pytest.fixture
def archive(tmp_path):
    file = tmp_path / "release.tar.xz"
    file.write_bytes(archives.packed(written(tmp_path / "first", FILES)))
    return file


def test_equal_files_give_an_equal_archive_whatever_their_folder_order_times_and_permissions(archive, tmp_path):
    other = written(tmp_path / "second", reversed(FILES))
    os.utime(other / "b.json", (1, 1))
    (other / "b.json").chmod(0o600)
    assert archives.packed(other) == archive.read_bytes()


def test_an_archive_names_no_owner_time_or_folder_of_this_machine(archive):
    with tarfile.open(archive) as opened:
        assert opened.getnames() == sorted(FILES)
        assert {(each.uid, each.gid, each.uname, each.gname, each.mtime) for each in opened} == {(0, 0, "", "", 0)}


def test_unpacked_files_have_their_contents_and_are_new(archive, tmp_path):
    folder = tmp_path / "unpacked"
    archives.unpack(archive, folder)
    assert {file.relative_to(folder).as_posix(): file.read_bytes() for file in folder.rglob("*") if file.is_file()} == FILES
    assert (folder / "b.json").stat().st_mtime == pytest.approx(time.time(), abs=3600)


def test_a_release_is_unpacked_once_although_several_ask_for_it_together(archive, tmp_path, monkeypatch):
    unpack = archives.unpack
    calls = []

    def unpack_the_small_one(_, folder):
        calls.append(folder)
        unpack(archive, folder)

    monkeypatch.setenv(archives.UNPACKED, str(tmp_path))
    monkeypatch.setattr(archives, "unpack", unpack_the_small_one)
    with ThreadPoolExecutor(4) as threads:
        found = list(threads.map(lambda release: (archives.folder_of(release) / "b.json").read_bytes(), ["1234567"] * 8))
    assert found == [FILES["b.json"]] * 8
    assert len(calls) == 1


def test_the_first_release_and_later_ones_are_found():
    """The other tests take their cases from this list, and would be skipped if it were empty."""
    assert {"93ea49e", "5df582a"} <= set(archives.RELEASES)
