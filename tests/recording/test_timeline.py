"""A timeline is read whole after an editor has saved it, and as far as it goes after its worker was killed."""

import json

import pytest

from disttrain.core.errors import UserError
from disttrain.core.versions import TIMELINE
from disttrain.recording.timeline import Head, TimelineFile, read_timeline


@pytest.fixture
def path(tmp_path):
    file = TimelineFile(tmp_path, Head(worker=0, site=0, founders=1))
    file.note_tick(3, 2, None, None)
    file.note_tick(5, 7, None, None)
    return tmp_path / "worker0.jsonl"


@pytest.mark.parametrize(
    ("saved", "late"),
    [(bytes.rstrip, 7), (lambda text: b"\xef\xbb\xbf" + text.replace(b"\n", b"\r\n\r\n"), 7), (lambda text: text[:-3], 2)],
    ids=["no last line end", "Windows", "cut"],
)
def test_every_whole_line_counts(path, saved, late):
    path.write_bytes(saved(path.read_bytes()))
    assert read_timeline(path).ticks[9].late == late


def test_one_of_a_newer_release_is_not_called_damaged(path):
    path.write_text(json.dumps(dict.fromkeys(TIMELINE.stamp, 99)))
    with pytest.raises(UserError, match="was written by"):
        read_timeline(path)
