"""The report shows who contributed to which round."""

import json

from disttrain.recording.report import read_run, render
from disttrain.recording.report.rounds import Contributor, RecordedRounds, read_rounds


def write(folder, *rounds):
    lines = [{"round": number, "step": step, "contributors": who, "hosts": hosts} for number, step, who, hosts in rounds]
    with (folder / "rounds.jsonl").open("a") as file:
        file.writelines(json.dumps(line) + "\n" for line in lines)


def test_an_absence_is_a_gap_and_skipped_rounds_are_nobodys(tmp_path):
    write(tmp_path, (1, 8, [0, 1], {0: "a", 1: "b"}), (2, 16, [0], {}), (3, 24, [0, 1], {}), (7, 56, [1], {}))
    assert read_rounds(tmp_path) == RecordedRounds(
        count=4,
        contributors=[Contributor(0, "a", 3, [(0, 24)]), Contributor(1, "b", 3, [(0, 8), (16, 24), (48, 56)])],
        unseen=[(24, 48)],
    )


def test_a_resume_replaces_the_rounds_after_its_checkpoint_and_numbers_workers_anew(tmp_path):
    write(tmp_path, (1, 8, [0, 1], {0: "a", 1: "b"}), (2, 16, [0, 1], {}), (3, 24, [0, 1], {}))
    write(tmp_path, (1, 16, [0], {0: "b"}), (2, 24, [0], {}))
    expected = [Contributor(0, "a", 1, [(0, 8)]), Contributor(1, "b", 1, [(0, 8)]), Contributor(0, "b", 2, [(8, 24)])]
    assert read_rounds(tmp_path) == RecordedRounds(3, expected)


def test_the_picture_names_hosts_as_text_and_skips_damaged_lines(tmp_path):
    (tmp_path / "metrics.jsonl").write_text('{"step": 32}\n')
    assert "Contributors" not in render([read_run(tmp_path)])
    write(tmp_path, (1, 8, [0, 1], {0: "office", 1: "<b>$x$\0"}), *((number, 8 * number, [0], {}) for number in (2, 3, 4)))
    write(tmp_path, (5, 10**400, [0], None), ("6", 48, [0], {}), (7, 56, [[]], {}), (8, 64, None, []))
    with (tmp_path / "rounds.jsonl").open("a") as file:
        file.write('[]\n{"round": 9, "st')
    page = render([read_run(tmp_path)])
    assert "0 office (100%)" in page
    assert "1 &lt;b&gt;$x$? (25%)" in page
    assert "share of 4 exchanges" in page
