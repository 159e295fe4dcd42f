"""A profiled command changes no older file. These commands train nothing, so they start quickly."""

import fcntl
import os
import random
import shlex
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import numpy as np
import psutil
import pytest

from disttrain.programs.profiling.guard import made
from disttrain.programs.profiling.guard.changes import FileChange
from disttrain.programs.profiling.guard.files import GuardedFiles
from disttrain.programs.profiling.guard.places import cache_folders
from tests.launch.launchers import Launched, finished
from tests.programs.profiling.folders import PROFILE, kill_the_whole_job, state_of
from tests.programs.profiling.second_job import FAULT, LOCKS, SecondJob
from tests.waiting import wait_until

HARM = "mv out/last.pt out/previous.pt; echo new > out/last.pt; rm -r out/step_1; mkdir out/step_2; echo more >> out/log"
ANY_CHANGES = """
import ctypes, os, random, shutil, sys
from tests.programs.profiling.second_job import use_the_shared_files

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
    lambda a, b: os.chmod(a, 0o700),
    lambda a, b: os.utime(a, (1, 1)),
    lambda a, b: ctypes.CDLL(None).renameat2(-100, a.encode(), -100, b.encode(), 2),  # exchanges the two
]
made = 0
for seed in sys.argv[2:]:
    draw = random.Random(seed + sys.argv[1])
    print('begins', flush=True)
    for _ in range(60):
        use_the_shared_files(draw)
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


def python(code):
    """Returns a shell's command that runs ``code``."""
    return shlex.join([sys.executable, "-c", code])


# --- older files -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "script",
    [
        HARM,
        "rm -r out; mkdir out; echo new > out/last.pt",
        "mv out backup; mkdir out out/step_1; echo new > out/step_1/model.pt",
        "cp -r out/step_1 out/step_2; ln -sfn step_2 out/latest; echo new > out/latest/model.pt",
        "ln out/last.pt out/best.pt; echo new > out/best.pt; sed -i s/older/new/ out/log",
        "printf new | dd of=out/last.pt conv=notrunc; truncate -s 2 out/log",
        "touch out/log; chmod 600 out/last.pt; chmod 700 out/step_1; touch -h out/latest",
        "exec 3< out/log; echo new > /dev/fd/3; echo new > /proc/self/fd/3",
        "echo new > /proc/self/cwd/out/last.pt; echo new > /proc/$$/root$PWD/out/log",
        "echo new > out/next; mv out/next out/last.pt; test ! -e out/next",
        "cd out/step_1; env -i /bin/sh -c 'rm model.pt; echo new > ../latest/../last.pt'",
        "mkdir out/.cache; mv out/last.pt out/.cache; echo new > \"out/it's\nnew $(printf '\\377')\"",
    ],
)
def test_the_work_of_a_shell_goes_on_and_changes_nothing(before, script):
    errors = profiled(f"{script}; echo all done")
    assert "all done" in errors
    assert "warning" not in errors
    assert (state_of("out"), os.listdir()) == (before, ["out"])


def older_files(seeds):
    paths = []
    for seed in seeds:
        draw = random.Random(seed)
        for name in ("a/a/a", "a/a/b", "a/b", "b/a", "c"):
            paths.append(path := Path("out", str(seed), name))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(draw.randbytes(draw.randrange(20)))
        os.link(f"out/{seed}/c", f"out/{seed}/b/b")
        os.symlink("../a/a", f"out/{seed}/b/c")
    Path("change.py").write_text(ANY_CHANGES)
    return paths


def changing(host, seeds):
    return Launched([*PROFILE, "change.py", host, *seeds])


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 80), marks=pytest.mark.slow)])
def test_any_changes_of_two_hosts_leave_older_files_and_a_second_job_alone(seeds):
    job = SecondJob(seeds[0], older_files(seeds))
    with job.running():
        for host in [changing(name, seeds) for name in ("first", "second")]:
            errors = host.end(400)[2]
            assert int(errors.partition("made ")[2].split()[0]) > 10 * len(seeds)
            assert FAULT not in errors


def test_any_changes_leave_nothing_behind():
    older_files(range(8))
    before = state_of("out")
    assert "made " in changing("alone", range(8)).end(100)[2]
    assert state_of("out") == before


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))])
def test_any_changes_lose_nothing_if_the_whole_trial_is_killed(seed):
    job = SecondJob(seed, older_files([seed]))
    with job.running():
        launched = changing("killed", [seed] * 1000)
        assert launched.process.stderr.readline() == "begins\n"
        time.sleep(random.Random(seed).uniform(0, 0.5))
        assert FAULT not in kill_the_whole_job(launched)


def test_an_inherited_descriptor_leads_nowhere_but_the_output_arrives():
    inner = shlex.join([*PROFILE, "sh", "-c", "echo new >&3 && { echo new >&4; } 2> /dev/null || echo printed > /dev/stderr"])
    Path("job.log").write_text("older\n")
    before = state_of("out")
    finished(["sh", "-c", f"{inner} 3>> out/log 4<> out/last.pt 2>> job.log"])
    assert state_of("out") == before
    assert Path("job.log").read_text().startswith("older\nprinted\n")


def test_a_program_that_needs_a_change_is_told_which_file():
    code, _, errors = finished([*PROFILE, "sh", "-ec", "echo new > out/last.pt; grep -q new out/last.pt"])
    assert code == 2
    assert f"may have needed that for {Path.cwd()}/out/last.pt. Give it an empty folder" in errors


def test_a_memory_map_is_read_from_the_real_file_and_written_in_memory():
    np.arange(10, dtype=np.uint8).tofile("data.bin")
    errors = profiled(python("import numpy; data = numpy.memmap('data.bin'); data[0] = 100; print('sum', data.sum())"))
    assert "sum 145" in errors
    assert Path("data.bin").read_bytes() == bytes(range(10))


# --- databases and locks ---------------------------------------------------------------------------------------------


def database_with_a_row(mode):
    database = sqlite3.connect("out/rows.db", isolation_level=None)
    database.executescript(f"pragma journal_mode={mode}; create table rows (text); insert into rows values ('older')")
    return database


@pytest.mark.parametrize(("mode", "stays_open"), [("delete", False), ("wal", False), ("wal", True)])
def test_a_database_is_read_but_not_written_and_gets_no_journal(mode, stays_open):
    with closing(database_with_a_row(mode)) as database:
        if not stays_open:
            database.close()
        listed = sorted(os.listdir("out"))
        code = (
            "import os, sqlite3; rows = sqlite3.connect('out/rows.db'); print(rows.execute('select * from rows').fetchall());"
            "print(sorted(os.listdir('out'))); rows.execute('delete from rows'); rows.commit(); print('went on')"
        )
        errors = profiled(python(code))
    assert f"[('older',)]\n{listed}" in errors
    assert ("\nwent on" in errors) == (mode == "wal" and not stays_open)  # its own log then takes the change
    with closing(sqlite3.connect("out/rows.db")) as database:
        assert database.execute("select * from rows").fetchall() == [("older",)]


def test_a_reader_of_a_database_has_its_real_lock_and_sees_new_rows():
    code = (
        "import os, sqlite3, time; rows = sqlite3.connect('out/rows.db'); rows.execute('begin');"
        "rows.execute('select * from rows').fetchall(); open('ready', 'w').close()\n"
        "while os.path.exists('ready'): time.sleep(0.01)\n"
        "rows.commit()\n"
        "while len(rows.execute('select * from rows').fetchall()) == 1: time.sleep(0.01)"
    )
    with closing(database_with_a_row("delete")) as database:
        launched = Launched([*PROFILE, sys.executable, "-c", code])
        wait_until(Path("ready").exists)
        database.execute("pragma busy_timeout=0")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            database.execute("insert into rows values ('refused')")
        Path("ready").unlink()
        database.executescript("pragma busy_timeout=60000; insert into rows values ('newer')")
        assert "trained no model" in launched.end(60)[2]
        assert database.execute("select * from rows").fetchall() == [("older",), ("newer",)]


@pytest.mark.parametrize("kind", LOCKS)
def test_a_lock_on_a_file_that_is_opened_to_be_overwritten_is_the_real_one(kind):
    def is_free(file):
        try:
            LOCKS[kind](file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    code = f"""
import fcntl, os, time
def wait(name):
    open(name, "w").close()
    while os.path.exists(name): time.sleep(0.01)
with open("out/log", "w") as file:
    try:
        fcntl.{kind}(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        open("refused", "w").close()
    fcntl.{kind}(file, fcntl.LOCK_EX)
    print(os.getpid(), file=file, flush=True)
    wait("locked")
wait("closed")
"""
    with open("out/log", "a") as file:
        assert is_free(file)
        launched = Launched([*PROFILE, sys.executable, "-c", code])
        wait_until(Path("refused").exists)
        LOCKS[kind](file, fcntl.LOCK_UN)
        wait_until(Path("locked").exists)
        assert not is_free(file)
        Path("locked").unlink()
        wait_until(lambda: Path("closed").exists() and is_free(file))
        Path("closed").unlink()
    launched.end(60)
    assert Path("out/log").read_text() == "older log"


def test_the_locks_of_hugging_face_work_on_older_files():
    Path("out/data.lock").touch()
    before = state_of("out")
    assert "\nlocked" in "\n" + profiled(python("import filelock\nwith filelock.FileLock('out/data.lock', 30): print('locked')"))
    assert state_of("out") == before


# --- the trial's own files -------------------------------------------------------------------------------------------


def test_new_files_behave_as_without_the_guard():
    script = (
        "umask 027; mkdir -p new/a; cd new; echo first > a/x; echo second > a/x; mv a b; echo third > y; mv y b/x; ln b/x z;"
        "echo more >> z; printf '#!/bin/sh\\necho runs' > run; chmod u+x run; ./run; mkfifo pipe; ln -s b/x link; cat link;"
        "echo 12345 > cut.bin; truncate -s 3 cut.bin; printf x | dd of=cut.bin conv=notrunc status=none; cat cut.bin; rm z;"
        "rmdir b 2>&1 || mkdir b 2>&1 || true; find . -printf '%p %M\\n' | sort; cd .."
    )
    errors = profiled(script)
    assert os.listdir() == ["out"]
    assert errors.startswith(subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=True).stdout)


def test_downloads_stay_for_the_real_run(tmp_path):
    model = "home/hub/models--gpt2"
    errors = profiled(f"mkdir -p {model}; echo weights > {model}/blob; touch home/other", HF_HOME=str(tmp_path / "home"))
    assert "warning" not in errors
    assert sorted(state_of("home")) == ["hub", "hub/models--gpt2", "hub/models--gpt2/blob"]


def test_older_files_are_guarded_in_a_cache_too(tmp_path):
    Path("out").rename("hf_cache")
    before = state_of("hf_cache")
    profiled(HARM.replace("out/", "hf_cache/"), HF_HUB_CACHE=str(tmp_path / "hf_cache"))
    assert state_of("hf_cache").items() >= before.items()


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
def test_a_variables_folder_keeps_new_files_only_if_it_is_named_after_its_tool(tmp_path, monkeypatch, variable, name, is_a_cache):
    monkeypatch.setenv(variable, f"{tmp_path}/{name}")
    assert (str(tmp_path / name) in cache_folders()) == is_a_cache


def test_a_failed_command_is_told_that_its_log_is_gone():
    errors = profiled("echo why > train.log; exit 3")
    assert not Path("train.log").exists()
    assert "let it print to the terminal" in errors


def test_what_others_write_meanwhile_stays():
    script = "mkdir out/step_2; touch out/step_2/model.pt opened.csv; exec 3> table.csv; echo trial >&3; touch ready"
    then = "echo trial >&3; echo trial > table.csv; rm table.csv opened.csv; mv out/step_2 moved"
    launched = Launched([*PROFILE, "sh", "-ec", f"{script}; while test -e ready; do sleep 0.05; done; {then}"])
    wait_until(Path("ready").exists)
    Path("out/step_2/notes").write_text("the user's")
    with open("table.csv", "a") as table:
        print("another job", file=table)
    with open("opened.csv", "a") as opened:
        Path("ready").unlink()
        errors = launched.end(60)[2]
        print("written later", file=opened)
    assert os.listdir("out/step_2") == ["notes"]
    assert Path("table.csv").read_text() == "trial\nanother job\ntrial\n"
    assert Path("opened.csv").read_text() == "written later\n"
    assert "out/step_2, which stays: it holds files that the trial has not made" in errors
    assert "table.csv, which stays: another program has written it" in errors


def test_a_trial_ends_when_another_job_writes_a_file_that_it_may_overwrite():
    launched = waiting_after("exec 3<> new.db; touch new.db-journal")
    Path("new.db").write_text("another job's")
    code, _, errors = launched.end(60)
    assert code == 2
    assert "new.db, which the trial has made and may overwrite" in errors
    assert sorted(os.listdir()) == ["new.db", "new.db-journal", "out"]


def test_on_a_disk_that_other_hosts_write_only_empty_files_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(made, "is_local", lambda _: False)
    Path("private").mkdir()
    files = GuardedFiles("private")
    for name, contents in (("empty", b""), ("table.csv", b"a row")):
        descriptor = files.answer(FileChange("open", str(tmp_path / name), flags=os.O_WRONLY | os.O_CREAT, mode=0o644))
        os.write(descriptor, contents)
        os.close(descriptor)
    assert list(files.remove_what_was_made()) == [str(tmp_path / "table.csv")]
    assert sorted(os.listdir()) == ["out", "private", "table.csv"]


# --- signals ---------------------------------------------------------------------------------------------------------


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
    assert state_of("out").items() >= before.items()
    assert Path("out/step_2").exists() == (victim == "the guard")


def test_signals_break_no_held_call():
    code = """
import os, pickle, shutil, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
for _ in range(300):
    os.mkdir("a"), os.rename("a", "b"), os.rmdir("b")
signal.setitimer(signal.ITIMER_REAL, 0)
print("unbroken:", shutil.rmtree.avoids_symlink_attacks, pickle.loads(pickle.dumps(os.remove)) is os.remove)
"""
    assert "unbroken: True True" in profiled(python(code))


# --- other systems ---------------------------------------------------------------------------------------------------


def test_a_system_that_cannot_hold_calls_is_refused_unless_the_user_insists():
    inner = f"PYTHONPATH=${{PYTHONPATH##*:}} {' '.join(PROFILE)} echo it has run"  # Linux allows a process only one listener
    errors = profiled(inner)
    assert "another program already holds this one's system calls" in errors
    assert "it has run" not in errors
    errors = profiled(f"DISTTRAIN_PROFILE_UNGUARDED=1 {inner}")
    assert "whatever the program writes or deletes in the trial stays" in errors
    assert "it has run" in errors


@pytest.mark.skipif(os.path.exists("/dev/nvidia-uvm"), reason="the driver is loaded")
def test_nvidias_driver_is_loaded_before_the_command_loses_the_right_to(tmp_path):
    Path("nvidia-modprobe").write_text('#!/bin/sh\necho "$@" $(grep NoNewPrivs /proc/self/status) > loaded')
    Path("nvidia-modprobe").chmod(0o755)
    without_rights = ["setpriv", "--bounding-set=-sys_admin"] if os.geteuid() == 0 else []
    finished([*without_rights, *PROFILE, "true"], environment={"PATH": f"{tmp_path}:{os.environ['PATH']}"})
    assert Path("loaded").read_text() == "-u -c=0 NoNewPrivs: 0\n"


# --- what a program expects of its own files ---------------------------------------------------------------------------

USES_OPEN_FILES = """
import os, tempfile, numpy as np
with open("cached", "wb") as file:
    np.savez(file, a=np.arange(3))
assert np.load("cached")["a"].sum() == 3
open("state.json", "w").write("first")
with open("state.json"):
    open("state.json", "w").write("next")
    assert open("state.json").read() == "next"
with tempfile.NamedTemporaryFile(dir=".") as file:
    open("part", "w").write("whole")
    os.replace("part", file.name)
    assert open(file.name).read() == "whole"
with open("gone", "w"):
    os.remove("gone")
    assert not os.path.exists("gone")
with open("out/large.log", "a+") as log:
    log.write("more")
longer = np.memmap("out/last.pt", np.uint8, "r+", shape=100)
longer[-1] = 7
assert bytes(longer[:5]) == b"older"
print("all done")
"""


def test_the_trials_own_files_behave_as_usual_while_it_has_them_open():
    with open("out/large.log", "wb") as log:
        log.truncate(2**25)
    assert "all done" in profiled(python(USES_OPEN_FILES))
    assert (os.listdir(), os.path.getsize("out/large.log")) == (["out"], 2**25)


def test_a_new_file_that_another_job_has_locked_stays():
    launched = waiting_after("touch job.lock")
    with open("job.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        os.remove("ready")
        assert "job.lock, which stays: another program has locked it" in launched.end(60)[2]
    assert Path("job.lock").exists()


def test_another_jobs_socket_in_a_new_folder_stays():
    launched = waiting_after("mkdir sockets")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(os.path.abspath("sockets/a"))
        server.listen()
        os.remove("ready")
        launched.end(60)
        assert os.listdir("sockets") == ["a"]


def test_a_program_that_waits_for_an_older_file_to_go_is_ended_and_the_file_is_named(before):
    run = (
        "import runpy, disttrain.programs.profiling.guard.supervisor as guard\n"
        "guard.MOST_IDLE_SECONDS = 1\n"
        "runpy.run_module('disttrain', run_name='__main__')"
    )
    script = "rm out/log; while test -e out/log; do sleep 0.2; done"
    code, _, errors = finished([sys.executable, "-c", run, "profile", "sh", "-c", script])
    assert (code, state_of("out")) == (2, before)
    assert "out/log is gone, and a trial removes no older file" in " ".join(errors.split())
