"""Flower's deployment: a SuperLink with TLS, and SuperNodes that each have a registered key."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import numpy as np
import torch

from simulations.benchmarks.beside_flower.perceptron import Weights
from simulations.benchmarks.beside_flower.task import Setting
from simulations.shared.places import ROOT
from simulations.shared.wide_area import HUB, Host, Program, WideArea

RELEASE = "1.42.0"
HOME = ROOT / "runs" / f"flower-{RELEASE}"
PORT = 8000
SWITCHES = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.5"}
PROJECT = """[project]
name = "digits"
version = "1.0.0"
[tool.flwr.app]
publisher = "benchmark"
[tool.flwr.app.components]
serverapp = "flower_app:server"
clientapp = "flower_app:client"
[tool.flwr.app.config]
"""


def install() -> None:
    """Makes Flower's environment, which sees this one's packages behind its own."""
    if not (HOME / "bin" / "flwr").exists():
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", HOME], check=True)
        (next(HOME.glob("lib/*/site-packages")) / "parent.pth").write_text(f"{Path(torch.__file__).parents[1]}\n")
        subprocess.run([HOME / "bin" / "python", "-m", "pip", "install", "--quiet", f"flwr=={RELEASE}"], check=True)


class Flower:
    """Starts a run in the working folder."""

    def __init__(self, network: WideArea, setting: Setting, seed: int) -> None:
        self._hub, self._folder = network.hub, Path.cwd()
        os.environ.update(SWITCHES, PATH=f"{HOME / 'bin'}:{os.environ['PATH']}", FLWR_HOME=str(self._folder))
        self._write_files(asdict(setting) | {"seed": seed, "sites": len(network.sites), "folder": str(self._folder)})
        self.programs = [self._start_the_link(), *map(self._add_site, network.sites)]
        self._hub.do("flwr run app own >> owner.txt")

    def _write_files(self, config: dict[str, object]) -> None:
        Path("app").mkdir()
        shutil.copy(Path(__file__).with_name("flower_app.py"), "app")
        Path("app/pyproject.toml").write_text(PROJECT + "".join(f"{key} = {json.dumps(each)}\n" for key, each in config.items()))
        link = f'address = "{HUB}:{PORT}"\nroot-certificates = "{self._folder}/link.pem"\n'
        Path("config.toml").write_text(f'[superlink]\ndefault = "own"\n[superlink.own]\n{link}')
        Path("rounds.txt").touch()

    def _start_the_link(self) -> Program:
        self._hub.do("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout link.key -out link.pem "
                     f"-subj /CN=link -addext subjectAltName=IP:{HUB} 2>> owner.txt")  # fmt: skip
        options = "--ssl-certfile link.pem --ssl-keyfile link.key --ssl-ca-certfile link.pem --enable-supernode-auth"
        command = f"flower-superlink --host {HUB} --port {PORT} {options} --disable-runtime-dependency-installation"
        link = self._hub.start(command.split(), Path("link.txt"))
        link.says("(Uvicorn running)")
        return link

    def _add_site(self, host: Host) -> Program:
        name = host.name
        host.do(f"ssh-keygen -q -t ecdsa -b 384 -N '' -f {name}.key")
        self._hub.do(f"flwr supernode register {name}.key.pub own >> owner.txt")
        node = f"flower-supernode --superlink {HUB}:{PORT} --root-certificates link.pem --auth-supernode-private-key {name}.key"
        command = ["env", f"FLWR_HOME={self._folder / name}", *shlex.split(node), "--node-config", f'data="{name}.npz"']
        return host.start(command, Path(f"{name}.txt"))

    def rounds(self) -> list[int] | None:
        """Returns the number of sites in each closed round; None before the first has begun."""
        lines = Path("rounds.txt").read_text().split()
        return list(map(int, lines[1:])) if lines else None

    def result(self) -> Weights:
        return list(np.load("last.npz").values())
