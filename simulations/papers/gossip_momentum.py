"""Exchanges until workers agree: gossip on a ring with the momentum of A²CiD², and without.

    python -m simulations.papers.gossip_momentum [--workers 16 64] [--seeds 5] [--closer 1e-4]

"A²CiD²: Accelerating Asynchronous Communication in Decentralized Deep Learning" (arXiv 2306.08289) needs √(χ₁ χ₂) exchanges where
plain gossip needs χ₁. On a ring, that is fewer by about 1/√gap, with the spectral gap of dpsgd's mixing. Workers begin at random
points and have no gradients. Both strategies are those that training uses. An exchange is one model in each direction.
"""

import argparse
import math
from statistics import mean

import numpy as np
import torch

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies import A2CiD2Config, DPSGDConfig
from disttrain.strategies.gossip.a2cid2 import chances, chis
from disttrain.strategies.gossip.engine import GossipConfig
from disttrain.strategies.topology import RingConfig
from disttrain.worlds import StackedWorld

NUMEL = 64


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, nargs="+", default=[16, 64])
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument(
        "--closer", type=float, default=1e-4, help="the final distance to the mean, as a share of that at the start"
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(f"{'workers':>7} {'dpsgd':>9} {'a2cid2':>9} {'fewer by':>9} {'1/√gap':>7} {'√(χ₁/χ₂)':>9}")
    for n in options.workers:
        plain, accelerated = (
            mean(exchanges(config, n, seed, options.closer) for seed in range(options.seeds))
            for config in (DPSGDConfig(topology=RingConfig()), A2CiD2Config(topology=RingConfig()))
        )
        ring = RingConfig().build(n)
        gap = 1 - float(np.linalg.norm(ring.round(0).matrix() - 1 / n, 2))
        chi1, chi2 = chis(chances(ring.round(0)))
        theory = f"{gap**-0.5:>7.1f} {math.sqrt(chi1 / chi2):>9.1f}"
        print(f"{n:>7} {plain:>9,.0f} {accelerated:>9,.0f} {plain / accelerated:>9.1f} {theory}")


def exchanges(config: GossipConfig, n: int, seed: int, closer: float) -> float:
    strategy = config.build()
    x = torch.zeros(n, NUMEL, dtype=torch.float64)
    strategy.begin(x, Layout((ParameterSlice("x", (NUMEL,), 0),), NUMEL), StackedWorld(n), seed)
    x.normal_(generator=torch.Generator().manual_seed(seed))
    centre = x.mean(0)
    target = closer * (x - centre).norm()
    while (x - centre).norm() > target:
        strategy.before_step()
        strategy.after_step()
    return strategy.metrics["sent_by_all"] / 2


if __name__ == "__main__":
    main()
