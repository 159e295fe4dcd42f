"""Congestion in a leaf–spine network: single paths by hash (ECMP), packet spraying, and single paths with a few split flows.

    python -m simulations.papers.leaf_spine [--fabrics 8x16x16 16x32x32 256x64x64]

After "Challenging the Need for Packet Spraying in Large-Scale Distributed Training" (arXiv 2407.00550). A fabric LxHxS has L leaf
switches with H hosts each, and S spine switches. Each leaf has one link to every spine, as fast as a host's. One worker lives on
each host. All flows of an exchange have the same size and start together, so the busiest link decides when the last one ends.

    spraying     every flow uses all spines alike. With n flows from one leaf to another, each spine carries n/S
    ECMP         every flow takes one spine at random, and the busiest spine carries more
    splitting    every flow takes one spine, but for a few that are cut. Each spine carries exactly n/S, see `split`

Prints loads in flows, and times if each worker sends 1 GB over links of 100 Gbit/s. The times are lower bounds. They leave out
latency, queues and reordering.
"""

import argparse
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from disttrain.strategies.topology import BaseGraphConfig, RandomMatchingConfig, RandomPushConfig, TopologyConfig
from disttrain.strategies.topology.base import Ints

SPINES, FLOWS_PER_SPINE = (4, 8, 16, 32, 64), (1, 2, 4, 8, 16)
MILLISECONDS = 80
"""The time to send 1 GB over one link."""
SAMPLES = 32_768
"""Workers in all draws of an exchange together."""


@dataclass(frozen=True)
class Fabric:
    leaves: int
    hosts: int
    """On each leaf."""
    spines: int

    @property
    def workers(self) -> int:
        return self.leaves * self.hosts


# --- how flows from one leaf to another share the spines -----------------------------------------------------------------


def split(n: int, s: int) -> tuple[Ints, Ints, Ints]:
    """Divides n flows among s spines equally, with the fewest cuts; returns each part's flow, spine, and size in 1/s of a flow.

    The flows are laid end to end and cut where a spine is full. Of these s − 1 places, gcd(n, s) − 1 lie between two flows, so
    there are n + s − gcd(n, s) parts. Fewer are impossible: link each part's flow with its spine. A connected group of flows and
    spines has them in the ratio n : s, so there are at most gcd(n, s) groups, which need at least so many links.
    """
    cuts = np.union1d(np.arange(n + 1) * s, np.arange(s + 1) * n)
    return cuts[:-1] // s, cuts[:-1] // n, np.diff(cuts)


def num_equal_parts(n: int, s: int) -> int:
    """Returns the number of parts if n mod s flows are cut instead, into s / gcd(n, s) equal parts each."""
    return n + n % s * (s // math.gcd(n, s) - 1)


def splitting(flows: Ints, spines: int) -> Ints:
    """Returns the loads ``[p, spines]`` of p pairs of leaves with ``flows [p]``, in 1/spines of a flow."""
    different, places = np.unique(flows, return_inverse=True)
    loads = np.zeros((len(different), spines), np.int64)
    for row, n in zip(loads, different.tolist(), strict=True):
        _, spine, size = split(n, spines)
        np.add.at(row, spine, size)
    return loads[places]


def spraying(flows: Ints) -> Ints:
    """Like :func:`splitting`, for one spine: all carry the same."""
    return flows[:, None]


def ecmp(flows: Ints, spines: int, rng: np.random.Generator) -> Ints:
    """Like :func:`splitting`, in whole flows."""
    return rng.multinomial(flows, np.full(spines, 1 / spines))


def ecmp_excess(spines: int, flows: int, rng: np.random.Generator, draws: int = 10_000) -> float:
    """Returns the mean load of the busiest spine, compared with spraying."""
    return float(ecmp(np.full(draws, flows), spines, rng).max(1).mean() * spines / flows)


# --- exchanges -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Traffic:
    leaves: Ints
    """``[2, p]``: pairs of different leaves, from and to."""
    flows: Ints
    """``[p]``: the number of flows between them."""
    sent: int
    """The number of flows that each host sends."""
    most: int
    """The largest number that a host sends or receives."""

    def busiest(self, loads: Ints) -> int:
        """Returns the load of the busiest link between a leaf and a spine, from those of each pair ``[p, spines]``."""
        return max(int(sums_by(leaf, loads).max()) for leaf in self.leaves)


def sums_by(leaf: Ints, loads: Ints) -> Ints:
    order = np.argsort(leaf, kind="stable")
    sums: Ints = np.add.reduceat(loads[order], np.flatnonzero(np.diff(leaf[order], prepend=-1)))
    return sums


def traffic(fabric: Fabric, matrix: Ints, sent: int, most: int) -> Traffic:
    """Takes the flows between leaves ``[leaves, leaves]``; those inside a leaf need no spine."""
    pairs = np.nonzero(matrix * ~np.eye(fabric.leaves, dtype=bool))
    return Traffic(np.stack(pairs), matrix[pairs], sent, most)


def between(fabric: Fabric, senders: Ints, receivers: Ints) -> Traffic:
    """The traffic of single flows between hosts."""
    pairs = senders // fabric.hosts * fabric.leaves + receivers // fabric.hosts
    matrix = np.bincount(pairs, minlength=fabric.leaves**2).reshape(fabric.leaves, fabric.leaves)
    sent = len(senders) // fabric.workers
    return traffic(fabric, matrix, sent, max(sent, int(np.bincount(receivers).max())))


def ring(fabric: Fabric, draw: int) -> Traffic:
    hosts = np.arange(fabric.workers)
    return between(fabric, hosts, np.roll(hosts, -1))


def shuffled_ring(fabric: Fabric, draw: int) -> Traffic:
    hosts = np.random.default_rng(draw).permutation(fabric.workers)
    return between(fabric, hosts, np.roll(hosts, -1))


def all_to_all(fabric: Fabric, draw: int) -> Traffic:
    matrix = np.full((fabric.leaves, fabric.leaves), fabric.hosts**2)
    return traffic(fabric, matrix, fabric.workers - 1, fabric.workers - 1)


def gossip(topology: TopologyConfig) -> Callable[[Fabric, int], Traffic]:
    def last_round(fabric: Fabric, draw: int) -> Traffic:
        built = topology.build(fabric.workers, seed=draw)
        receivers, senders, _ = built.round((built.period or 1) - 1).links
        return between(fabric, senders, receivers)

    return last_round


EXCHANGES = {
    "ring in rack order: ddp, local_sgd, diloco": ring,
    "ring in random order: the same": shuffled_ring,
    "all-to-all: ddp_cast, compressed, thin_link": all_to_all,
    "the farthest peer of base_graph: dpsgd": gossip(BaseGraphConfig()),
    "a random peer: noloco": gossip(RandomMatchingConfig()),
    "three random peers: stochastic_gradient_push": gossip(RandomPushConfig()),
}


def measure(fabric: Fabric, sent: Traffic, rng: np.random.Generator) -> list[float]:
    """Returns the :data:`COLUMNS`."""
    s, flows = fabric.spines, sent.flows
    sprayed, divided = sent.busiest(spraying(flows)) / s, sent.busiest(splitting(flows, s)) / s
    hashed = sent.busiest(ecmp(flows, s, rng))
    times = [MILLISECONDS * max(sent.most, load) / sent.sent for load in (divided, hashed)]
    cut = sum(n + s - math.gcd(n, s) for n in flows.tolist())
    equally = sum(num_equal_parts(n, s) for n in flows.tolist())
    return [sprayed, divided, hashed, *times, cut / flows.sum(), equally / flows.sum()]


COLUMNS = ("spray", "split", "ECMP", "split, ms", "ECMP, ms", "parts", "if equal")
"""Flows on the busiest link; times; and parts per flow between leaves, with the fewest cuts or all equal."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fabrics", nargs="+", default=["8x16x16", "16x32x32", "256x64x64"])
    options = parser.parse_args()
    rng = np.random.default_rng(0)
    print("ECMP: load of the busiest spine, compared with spraying, by flows per spine")
    print("spines" + "".join(f"{m:>7}" for m in FLOWS_PER_SPINE))
    for s in SPINES:
        print(f"{s:>6}" + "".join(f"{ecmp_excess(s, m * s, rng):>7.2f}" for m in FLOWS_PER_SPINE))
    for text in options.fabrics:
        print_fabric(Fabric(*map(int, text.split("x"))), rng)


def print_fabric(fabric: Fabric, rng: np.random.Generator) -> None:
    start = time.perf_counter()
    print(f"\n{fabric.workers:,} workers: {fabric.leaves} leaves of {fabric.hosts} hosts, {fabric.spines} spines")
    print(" " * 45 + "".join(f"{column:>10}" for column in COLUMNS))
    for name, exchange in EXCHANGES.items():
        draws = [measure(fabric, exchange(fabric, draw), rng) for draw in range(max(1, SAMPLES // fabric.workers))]
        print(f"{name:45}" + "".join(f"{mean:>10,.2f}" for mean in np.mean(draws, axis=0)))
    print(f"took {time.perf_counter() - start:.1f} s")


if __name__ == "__main__":
    main()
