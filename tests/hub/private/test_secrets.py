"""No secret of a private run is in the list of its processes, or in a file that they and their trackers write.

Every line is pasted into its command, as the manual shows it. The trackers are offline.
"""

import json
import re
import socket
import sys
from contextlib import chdir, suppress
from pathlib import Path

import pytest

from disttrain.hub.store.secret import Secret
from tests.launch.launchers import Launched, finished
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
DISTTRAIN = [sys.executable, "-m", "disttrain"]
OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HF_HUB_OFFLINE": "1"}
KEPT_ON_PURPOSE = r"server/runs/hub/(secret|address|certificate\.pem)|owner/\.disttrain/owner/\w+|\w+/\.disttrain/keys/\w+\.json"
TRACKERS = "recording: {report: false, log_every: 1, tensorboard: true, wandb: {project: study}}\n"


class Consortium:
    """Starts a hub and commands, each in a folder of its own, and notes the command lines of all their processes."""

    def __init__(self):
        self.started = []
        self.lines = []
        self.listed = set()

    def start(self, folder, *command):
        Path(folder).mkdir(exist_ok=True)
        with chdir(folder):
            self.started.append(Launched(command, OFFLINE))
        return self.started[-1]

    def line_of(self, launched):
        self.lines.append(re.search(r"(hub|owner|site)-\S+pin=\w+", launched.process.stdout.readline())[0])
        return self.lines[-1]

    def hub(self):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        return self.line_of(self.start("server", *DISTTRAIN, "hub", "--listen", f"127.0.0.1:{port}"))

    def invite(self, owner, name):
        return self.line_of(self.start("owner", *DISTTRAIN, "invite", owner, name))

    def watch(self, sites, others):
        """Reads the list of processes from the moment at which every site has its key, until all have ended."""
        commands = [*sites, *others]

        def has_failed():
            return any(each.process.poll() for each in commands)

        def are_over():
            for pid in (pid for each in self.started for pid in each.processes()):
                with suppress(OSError):
                    self.listed.add(Path(f"/proc/{pid}/cmdline").read_bytes())
            return has_failed() or all(each.process.poll() is not None for each in commands)

        wait_until(lambda: len(list(Path().glob("*/.disttrain/keys/*.json"))) == len(sites) or has_failed(), 300, pause=0.1)
        wait_until(are_over, 300, pause=0.2)
        for each in sorted(commands, key=lambda each: not each.process.poll()):
            code, _, errors = each.end(60)
            assert code == 0, errors

    def secrets(self):
        """Returns those of the lines and of the sites' keys, what is derived from them, and a line of the hub's private key."""
        texts = [re.match(r"\w+-(\w+)", line)[1] for line in self.lines]
        texts += [json.loads(path.read_text())["secret"] for path in Path().glob("*/.disttrain/keys/*.json")]
        found = [re.search(rb"PRIVATE KEY-+\n.*\n(.*)", Path("server/runs/hub/certificate.pem").read_bytes())[1]]
        for secret in map(Secret.parse, texts):
            keys = [secret.value, *map(secret.derive, ("key", "token", "signing", "sealing"))]
            found += [secret.text().encode(), *keys, *(key.hex().encode() for key in keys)]
        return found

    def check(self, num_folders, num_wandb_runs):
        secrets = self.secrets()
        assert any(b"site-" + b"*" * 32 in each for each in self.listed), "the sites were seen"
        assert any(b"wandb-core" in each for each in self.listed), "and so were their children"
        assert not [each for each in self.listed if any(secret in each for secret in secrets)]
        files = [path for path in Path().rglob("*") if path.is_file()]
        assert len({path.resolve() for path in files if path.suffix == ".wandb"}) == num_wandb_runs
        assert any("tfevents" in path.name for path in files)
        holders = [path for path in files if any(map(path.read_bytes().__contains__, secrets))]
        assert len(holders) >= 6
        assert not [path for path in holders if not re.fullmatch(KEPT_ON_PURPOSE, str(path)) or path.stat().st_mode & 0o077]
        assert [folder.stat().st_mode & 0o777 for folder in Path().glob("*/runs/*")] == [0o700] * num_folders


@pytest.fixture
def consortium(tmp_path, monkeypatch):
    pytest.importorskip("wandb", reason="the extra wandb is not installed")
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "TMPDIR"):  # wandb writes there too
        monkeypatch.setenv(name, str(tmp_path))
    consortium = Consortium()
    yield consortium
    for each in consortium.started:
        each.kill()
        each.process.communicate()


STUDY = """
model: {name: mlp, hidden: [8]}
data: {name: digits}
objective: {name: classification}
federated: {clients: 3, min_completion: 1.0, rounds: 3, local_steps: 1}
"""


def test_a_federated_run_of_commands_shows_no_secret(consortium):
    Path("study.yaml").write_text(STUDY + TRACKERS)
    Path("server/runs/hub").mkdir(mode=0o755, parents=True)
    owner = consortium.start("owner", *DISTTRAIN, "federated", "../study.yaml", f"--hub={consortium.hub()}")
    line = consortium.line_of(owner)
    own_tracker = "recording.wandb.project=site"
    sites = [consortium.start(name, *DISTTRAIN, "join", consortium.invite(line, name), own_tracker) for name in "abc"]
    consortium.watch(sites, [owner])
    consortium.check(num_folders=5, num_wandb_runs=4)


WITH_RUN = """
import sys, torch, disttrain
run = disttrain.Run.from_config("../run.yaml", join=sys.argv[1])
model, optimizer = run.prepare(torch.nn.Linear(4, 1))
for x in run.shard(torch.randn(64, 4)):
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.record(loss=loss)
run.finish()
"""
WITH_A_TRAINER = """
import argparse, torch, transformers, wandb, disttrain
parser = argparse.ArgumentParser()
parser.add_argument("--line")
given = parser.parse_args()
wandb.init(config=given)
print(given)

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

arguments = transformers.TrainingArguments("runs/trainer", max_steps=8, use_cpu=True, report_to=["wandb", "tensorboard"])
trainer = transformers.Trainer(Model(4, 1), arguments, train_dataset=[{"x": x} for x in torch.randn(64, 4)])
disttrain.attach(trainer, strategy="local_sgd", period=4, join=given.line)
trainer.train()
"""
RUN = "strategy: {name: local_sgd, period: 4}\ntraining: {steps: 8, batch_size: 8, own_data: true}\n"


@pytest.mark.parametrize(("script", "option"), [(WITH_RUN, ""), (WITH_A_TRAINER, "--line=")], ids=["Run", "a Trainer"])
def test_a_private_run_of_scripts_shows_no_secret(consortium, script, option):
    Path("train.py").write_text(script)
    Path("run.yaml").write_text(RUN + TRACKERS)
    line = consortium.line_of(consortium.start("owner", *DISTTRAIN, "new-run", consortium.hub(), "--private", "--min-workers=3"))
    coordinator = consortium.start("owner", *DISTTRAIN, "coordinate", line)
    sites = [consortium.start(name, sys.executable, "../train.py", option + consortium.invite(line, name)) for name in "abc"]
    consortium.watch(sites, [coordinator])
    consortium.check(num_folders=5, num_wandb_runs=3)


def test_torchrun_would_show_a_line_so_its_workers_refuse_it(study):
    line = study.line.text()
    torchrun = [*DISTTRAIN, "attach", "torchrun", "-m", "disttrain", "status"]
    assert finished([*torchrun, line])[0] == 0, "the command `attach` hides it from torchrun"
    with socket.create_server(("127.0.0.1", 0)) as probe:
        torchrun = [sys.executable, "-m", "torch.distributed.run", f"--master-port={probe.getsockname()[1]}", *torchrun[-3:]]
    assert finished([*torchrun, "env:LINE"], environment={"LINE": line})[0] == 0
    code, _, errors = finished([*torchrun, line])
    assert code != 0
    assert "write env:NAME or @FILE in its place" in errors
    assert study.line.secret.text() not in errors
