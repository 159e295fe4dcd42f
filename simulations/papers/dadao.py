"""DADAO on a convex problem: how often must neighbours exchange, and do workers reach the exact minimum?

    python -m simulations.papers.dadao [--precision 1e-10] [--condition 4.6] [--seed 0]

"DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization" (arXiv 2208.00779) minimises Σ f_i, each f_i known to one
worker, L-smooth and μ-strongly convex. Nobody waits for all others: each worker computes gradients at random times, one per unit
of time on average. The two workers of an edge send each other a vector at random times, too, at the edge's own rate λ_ij. The
method converges if 2 χ₁ χ₂ ≤ 1, with the graph's constants as in `disttrain/strategies/gossip/a2cid2.py`. Prints

- the exchanges per unit of time that this needs if all edges have the same rate, and what a synchronous accelerated method needs
  between two gradients: √(λ_max / λ_min) rounds over all edges, with the eigenvalues of the graph's Laplacian;
- the same with the best rates, found by a semidefinite program. It needs cvxpy: `pip install 'disttrain[rates]'`;
- the time, gradients and exchanges until the workers' mean squared distance to the minimum is below ``--precision``;
- the steps and exchanges that a synchronous method, MSDA, needs for that.
"""

import argparse
import math
from dataclasses import dataclass
from importlib.util import find_spec

import numpy as np

from disttrain.strategies.gossip.a2cid2 import chis
from disttrain.strategies.topology.base import Floats, Ints

SIZE, DIMENSION = 10, 5
LIMIT = 5000
"""Units of time after which a run is given up."""


# --- graphs and rates ----------------------------------------------------------------------------------------------------


def clique(workers: range) -> list[tuple[int, int]]:
    return [(i, j) for i in workers for j in workers if i < j]


def chain(first: int, last: int) -> list[tuple[int, int]]:
    return [(i, i + 1) for i in range(first, last)]


GRAPHS = {
    "path": chain(0, 9),
    "ring": [*chain(0, 9), (0, 9)],
    "star": [(0, i) for i in range(1, SIZE)],
    "complete": clique(range(SIZE)),
    "barbell, 5 + 5": [*clique(range(5)), (4, 5), *clique(range(5, 10))],
    "lollipop, 6 + 4": [*clique(range(6)), *chain(5, 9)],
}


def matrix(edges: Ints, rates: Floats) -> Floats:
    """Returns λ_ij, ``[n, n]``, from the rates ``[m]`` of ``edges [m, 2]``."""
    result = np.zeros((SIZE, SIZE))
    result[edges[:, 0], edges[:, 1]] = result[edges[:, 1], edges[:, 0]] = rates
    return result


def uniform_rates(edges: Ints) -> Floats:
    """Returns the smallest equal rates for which 2 χ₁ χ₂ ≤ 1. Both constants are inversely proportional to the rates."""
    chi1, chi2 = chis(matrix(edges, np.ones(len(edges))))
    return np.full(len(edges), math.sqrt(2 * chi1 * chi2))


def best_rates(edges: Ints) -> Floats:
    """Returns the rates with the smallest sum for which 2 χ₁ χ₂ ≤ 1.

    With a = 1/χ₁ and b = 1/χ₂, all conditions are convex: Λ ≥ a (I − 11ᵀ/n), Λ ≥ b/2 (e_i − e_j)(e_i − e_j)ᵀ for every edge, and
    √(a b) ≥ √2. The paper relaxes the problem; this form is exact.
    """
    import cvxpy

    ends = np.eye(SIZE)[edges[:, 0]] - np.eye(SIZE)[edges[:, 1]]  # e_i − e_j, [m, n]
    rates, bounds = cvxpy.Variable(len(edges), nonneg=True), cvxpy.Variable(2)
    laplacian = ends.T @ cvxpy.diag(rates) @ ends
    conditions = [laplacian >> bounds[0] * (np.eye(SIZE) - 1 / SIZE), cvxpy.geo_mean(bounds) >= math.sqrt(2)]
    conditions += [laplacian >> bounds[1] / 2 * np.outer(end, end) for end in ends]
    cvxpy.Problem(cvxpy.Minimize(cvxpy.sum(rates)), conditions).solve(solver=cvxpy.SCS)
    found: Floats = np.maximum(rates.value, 0)
    chi1, chi2 = chis(matrix(edges, found))
    return found * math.sqrt(2 * chi1 * chi2)  # the solver's last digits


def synchronous_exchanges(edges: Ints) -> float:
    adjacent = matrix(edges, np.ones(len(edges)))
    eigenvalues = np.linalg.eigvalsh(np.diag(adjacent.sum(1)) - adjacent)
    return float(math.sqrt(eigenvalues[-1] / eigenvalues[1]) * len(edges))


# --- the method ----------------------------------------------------------------------------------------------------------


class Quadratics:
    """f_i(x) = (x − b_i)ᵀ H_i (x − b_i) / 2 with eigenvalues from 1 / condition to 1."""

    smoothness = 1.0

    def __init__(self, seed: int, condition: float = 4.6) -> None:
        self.convexity = 1 / condition
        rng = np.random.default_rng(seed)
        bases = np.linalg.qr(rng.standard_normal((SIZE, DIMENSION, DIMENSION)))[0]
        self.hessians = bases * np.linspace(self.convexity, 1, DIMENSION) @ bases.swapaxes(1, 2)
        self.centres = rng.standard_normal((SIZE, DIMENSION))
        moments = np.einsum("nij,nj->i", self.hessians, self.centres)
        self.minimum: Floats = np.linalg.solve(self.hessians.sum(0), moments)

    def gradient(self, i: int, x: Floats) -> Floats:
        result: Floats = self.hessians[i] @ (x - self.centres[i])
        return result


@dataclass(frozen=True)
class Run:
    time: float
    gradients: int
    exchanges: int
    distance: float
    """The workers' mean squared distance to the minimum."""


class Dadao:
    """All workers' vectors x, x̃, y, ỹ, z, z̃, as ``state [n, 6, d]``; each worker's are those of its own last event."""

    def __init__(self, problem: Quadratics, edges: Ints, rates: Floats) -> None:
        self.problem, self.edges, self.rates = problem, edges, rates
        L, nu = problem.smoothness, problem.convexity / 2
        chi1, _ = chis(matrix(edges, rates))
        slow, self.nu = math.sqrt(nu / L), nu
        self.gamma, self.gamma_, self.delta = 1 / (4 * L), 1 / (4 * math.sqrt(L * nu)), 1 + slow / 4
        self.beta, self.beta_ = 0.5, 2 * chi1 / slow
        eta, alpha, alpha_, theta = slow / 8, slow / 4, slow / 8, 1 / (2 * slow)
        self.drift = np.array([
            [-eta, eta, 0, 0, 0, 0],
            [eta, -eta, 0, 0, 0, 0],
            [0, 0, -alpha, alpha, 0, 0],
            [0, -theta * nu, -theta, 0, -theta, 0],
            [0, 0, 0, 0, -alpha, alpha],
            [0, 0, 0, 0, alpha_, -alpha_],
        ])  # fmt: skip
        self.values, self.vectors = np.linalg.eig(self.drift)
        still = np.abs(self.values) < 1e-9  # a double eigenvalue 0, for which eig() may return the same vector twice
        self.vectors[:, still] = np.array([[1, 1, -nu, -nu, 0, 0], [0, 0, 1, 1, -1, -1]]).T
        self.inverse = np.linalg.inv(self.vectors)
        self.state, self.last = np.zeros((SIZE, 6, DIMENSION)), np.zeros(SIZE)

    def run(self, precision: float, seed: int) -> Run:
        """Draws one event after another until all workers are at the minimum."""
        rng, now, counts = np.random.default_rng(seed), 0.0, [0, 0]
        total = SIZE + self.rates.sum()
        while (distance := self.distance()) > precision and now < LIMIT:
            now += rng.exponential(1 / total)
            if rng.random() * total < SIZE:
                self.descend(int(rng.integers(SIZE)), now)
                counts[0] += 1
            else:
                self.exchange(*self.edges[rng.choice(len(self.edges), p=self.rates / self.rates.sum())], now)
                counts[1] += 1
        return Run(now, *counts, distance)

    def distance(self) -> float:
        return float(np.square(self.state[:, 0] - self.problem.minimum).sum(1).mean())

    def drifted(self, duration: float) -> Floats:
        """Returns the matrix ``[6, 6]`` that moves a worker's vectors by some time without an event."""
        result: Floats = (self.vectors * np.exp(self.values * duration) @ self.inverse).real
        return result

    def advance(self, i: int, now: float) -> Floats:
        """Moves a worker's vectors from its last event to the present one; returns them."""
        self.state[i] = self.drifted(now - self.last[i]) @ self.state[i]
        self.last[i] = now
        own: Floats = self.state[i]
        return own

    def descend(self, i: int, now: float) -> None:
        own = self.advance(i, now)
        g = self.problem.gradient(i, own[0]) - self.nu * own[0] - own[3]
        own[0] -= self.gamma * g
        own[1] -= self.gamma_ * g
        own[3] += self.delta * g

    def exchange(self, i: int, j: int, now: float) -> None:
        one, other = self.advance(i, now), self.advance(j, now)
        difference = one[2] + one[4] - other[2] - other[4]
        for own, sign in ((one, 1), (other, -1)):
            own[4] -= sign * self.beta * difference
            own[5] -= sign * self.beta_ * difference


# --- a synchronous method ------------------------------------------------------------------------------------------------


def synchronous(problem: Quadratics, edges: Ints, precision: float) -> tuple[int, int]:
    """Returns the steps and exchanges that MSDA needs. In each step all workers solve a local problem, then exchange K times.

    After "Optimal algorithms for smooth and strongly convex distributed optimization in networks" (Scaman et al.). The constants
    were not compared with the paper's text. Tests check that the method converges at the paper's rate.
    """
    adjacent = matrix(edges, np.ones(len(edges)))
    laplacian = np.diag(adjacent.sum(1)) - adjacent
    eigenvalues = np.linalg.eigvalsh(laplacian)
    gap = min(eigenvalues[1] / eigenvalues[-1], 1 - 1e-9)  # it is 1 if everybody is linked to everybody
    mixing = np.eye(SIZE) - 2 / ((1 + gap) * eigenvalues[-1]) * laplacian
    K = math.floor(1 / math.sqrt(gap))
    c = ((1 - math.sqrt(gap)) / (1 + math.sqrt(gap))) ** K
    step = problem.convexity * (1 + c**2) / (1 + c) ** 2
    slow, fast = (1 - c) * math.sqrt(problem.convexity), (1 + c) * math.sqrt(problem.smoothness)
    inverse, x, y, steps = np.linalg.inv(problem.hessians), np.zeros((SIZE, DIMENSION)), np.zeros((SIZE, DIMENSION)), 0
    while True:
        solutions = np.einsum("nij,nj->ni", inverse, x) + problem.centres  # the minima of f_i(θ) − x_i·θ
        if np.square(solutions - problem.minimum).sum(1).mean() <= precision:
            return steps, steps * K * len(edges)
        moved = x - step * (solutions - chebyshev(solutions, mixing, (1 + gap) / (1 - gap), K))
        x, y, steps = moved + (fast - slow) / (fast + slow) * (moved - y), moved, steps + 1


def chebyshev(x: Floats, mixing: Floats, scale: float, K: int) -> Floats:
    """Returns T_K(scale · mixing) x / T_K(scale), with Chebyshev's polynomial T_K. It takes K exchanges over all edges."""
    before, now = x, scale * mixing @ x
    for _ in range(K - 1):
        before, now = now, 2 * scale * mixing @ now - before
    result: Floats = now / math.cosh(K * math.acosh(scale))
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--precision", type=float, default=1e-10)
    parser.add_argument("--condition", type=float, default=4.6, help="L/μ")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    kinds = {"equal": uniform_rates} | ({"best": best_rates} if find_spec("cvxpy") else {})
    print(f"{'':16} {'exchanges per gradient':>29} {'DADAO, until the minimum':>31} {'MSDA':>19}")
    columns = f"{'DADAO':>9} {'synchronous':>12} {'time':>9} {'gradients':>10} {'exchanges':>10} {'steps':>8} {'exchanges':>10}"
    print(f"{'graph':16} {'rates':>6} {columns}")
    for name, pairs in GRAPHS.items():
        edges, problem = np.array(pairs), Quadratics(options.seed, options.condition)
        steps, exchanges = synchronous(problem, edges, options.precision)
        for kind, rates_of in kinds.items():
            rates = rates_of(edges)
            run = Dadao(problem, edges, rates).run(options.precision, options.seed)
            needed = f"{rates.sum():>9.1f} {synchronous_exchanges(edges):>12.1f}"
            reached = f"{run.time:>9.0f} {run.gradients:>10,} {run.exchanges:>10,} {steps:>8} {exchanges:>10,}"
            failed = "" if run.distance <= options.precision else f"  still at {run.distance:.1e}"
            print(f"{name:16} {kind:>6} {needed} {reached}{failed}", flush=True)


if __name__ == "__main__":
    main()
