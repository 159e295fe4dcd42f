"""Simulates settings on seeds that the table does not use. With 32 bits, the mathematics is that of Flower's FedAvgM.

    python -m simulations.benchmarks.beside_flower.tuning [--faults] lr=0.1,0.2 beta1=0,0.5 [bits_up=1 ...]

It prints the mean held-out loss after each round, for each combination. The faults are the broken site alone.
"""

import argparse
import json
import tempfile
from itertools import product
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from disttrain.federated import FederatedConfig, Federation
from disttrain.federated.rounds import SerialEngine
from simulations.benchmarks.beside_flower import perceptron, task
from simulations.benchmarks.beside_flower.with_disttrain import section

SEEDS = (100, 101)


class Sites:
    """The clients' problem, by the gradients that Flower's sites compute."""

    def __init__(self, folder: Path) -> None:
        self._data = [dict(np.load(folder / f"site{site}.npz")) for site in range(task.SITES)]
        self._first = list(np.load(folder / "first.npz").values())
        self.sizes = torch.tensor([len(each["labels"]) for each in self._data])
        self.start = torch.from_numpy(np.concatenate([each.ravel() for each in self._first]))

    def layers(self, x: Tensor) -> perceptron.Weights:
        """Returns views of ``x [d]``."""
        parts = x.split([each.size for each in self._first])
        return [part.view(like.shape).numpy() for part, like in zip(parts, self._first, strict=True)]

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor) -> tuple[Tensor, Tensor]:
        data, rows, moved = self._data[int(clients)], (draws[0] % self.sizes[clients]).numpy(), y.clone()
        perceptron.descend_(self.layers(moved[0]), data["inputs"][rows], data["labels"][rows], -1.0)
        return torch.zeros(1), moved.sub_(y)


def losses(setting: task.Setting, seed: int, has_faults: bool) -> list[float]:
    with tempfile.TemporaryDirectory() as name:
        task.write_files(folder := Path(name), seed, has_faults)
        config, sites = FederatedConfig.model_validate_json(json.dumps(section(setting))), Sites(folder)
        federation = Federation(config, config.build(), SerialEngine(config.build(), sites), sites.start, sites.sizes, seed)
        found = []
        for _ in range(setting.rounds):
            federation.step()
            found.append(task.held_out_loss(folder, sites.layers(federation.x)))
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", action="store_true")
    parser.add_argument("grid", nargs="+")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    grid = dict(each.split("=") for each in arguments.grid)
    for values in product(*(each.split(",") for each in grid.values())):
        chosen = {key: task.Setting.__annotations__[key](value) for key, value in zip(grid, values, strict=True)}
        mean = np.mean([losses(task.Setting(**chosen), seed, arguments.faults) for seed in SEEDS], axis=0)
        print(*values, "|", *(f"{each:.3f}" for each in mean), flush=True)


if __name__ == "__main__":
    main()
