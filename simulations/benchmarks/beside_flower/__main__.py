"""Eight real sites behind NAT, on links of 20 Mbit/s, under disttrain or under Flower's deployment. Needs root.

    python -m simulations.benchmarks.beside_flower {disttrain,flower} [--faults | --cnn] [--sites 8] [--seed 0]

All runs in network namespaces without a way out. Flower is installed before, into runs/, and needs openssl and ssh-keygen.
With --faults, one site's labels are wrong, and another one loses all packets from the end of round 2 to that of round 5.
With --cnn, three sites train a CNN with BatchNorm by AdamW, in scripts of their own, and both systems make the same local steps.
Seconds count from the first round's start to the last one's end. Bytes are the IP packets of all sites, both ways, from their
start to the result. Adds a row to results/beside_flower.json.
"""

import argparse
import json
import os
import shutil
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import psutil

from disttrain.cli.emulation.network import isolated
from simulations.benchmarks.beside_flower import cnn, task
from simulations.benchmarks.beside_flower.task import Setting
from simulations.benchmarks.beside_flower.with_disttrain import Disttrain
from simulations.benchmarks.beside_flower.with_flower import Flower, install
from simulations.shared.emulated_runs import machine
from simulations.shared.places import RESULTS, ROOT
from simulations.shared.wide_area import Line, WideArea, wait_for

LINK = Line(20e6, 20e6, round_trip=0.03, nat=True)
CUT_ROUNDS = range(3, 6)
TWO_BITS = {"bits_up": 2, "bits_down": 2, "rounds": 11}  # as many as fit into a tenth of Flower's bytes
SETTINGS = {  # by system and faults; see tuning.py
    ("flower", False): Setting(lr=0.3, beta1=0.45, server_lr=2.0),
    ("flower", True): Setting(lr=0.3, beta1=0.45, server_lr=2.0, mean="trimmed", deadline=25.0),
    ("disttrain", False): Setting(lr=0.3, beta1=0.6, **TWO_BITS),
    ("disttrain", True): Setting(lr=0.3, beta1=0.45, server_lr=1.5, mean="clipped", deadline=3.0, **TWO_BITS),
}
OF_THE_CNN = Setting(lr=1e-3, beta1=0.0, rounds=12, local_steps=12, has_cnn=True, bits_up=2, bits_down=2)


def measure(system: str, faults: bool, sites: int, seed: int, has_cnn: bool) -> dict[str, Any]:
    setting = OF_THE_CNN if has_cnn else SETTINGS[system, faults]
    network = WideArea({f"site{site}": LINK for site in range(sites)})
    run = (Flower if system == "flower" else Disttrain)(network, setting, seed)
    wait_for(lambda: run.rounds() is not None, run.programs, 300)
    start, ends = time.monotonic(), []
    psutil.cpu_percent()
    while len(ends) < setting.rounds:
        if faults:
            network.cut(task.CUT_SITE, len(ends) + 1 in CUT_ROUNDS)
        wait_for(lambda: len(run.rounds()) > len(ends), run.programs, 300)
        ends.append(round(time.monotonic() - start, 2))
        print(f"round {len(ends)}: {ends[-1]} s, {run.rounds()[-1]} sites", flush=True)
    row = {"seconds": ends[-1], "busy_percent": psutil.cpu_percent()}
    if has_cnn:
        row |= cnn.measure(cnn.with_weights(run.result()), "held_out.npz")
    else:
        row["loss"] = task.held_out_loss(Path.cwd(), run.result())
    links = [each for name, each in psutil.net_io_counters(pernic=True).items() if name.startswith("site")]
    row["bytes"] = sum(each.bytes_sent + each.bytes_recv for each in links)
    return row | {"round_ends": ends, "sites_in_rounds": run.rounds(), "setting": asdict(setting), "machine": machine()}


def record(name: str, row: dict[str, Any]) -> int:
    file = RESULTS / "beside_flower.json"
    rows = json.loads(file.read_text()) if file.exists() else {}
    file.write_text(json.dumps(rows | {name: row}, indent=1, sort_keys=True) + "\n")
    accuracy = f", accuracy {row['accuracy']:.1%}" if "accuracy" in row else ""
    print(f"{name}: loss {row['loss']:.3f}{accuracy}, {row['bytes'] / 1e6:.1f} MB, {row['seconds']:.1f} s", flush=True)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["disttrain", "flower"])
    parser.add_argument("--faults", action="store_true")
    parser.add_argument("--sites", type=int, default=task.SITES, choices=range(1, task.SITES + 1))
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--cnn", action="store_true", dest="has_cnn")
    arguments = parser.parse_args()
    arguments.sites = cnn.SITES if arguments.has_cnn else arguments.sites
    if arguments.faults and arguments.sites < task.SITES:
        parser.error("--faults needs all sites")
    if arguments.system == "flower":
        install()
    kind = "-faults" * arguments.faults + "-cnn" * arguments.has_cnn
    name = f"{arguments.system}{kind}-sites{arguments.sites}-seed{arguments.seed}"
    folder = ROOT / "runs" / "beside_flower" / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    os.chdir(folder)
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT))
    task.write_files(folder, arguments.seed, arguments.faults, arguments.has_cnn)
    return isolated(lambda _: record(name, measure(**vars(arguments))))


if __name__ == "__main__":
    sys.exit(main())
