"""What a run finds in its folder may be damaged, and what it writes there may not fit: it says so, and goes on where it can."""

import errno
import json
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from disttrain.config import RunConfig, load_config
from disttrain.core.errors import UserError
from disttrain.launch.exit_codes import claimed_folder
from disttrain.recording.display import Display
from disttrain.recording.recorder import Recorder
from disttrain.recording.run_folder import RunFolder, read_metrics


def test_damaged_records_are_removed_and_the_others_go_on(tmp_path, capsys):
    folder = RunFolder(tmp_path)
    damaged = [b"{}", b"[1]", b'{"step": "2"}', b"[" * 100_000, b'{"step": 4, "loss": "\xc3']
    good = [json.dumps({"step": step, "loss": 1.0, "name": "x"}).encode() for step in (1, 3, 9)]
    folder.metrics.write_bytes(b"\n".join([good[0], *damaged[:4], *good[1:], damaged[4]]))
    recorder = Recorder(folder, Display(10, True), RunConfig().model_dump(mode="json"), step=5)
    assert recorder.last == {"step": 3, "loss": 1.0}
    assert [record["step"] for record in read_metrics(folder.metrics)] == [1, 3]
    assert "warning: 5 damaged lines of metrics.jsonl were removed" in capsys.readouterr().out


def test_a_long_run_continues_from_the_end_of_its_records_and_keeps_the_earlier_ones(tmp_path):
    folder = RunFolder(tmp_path)
    folder.metrics.write_text("".join(json.dumps({"step": step}) + "\n" for step in range(1, 3000)))
    assert Recorder(folder, Display(10, True), RunConfig().model_dump(mode="json"), step=2500).last == {"step": 2500}
    assert [record["step"] for record in read_metrics(folder.metrics)] == list(range(1, 2501))


@pytest.mark.parametrize("resume", ["auto", "never"])
def test_a_folder_whose_name_is_too_long_is_one_sentence(tmp_path, resume):
    (tmp_path / "run.yaml").write_text("{}")
    loaded = load_config(tmp_path / "run.yaml", [f"run.directory={tmp_path / ('x' * 300)}", f"training.resume={resume}"])
    with pytest.raises(UserError, match="cannot be used: File name too long; name another directory"), claimed_folder(loaded):
        pass


def test_a_folder_that_can_only_be_read_is_refused_at_the_start(tmp_path):
    folder = RunFolder(tmp_path)
    folder.logs.mkdir()
    read_only = OSError(errno.EROFS, "Read-only file system")
    with patch("os.open", side_effect=read_only), pytest.raises(UserError, match="used: Read-only"):
        folder.claim(resume=True)


@pytest.mark.parametrize("saved", [False, True])
def test_a_mistake_that_shows_late_costs_no_checkpoint(tmp_path, saved):
    (tmp_path / "run.yaml").write_text("{}")
    loaded = load_config(tmp_path / "run.yaml", [f"run.directory={tmp_path / 'run'}"])
    claimed = claimed_folder(loaded)
    folder = claimed.__enter__()
    if saved:
        (folder.checkpoints / "step_00000001").mkdir(parents=True)
    assert not claimed.__exit__(UserError, UserError("late"), None)
    assert folder.path.exists() == saved


def test_a_save_that_crashed_is_no_checkpoint(tmp_path):
    folder = RunFolder(tmp_path)
    (folder.checkpoints / "step_00000001.partial-1234").mkdir(parents=True)
    with pytest.raises(UserError, match="it has no checkpoint"):
        folder.claim(resume=False)


@pytest.mark.parametrize("summary", [b"", b"[]", b"\xc3"])
def test_a_damaged_summary_does_not_keep_a_run_from_going_on(tmp_path, summary):
    folder = RunFolder(tmp_path)
    (folder.checkpoints / "step_00000001").mkdir(parents=True)
    folder.summary.write_bytes(summary)
    folder.claim(resume=True)


def test_a_restart_deletes_the_failure_reports_of_the_earlier_start_and_a_refused_one_keeps_them(tmp_path):
    folder = RunFolder(tmp_path)
    for name in ("config.yaml", "failure.rank0.json", "failure.rank12.json", "failure.json"):
        (tmp_path / name).write_text("{}")
    with pytest.raises(UserError, match="holds a run already"):
        folder.claim(resume=False)
    assert len(list(tmp_path.glob("failure*"))) == 3
    folder.claim(resume=True)
    assert [path.name for path in tmp_path.glob("failure*")] == ["failure.json"]


def test_hosts_that_share_a_folder_may_claim_it_at_once(tmp_path):
    with ThreadPoolExecutor(4) as hosts:
        list(hosts.map(RunFolder(tmp_path).claim, [True] * 200))
    assert [each.name for each in tmp_path.iterdir()] == ["logs"]


def test_a_private_folder_is_closed_to_others_unless_all_users_share_it(tmp_path):
    older, shared = tmp_path / "older", tmp_path / "shared"
    for path, mode in ((older, 0o775), (shared, 0o1777)):
        path.mkdir()
        path.chmod(mode)
    for path in (older, shared / "new"):
        RunFolder(path).make_private()
    with pytest.raises(UserError, match="name a new folder"):
        RunFolder(shared).make_private()
    assert [path.stat().st_mode & 0o7777 for path in (older, shared / "new", shared)] == [0o700, 0o700, 0o1777]
