"""Our deployment: a hub and the owner on one host, and sites that join by their invitations."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from safetensors.numpy import load_file

from simulations.benchmarks.beside_flower import cnn, task
from simulations.benchmarks.beside_flower.perceptron import Weights
from simulations.shared.wide_area import DISTTRAIN, Host, Program, WideArea

COMPRESSORS = {1: {"name": "sign"}, 2: {"name": "low_bit", "bits": 2}, 4: {"name": "low_bit"}, 32: {"name": "identity"}}


def section(setting: task.Setting, sites: int = task.SITES) -> dict[str, Any]:
    """Returns a config's section ``federated``."""
    adamw = {"optimizer": {"name": "adamw", "lr": setting.lr, "weight_decay": 0.0}}
    return {key: getattr(setting, key) for key in ("rounds", "local_steps", "batch_size")} | {
        **(adamw if setting.has_cnn else {"lr": setting.lr}),
        "clients": sites,
        "min_sites": min(3, sites),
        "cohort": sites,
        "algorithm": {"name": "fedavgm", "beta1": setting.beta1, "server_lr": setting.server_lr},
        "up": COMPRESSORS[setting.bits_up],
        "down": COMPRESSORS[setting.bits_down],
        "mean": {"rule": setting.mean},
        "waiting": {"name": "deadline", "seconds": setting.deadline},
    }


class Disttrain:
    """Starts a run in the working folder."""

    def __init__(self, network: WideArea, setting: task.Setting, seed: int) -> None:
        code = {
            "model": {"name": "import", "target": f"{task.__name__}:model", "arguments": {"first_seed": seed}},
            "data": {"name": "import", "target": f"{task.__name__}:corpus", "arguments": {"file": "ours.npz"}},
            "objective": {"name": "classification"},
        }
        self._has_cnn, self._seed = setting.has_cnn, seed
        config = {
            **({} if setting.has_cnn else code),
            "training": {"seed": seed},
            "schedule": {"name": "constant"},
            "federated": section(setting, len(network.sites)),
            "run": {"directory": "owner"},
            "recording": {"report": False},
        }
        Path("study.yaml").write_text(json.dumps(config))
        command = [*DISTTRAIN, "federated", "study.yaml", "--hub", network.start_hub(Path.cwd())]
        self._hub, self._owner = network.hub, network.hub.start(command, Path("owner.txt"))
        self._line = self._owner.says(r"(owner-[^\s'\"]+@[^\s'\"]+)[\s'\"]")
        self.programs = [self._owner, *map(self._add_site, network.sites)]

    def _add_site(self, host: Host) -> Program:
        invite = self._hub.inside([*DISTTRAIN, "invite", self._line, host.name])
        line = subprocess.check_output(invite, text=True).strip()
        Path(host.name).mkdir()
        settings = [f"data.arguments.file=../{host.name}.npz", "recording.report=false", "launch.threads=1"]
        join = [*DISTTRAIN, "join", line, *settings, "--yes"]
        script = [sys.executable, "-m", cnn.__name__, line, f"../{host.name}.npz", str(self._seed)]
        return host.start(["env", "-C", host.name, *(script if self._has_cnn else join)], Path(f"{host.name}.txt"))

    def rounds(self) -> list[int] | None:
        """Returns the number of sites in each closed round; None before the first has begun."""
        if (file := Path("owner/rounds.jsonl")).exists():
            return [len(json.loads(line)["contributors"]) for line in file.read_text().split("\n")[:-1]]
        return [] if "trainable parameters" in self._owner.output.read_text() else None

    def result(self) -> Weights:
        self._owner.process.wait(120)
        self._owner.check()
        tensors = load_file(next(Path("owner").glob("*.safetensors")))
        first = (cnn.model if self._has_cnn else task.model)(0).state_dict()
        return [tensors.get(name, each.numpy()) for name, each in first.items()]  # the file has no counters of batches
