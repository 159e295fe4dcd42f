"""A profiled command leaves the files as they were. These commands train nothing, so they start quickly."""

import errno
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from disttrain.tools.profiling.guard import files, keeping
from disttrain.tools.profiling.guard.changes import FileChange
from disttrain.tools.profiling.guard.files import GuardedFiles
from disttrain.tools.profiling.guard.keeping import LARGEST_COPY, CannotKeep
from disttrain.tools.profiling.guard.places import CACHE_VARIABLES, JOURNAL, cache_folders, journal_folders
from disttrain.tools.profiling.guard.restoring import SECONDS_AFTER_THE_LAST_HEARTBEAT
from tests.launch.launchers import Launched, finished
from tests.tools.profiling.folders import PROFILE, state_of
from tests.waiting import wait_until

HARM = "mv out/last.pt out/previous.pt; echo new > out/last.pt; rm -r out/step_1; mkdir out/step_2; echo more >> out/log"
ANY_CHANGES = """
import ctypes, os, random, shutil, sys

def write(path, mode):
    with open(path, mode) as file:
        file.write(os.urandom(draw.randrange(1, 30)))
        if draw.random() < 0.2:
            file.truncate(draw.randrange(5))

def in_its_folder(path):
    folder = os.open(os.path.dirname(path), os.O_RDONLY)
    os.unlink(os.path.basename(path), dir_fd=folder)
    os.close(folder)

CHANGES = [
    *(lambda a, b, mode=mode: write(a, mode) for mode in ("wb", "ab", "r+b", "xb")),
    os.replace, os.replace, os.link, shutil.copy,
    lambda a, b: os.symlink(os.path.abspath(a), b),
    lambda a, b: os.makedirs(a),
    lambda a, b: shutil.rmtree(a),
    lambda a, b: os.truncate(a, draw.randrange(3)),
    lambda a, b: in_its_folder(a),
    lambda a, b: ctypes.CDLL(None).renameat2(-100, a.encode(), -100, b.encode(), 2),  # exchanges the two
]
made = 0
for seed in sys.argv[2:]:
    draw = random.Random(seed + sys.argv[1])
    for _ in range(60):
        a, b = (os.path.join("out", seed, *draw.choices("abc", k=draw.randint(1, 3))) for _ in range(2))
        try:
            draw.choice(CHANGES)(a, b)
            made += 1
        except OSError:
            pass
print("made", made)
"""


@pytest.fixture(autouse=True)
def before(tmp_path, monkeypatch):
    """The state of a folder with older checkpoints."""
    monkeypatch.chdir(tmp_path)
    Path("out/step_1").mkdir(parents=True, mode=0o750)
    for name in ("last.pt", "log", "step_1/model.pt"):
        Path("out", name).write_text(f"older {name}")
    Path("out/latest").symlink_to("step_1")
    return state_of("out")


def profiled(script, **environment):
    """Returns the messages of ``disttrain profile`` before a script."""
    return finished([*PROFILE, "sh", "-ec", script], environment=environment)[2]


def waiting_after(script, name="ready"):
    """Starts ``disttrain profile`` before a script, and returns when that has run. It ends when the file ``name`` goes."""
    launched = Launched([*PROFILE, "sh", "-ec", f"{script}; touch {name}; while test -e {name}; do sleep 0.05; done"])
    wait_until(Path(name).exists)
    return launched


def kill_the_whole_job(launched):
    processes = launched.processes()
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for each in processes:
            with suppress(ProcessLookupError):
                os.kill(each, number)
    launched.end(20)


def large_file(path):
    with open(path, "wb") as file:
        file.truncate(LARGEST_COPY + 1)
    return os.stat(path)


# --- commands --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "script",
    [
        HARM,
        "rm -r out; mkdir out; echo new > out/last.pt",
        "mv out backup; mkdir out; echo new > backup/last.pt; echo more >> backup/log",
        "cp -r out/step_1 out/step_2; ln -sfn step_2 out/latest; echo new > out/latest/model.pt",
        "ln out/last.pt out/best.pt; echo new > out/best.pt; sed -i s/older/new/ out/log",
        "printf new | dd of=out/last.pt conv=notrunc; truncate -s 2 out/log",
        "cd out/step_1; env -i /bin/sh -c 'rm model.pt; echo new > ../latest/../last.pt'",
        "mkdir out/.cache; mv out/last.pt out/.cache; echo new > \"out/it's\nnew $(printf '\\377')\"",
    ],
)
def test_the_work_of_a_shell_is_undone(before, script):
    errors = profiled(f"{script}; echo all done")
    assert "all done" in errors
    assert "warning" not in errors
    assert (state_of("out"), os.listdir()) == (before, ["out"])


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 600), marks=pytest.mark.slow)])
def test_any_changes_are_undone_also_if_two_hosts_make_them(seeds):
    for seed in seeds:
        draw = random.Random(seed)
        for name in ("a/a/a", "a/a/b", "a/b", "b/a", "c"):
            path = Path("out", str(seed), name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(draw.randbytes(draw.randrange(20)))
        os.link(f"out/{seed}/c", f"out/{seed}/b/b")
        os.symlink("../a/a", f"out/{seed}/b/c")
    before = state_of("out")
    Path("change.py").write_text(ANY_CHANGES)
    change = f"{sys.executable} change.py {{}} {' '.join(map(str, seeds))}"
    hosts = [waiting_after(change.format(name), name) for name in ("first", "second")]
    assert state_of("out") != before
    for name in ("first", "second"):
        Path(name).unlink()
    for host in hosts:
        errors = host.end(200)[2]
        assert int(errors.partition("made ")[2].split()[0]) > 10 * len(seeds)
    assert state_of("out") == before


def test_a_large_checkpoint_is_kept_without_a_copy():
    older = large_file("out/large.pt")
    large_file("out/large.log")
    assert "size 4" in profiled("echo new > out/large.pt; echo more >> out/large.log; stat -c 'size %s' out/large.pt")
    assert os.path.samestat(os.stat("out/large.pt"), older)
    assert os.path.getsize("out/large.pt") == os.path.getsize("out/large.log") == older.st_size


@pytest.mark.parametrize("script", ["printf new | dd of=out/large.pt conv=notrunc", "truncate -s 5 out/large.pt"])
def test_a_command_ends_before_a_change_that_cannot_be_undone(script):
    older = large_file("out/large.pt")
    errors = profiled(f"{script}; echo went on")
    assert "out/large.pt for good: it would be changed in place, and is too large to copy" in errors
    assert "went on" not in errors
    assert os.stat("out/large.pt").st_mtime_ns == older.st_mtime_ns


def test_a_large_file_may_be_opened_for_updates_and_is_named_if_it_gets_one():
    large_file("out/data")
    assert "warning" not in profiled("exec 3<> out/data")
    assert "out/data is not as it was before the trial" in profiled("exec 3<> out/data; echo new >&3")


def test_downloads_stay_for_the_real_run(tmp_path):
    model = "home/hub/models--gpt2"
    errors = profiled(f"mkdir -p {model}; echo weights > {model}/blob; touch home/other", HF_HOME=str(tmp_path / "home"))
    assert "warning" not in errors
    assert sorted(state_of("home")) == ["hub", "hub/models--gpt2", "hub/models--gpt2/blob"]


@pytest.mark.parametrize("variable", CACHE_VARIABLES)
def test_a_cache_that_shares_its_folder_with_checkpoints_is_guarded(before, tmp_path, variable):
    profiled(HARM, **{variable: str(tmp_path / "out")})
    assert state_of("out") == before


@pytest.mark.parametrize(
    ("variable", "name", "is_a_cache"),
    [
        ("HF_HUB_CACHE", "hf_cache", True),
        ("HF_HUB_CACHE", "huggingface/hub/", True),
        ("HF_DATASETS_CACHE", "datasets", True),
        ("TRITON_CACHE_DIR", ".triton-3", True),
        ("TORCHINDUCTOR_CACHE_DIR", "inductor", True),
        ("HF_HUB_CACHE", "rlhf", False),
        ("HF_HUB_CACHE", "github", False),
        ("TRITON_CACHE_DIR", "triton/alice", False),
    ],
)
def test_a_variables_folder_is_left_alone_only_if_it_is_named_after_its_tool(tmp_path, monkeypatch, variable, name, is_a_cache):
    monkeypatch.setenv(variable, f"{tmp_path}/{name}")
    assert (str(tmp_path / name) in cache_folders()) == is_a_cache


def test_a_failed_command_is_told_that_its_log_is_gone():
    errors = profiled("echo why > train.log; exit 3")
    assert not Path("train.log").exists()
    assert "let it print to the terminal" in errors


def test_what_others_write_meanwhile_stays():
    launched = waiting_after("mkdir out/step_2; touch out/step_2/model.pt; echo trial >> out/log")
    Path("out/step_2/notes").write_text("the user's")
    Path("out/other.pt").write_text("another job's")
    with open("out/log", "a") as log:
        print("another job", file=log, flush=True)
        Path("ready").unlink()
        errors = launched.end(60)[2]
    assert (os.listdir("out/step_2"), Path("out/other.pt").exists()) == (["notes"], True)
    assert Path("out/log").read_text().endswith("another job\n")
    assert "out/step_2 is not as it was before the trial: it holds files that the trial has not made" in errors
    assert "out/log is not as it was before the trial: another program has written it" in errors


@pytest.mark.parametrize("first_to_end", [0, 1])
def test_of_two_hosts_the_last_restores_what_both_have_changed(before, first_to_end):
    scripts = [HARM, "cd out; mv last.pt previous.pt; echo newer > last.pt; touch step_2/shard; echo more >> log; cd .."]
    hosts = [waiting_after(script, f"ready{number}") for number, script in enumerate(scripts)]
    Path(f"ready{first_to_end}").unlink()
    wait_until(lambda: not hosts[first_to_end].processes("/bin/sh") + hosts[first_to_end].processes("/usr/bin/sh"))
    assert Path("out/last.pt").read_text() == "newer\n"
    Path(f"ready{1 - first_to_end}").unlink()
    for host in hosts:
        host.end(60)
    assert state_of("out") == before


def test_a_folder_keeps_its_time_if_one_host_moves_a_file_to_which_another_writes(before):
    writing = waiting_after("echo more >> out/step_1/model.pt", "writing")
    moving = waiting_after("mv out/step_1/model.pt out/step_1/moved.pt", "moving")
    Path("moving").unlink()
    wait_until(lambda: not Path("out/step_1/moved.pt").exists())
    Path("writing").unlink()
    for host in (writing, moving):
        host.end(60)
    assert state_of("out") == before


# --- kills -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", ["profile", "its process group", "the guard"])
def test_sigkill_ends_the_command_and_loses_nothing(before, victim):
    launched = waiting_after(f"(setsid sleep 300 &); {HARM}")
    if victim == "profile":
        launched.process.kill()
    elif victim == "the guard":
        psutil.Process(launched.process.pid).children()[0].kill()
    else:
        os.killpg(launched.process.pid, signal.SIGKILL)
    launched.end(60)
    launched.assert_nothing_is_left()
    assert (state_of("out"), os.listdir()) == (before, ["out"])


def test_after_the_whole_job_was_killed_the_next_start_restores_the_files(before):
    kill_the_whole_job(waiting_after(HARM))
    profiled("true")
    assert (state_of("out"), os.listdir()) == (before, ["out"])


# --- journals, in a folder that no other trial on this machine uses --------------------------------------------------


@pytest.fixture
def journal(tmp_path, monkeypatch):
    folder = tmp_path / f"{JOURNAL}test"
    monkeypatch.setattr(files, "journal_folders", lambda _: [str(folder)])
    return folder


def change(guarded, action, path):
    guarded.before(FileChange(action, os.path.abspath(path)))


def in_a_trial_that_is_killed(work):
    if (child := os.fork()) == 0:
        try:
            work(GuardedFiles())
        finally:
            os._exit(0)
    os.waitpid(child, 0)


def overwrite_and_save(guarded):
    for action, name in (("truncate", "last.pt"), ("append", "log"), ("create", "step_2.pt"), ("create", "step_3.pt")):
        change(guarded, action, f"out/{name}")
        with open(f"out/{name}", "a") as file:
            file.write("trial")


def recovered():
    guarded = GuardedFiles()
    guarded.recover(os.getcwd())
    guarded.restore()


def test_recovery_spares_what_a_real_run_has_written_since(journal, capsys):
    in_a_trial_that_is_killed(overwrite_and_save)
    time.sleep(SECONDS_AFTER_THE_LAST_HEARTBEAT + 0.1)  # no call can set the time of a file's last change of status
    for name in ("last.pt", "log", "step_3.pt"):
        Path("out", name).write_text("a real run's checkpoint")
    recovered()
    assert {Path("out", name).read_text() for name in ("last.pt", "log", "step_3.pt")} == {"a real run's checkpoint"}
    assert Path("out/last.pt.before-profile").read_text() == "older last.pt"
    assert not Path("out/step_2.pt").exists()
    assert not journal.exists()
    assert "The older one is" in capsys.readouterr().err


def test_a_guard_that_is_killed_with_the_lock_and_in_a_line_is_recovered(journal, before):
    def work(guarded):
        overwrite_and_save(guarded)
        (member,) = journal.glob("running-*")
        (journal / "lock").write_text(member.name.removeprefix("running-"))
        with next(journal.glob("notes-*")).open("a") as notes:
            notes.write('\n{"note": {"pa')

    in_a_trial_that_is_killed(work)
    recovered()
    assert (state_of("out"), journal.exists()) == (before, False)


def test_a_guard_on_another_host_counts_as_dead_once_its_heartbeat_has_stopped(journal, before):
    in_a_trial_that_is_killed(overwrite_and_save)
    (member,) = journal.glob("running-*")
    member.write_text("another-host 1 1\n")
    recovered()
    assert Path("out/last.pt").read_text() == "trial"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("disttrain.tools.profiling.guard.members.HEARTBEAT_TIMEOUT_SECONDS", -1)
        recovered()
    assert state_of("out") == before


def test_a_disk_without_hard_links_gets_copies_of_small_files_only(journal, before, monkeypatch):
    def refuse(*_, **__):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))  # as link(2) does there

    monkeypatch.setattr(keeping.os, "link", refuse)
    large_file("large.pt")
    guarded = GuardedFiles()
    overwrite_and_save(guarded)
    change(guarded, "remove", "out/log")
    os.remove("out/log")
    for action in ("remove", "truncate"):
        with pytest.raises(CannotKeep, match="too large to copy"):
            change(guarded, action, "large.pt")
    assert not guarded.restore().left
    assert (state_of("out"), journal.exists()) == (before, False)


def test_a_journal_that_leads_elsewhere_is_not_used(journal):
    journal.symlink_to("out")
    with pytest.raises(CannotKeep, match="belongs to another user"):
        change(GuardedFiles(), "remove", "out/last.pt")


def test_the_journal_of_a_file_does_not_depend_on_the_working_folder(tmp_path, monkeypatch):
    best = next(journal_folders(str(tmp_path / "out")))
    monkeypatch.chdir("out/step_1")
    assert next(journal_folders(str(tmp_path / "out/step_1/missing"))) == best
    assert os.stat(os.path.dirname(best)).st_dev == tmp_path.stat().st_dev


# --- other systems ---------------------------------------------------------------------------------------------------


def test_a_system_that_cannot_hold_calls_is_refused_unless_the_user_insists():
    inner = f"{' '.join(PROFILE)} echo it has run"  # Linux allows a process only one listener
    errors = profiled(inner)
    assert "the trial could not undo it" in errors
    assert "it has run" not in errors
    errors = profiled(f"DISTTRAIN_PROFILE_UNGUARDED=1 {inner}")
    assert "whatever the program writes or deletes in the trial stays" in errors
    assert "it has run" in errors


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk needs root")
def test_a_program_may_clear_and_fill_the_disk_that_has_the_journal():
    trial = "find disk -mindepth 1 -delete; cat /dev/zero > disk/last.pt"
    script = f"mount -t tmpfs -o size=4m none disk; cp -a out/* disk; {' '.join(PROFILE)} sh -c '{trial}'; cp -a disk after"
    Path("disk").mkdir()
    done = subprocess.run(["unshare", "--mount", "sh", "-c", script], capture_output=True, text=True)
    assert "No space left" in done.stderr
    assert state_of("after") == state_of("out")
