"""The command behind ``disttrain attach`` runs as it would in a shell."""

import os
import pty
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from disttrain.programs.attaching.users_command import resolved
from tests.launch.launchers import ROOT
from tests.waiting import wait_until

RUNNER = (
    "import os, sys; from disttrain.programs.attaching.users_command import *; sys.exit(run_to_its_end(sys.argv[1:], os.environ))"
)
LISTENER = """
import os, signal, sys, time
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR2, signal.SIGQUIT):
    signal.signal(number, lambda number, _: os.write(1, b"%d\\n" % number))
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(7))
print("ready", flush=True)
while True:
    time.sleep(0.01)
"""


@contextmanager
def started(program, **options):
    command = [sys.executable, "-c", RUNNER, sys.executable, "-c", program]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, env=environment, start_new_session=True, text=True, **options) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def handles(process, number):
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.split("SigCgt:")[1].split()[0], 16) >> (number - 1) & 1


@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_each_signal_arrives_once(send):
    with started(LISTENER, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == "ready\n"
        wait_until(lambda: handles(process, signal.SIGWINCH), 20)
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGUSR2, signal.SIGTERM):
            send(process.pid, number)
            assert process.stdout.readline() == f"{number}\n"
        process.send_signal(signal.SIGUSR1)
        assert (process.wait(20), process.stdout.read()) == (7, "")


def test_the_command_has_the_descriptors_the_terminal_and_the_ignored_signals():
    reading, writing = os.pipe()
    os.write(writing, b"lr: 3")
    terminal, its_end = pty.openpty()
    program = f"""
import os, signal
print(os.read({reading}, 9), os.isatty(0), input(), signal.getsignal(signal.SIGHUP).name, signal.pthread_sigmask(0, []))"""
    options = {"pass_fds": [reading], "stdin": its_end, "preexec_fn": lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN)}
    with started(program, stdout=subprocess.PIPE, **options) as process:
        os.write(terminal, b"typed\n")
        assert process.communicate(timeout=20)[0] == "b'lr: 3' True typed SIG_IGN set()\n"
    for each in (reading, writing, terminal, its_end):
        os.close(each)


@pytest.mark.parametrize(
    ("options", "port"),
    [("", "free"), ("--nnodes 1", "free"), ("--master-port 7", 7), ("--nnodes 2", "default"), ("--nnodes=1:4", "default")],
)
def test_torchrun_on_one_host_gets_a_port_so_that_it_takes_no_rendezvous_that_unpickles(options, port):
    from torch.distributed.run import parse_args

    given = parse_args(resolved(["torchrun", *options.split(), "train.py"], "")[1:]).master_port
    assert ("default" if given in (None, 29500) else "free" if given > 1024 else given) == port
