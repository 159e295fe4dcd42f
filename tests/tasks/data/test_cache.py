"""Examples are encoded once, however many workers start; anything that changes their tokens encodes them again."""

import gzip
import os
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from disttrain.core.versions import Format
from disttrain.tasks.data import cache, preferences
from disttrain.tasks.data.cache import cache_folder
from disttrain.tasks.data.preferences import AnswersConfig
from tests.tasks.data.bpe import save_bpe
from tests.tasks.data.chats import sequences, write_lines

LINES = [{"prompt": f"{number} + 1 = ", "completion": f"{number + 1}", "other": "x"} for number in range(40)]


@pytest.fixture(autouse=True)
def encodings(tmp_path, monkeypatch):
    """A list that grows whenever examples are encoded."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_lines(Path("rows.jsonl"), LINES)
    calls, write = [], preferences.write_examples

    def counted(*arguments):
        calls.append(1)
        time.sleep(0.02)  # so that workers meet
        return write(*arguments)

    monkeypatch.setattr(preferences, "write_examples", counted)
    return calls


def build(path="rows.jsonl", **settings):
    return AnswersConfig(paths=[path], **settings).build(seed=0)


def test_a_second_start_encodes_nothing_and_says_the_same(encodings, tmp_path):
    first = build(sequence_length=9)
    os.utime("rows.jsonl")
    second = build(sequence_length=9)
    assert (second.fingerprint, second.description, sequences(second)) == (first.fingerprint, first.description, sequences(first))
    assert "are cut" in second.description
    assert build(sequence_length=9, validation_ratio=0.5).fingerprint != first.fingerprint
    assert len(encodings) == 1
    assert cache_folder() == tmp_path / "cache" / "disttrain" / "examples"


def test_the_check_before_a_run_encodes_for_its_workers(encodings):
    AnswersConfig(paths=["rows.jsonl"]).check()
    assert len(encodings) == 1
    build()
    assert len(encodings) == 1


def test_workers_that_start_together_encode_once(encodings):
    with ThreadPoolExecutor(4) as pool:  # each opens the lock for itself, as a process would
        assert len({corpus.fingerprint for corpus in pool.map(lambda _: build(), range(4))}) == 1
    assert len(encodings) == 1


def test_whatever_decides_the_tokens_is_in_the_key():
    seen = [
        build(),
        build(sequence_length=9),
        build(sequence_length=9, too_long="drop"),
        build(loss_on="all"),
        build(answer="other"),
    ]
    for special in ("<|endoftext|>", "<other>"):
        save_bpe("tok.json", special)
        seen.append(build(tokenizer="tok.json"))
    assert "has no end token" in seen[-1].description
    before = os.stat("rows.jsonl")
    Path("rows.jsonl").write_text(Path("rows.jsonl").read_text().replace("40", "41"))
    os.utime("rows.jsonl", ns=(before.st_atime_ns, before.st_mtime_ns))
    seen.append(build())
    assert len({corpus.fingerprint for corpus in seen}) == len(seen)


def test_the_column_of_labels_is_in_the_key():
    write_lines(Path("rows.jsonl"), [line | {"label": number % 2 == 0} for number, line in enumerate(LINES)])
    assert [len(sequences(build(label=label))) for label in (None, "")] == [20, 40]


def test_an_entry_of_the_format_that_ignored_labels_is_not_used(encodings, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(cache, "EXAMPLES", Format("examples", 1))
        build()
    build()
    assert len(encodings) == 2


def test_another_template_in_the_same_file_is_noticed():
    pytest.importorskip("transformers")
    seen = set()
    for word in ("one", "two"):
        Path("own.jinja").write_text(word + "{% for m in messages %}{{ m.content }}{% endfor %}")
        seen.add(build(chat_template="own.jinja").fingerprint)
    assert len(seen) == 2


def test_the_fingerprint_depends_on_neither_path_nor_compression():
    Path("elsewhere").mkdir()
    Path("elsewhere/other.jsonl.gz").write_bytes(gzip.compress(Path("rows.jsonl").read_bytes()))
    assert build("elsewhere").fingerprint == build().fingerprint


@pytest.mark.parametrize("name", ["tokens.bin", "scored.bin", "rows.bin", "summary.json"])
def test_a_damaged_entry_is_made_again(encodings, name):
    expected = sequences(build())
    (path,) = cache_folder().glob(f"*/{name}")
    path.write_bytes(path.read_bytes()[::-1])
    path.parent.with_suffix(".unfinished").mkdir()  # as a killed worker leaves it
    assert sequences(build()) == sequences(build()) == expected
    assert len(encodings) == 2


def test_a_refused_file_leaves_no_entry():
    write_lines(Path("rows.jsonl"), [*LINES, {"prompt": "a"}])
    with pytest.raises(ValueError, match="line 41 has no completion"):
        build()
    assert not [path for path in cache_folder().iterdir() if path.is_dir()]


def test_a_file_that_changes_while_it_is_read_is_refused(monkeypatch):
    write = preferences.write_examples

    def meanwhile(*arguments):
        write_lines(Path("rows.jsonl"), LINES[:20])
        return write(*arguments)

    monkeypatch.setattr(preferences, "write_examples", meanwhile)
    with pytest.raises(ValueError, match="changed while it was read"):
        build()


def test_without_a_place_for_the_cache_the_run_goes_on_and_says_so(monkeypatch, tmp_path, caplog):
    expected = sequences(build())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "rows.jsonl"))
    assert sequences(build()) == expected
    assert "set XDG_CACHE_HOME" in caplog.text


def test_memory_does_not_hold_the_tokens():
    write_lines(Path("long.jsonl"), ({"prompt": f"{number}", "completion": "x" * 8000} for number in range(500)))
    tracemalloc.start()
    corpus = build("long.jsonl", sequence_length=8192)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert len(corpus.train.tokens) > 4_000_000
    assert peak < 2_000_000
