"""Checks that gossip converges although its flows are added D rounds late.

If W is the mixing of every round, then x(t + 1) = x(t) − (I − W) x(t − D). Along an eigenvector of I − W with eigenvalue μ that
is z^(D+1) − z^D + μ = 0, whose roots are all inside the unit circle if and only if

    0 < μ < 2 sin(π / (2 (2D + 1))):    2 for D = 0, then 1, 0.618, 0.445, 0.347, …

(Levin and May, "A note on difference-delay equations", Theoretical Population Biology 9, 1976). Beyond this bound workers
overshoot their peers by more in every round. Mixing at a rate γ, W_γ = I − γ (I − W), makes every μ smaller by that factor.

Where rounds differ, as in matchings, we require the largest μ of any round to be below the bound. That is a rule, not a theorem.
It was on the safe side wherever it was tried (`tests/strategies/gossip/test_delay.py`): such rounds take turns, and a worker
without a peer in a round cannot overshoot in it.
"""

import math

import torch

from disttrain.strategies.topology import Mixing, Topology

DENSE = 512
"""The largest number of workers for which eigenvalues are computed; for more they are bounded."""


def stability_bound(delay: int) -> float:
    """Returns the bound for the eigenvalues of I − W if flows are added ``delay`` rounds late."""
    return 2 * math.sin(math.pi / (2 * (2 * delay + 1)))


def largest_eigenvalue(mixing: Mixing) -> float:
    """Returns the largest eigenvalue of I − W of a symmetric round.

    For many workers it is an upper bound, after Gershgorin, which is exact for matchings and regular graphs with two colours.
    """
    if mixing.size > DENSE:
        return 2 * float(mixing.weights.sum(1).max())
    identity = torch.eye(mixing.size, dtype=torch.float64, device="cpu")
    return float(torch.linalg.eigvalsh(identity - torch.from_numpy(mixing.matrix())).max())


def check_delay(topology: Topology, delay: int, mixing_rate: float, everybody: bool = False) -> None:
    """Raises ValueError unless workers converge although flows are added ``delay`` rounds late."""
    if not delay or topology.size == 1:
        return
    if not topology.symmetric:
        raise ValueError(f"delay={delay} needs links in both directions, and {topology.name} is one-way: use base_graph or ring")
    steepest = max(largest_eigenvalue(topology.round(t)) for t in range(topology.period or 1))
    if everybody:  # a round among all workers has the eigenvalue 1
        steepest = max(steepest, 1.0)
    bound = stability_bound(delay)
    if mixing_rate * steepest < bound * (1 - 1e-9):
        return
    stable = math.ceil(1000 * bound / steepest - 1 - 1e-6) / 1000  # the largest rate with three decimals below the bound
    raise ValueError(f"with delay={delay} workers overshoot their peers: use mixing_rate={stable} or less, or a shorter delay")
