"""RERCE-Fed over noisy links: the noise floors of its authors' experiment, and what few participants cost.

    python -m simulations.papers.rerce_noise [--budget 30] [--seeds 2]

"Noise-Robust and Resource-Efficient ADMM-based Federated Learning" (arXiv 2409.13451): 100 clients with 50 to 90 noisy linear
measurements of 128 unknowns each, ρ = 1, weights 1e4, 500 rounds. NMSD is the clients' mean squared distance from the best linear
unbiased estimate, relative to its square, in dB. The published scripts (ehsan-lari/RERCE_Fed) were replicated in NumPy before
this was written: those figures are what is expected here, within 1 dB. Dual ADMM, the textbook's with two broadcasts a round, is
in this file: with few participants z is the mean over those that were asked, or over the last that each client has sent
("remembered"), and only those that were asked move their duals. (The replica's dual ADMM of few participants is not among the
expected figures, for its rule was not written down: -10 dB without noise, which none of seven rules has given.) Writes
results/rerce_noise.json and .png.
"""

import argparse
import json
import math
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from torch import Tensor

from disttrain.core import random
from disttrain.federated import BatchedEngine, FederatedConfig, Federation
from disttrain.federated.work import NoiseConfig, Work
from simulations.papers.exact_admm import ExactContinualRERCE, ExactRERCE, LeastSquares
from simulations.shared.places import RESULTS

CLIENTS, UNKNOWNS, WEIGHT, RHO, MEASURED_EVERY = 100, 128, 1e4, 1.0, 10
NAMES = {
    "rerce": "RERCE-Fed",
    "rerce_continual": "RERCE-Fed, continual",
    "dual": "dual ADMM",
    "dual_remembered": "dual ADMM, remembered",
}


@dataclass(frozen=True)
class Case:
    """One line of the table.

    Args:
        algorithm: a key of :data:`NAMES`.
        noise: variance of each entry, both ways.
        cohort: clients of a round.
        rounds: of which the last tenth is averaged.
        expected: dB, of the replica; None: it has no such line.
        weight: of every measurement: the curvature against ρ.
    """

    algorithm: str
    noise: float
    cohort: int
    rounds: int
    expected: float | None
    weight: float = WEIGHT


CASES = (
    Case("rerce", 0.0, 4, 500, -56.9),
    Case("rerce_continual", 0.0, 4, 500, -59.3),
    Case("dual", 0.0, 4, 500, None),
    Case("dual_remembered", 0.0, 4, 500, None),
    Case("rerce", 6.25e-4, 4, 500, -29.9),
    Case("rerce_continual", 6.25e-4, 4, 500, -35.1),
    Case("dual", 6.25e-4, 4, 500, None),
    Case("dual_remembered", 6.25e-4, 4, 500, None),
    Case("rerce", 1e-2, 4, 500, -17.8),
    Case("rerce_continual", 1e-2, 4, 500, -23.1),
    Case("dual", 1e-2, 4, 500, None),
    Case("dual_remembered", 1e-2, 4, 500, None),
    Case("rerce", 0.0, 100, 120, -59.4),
    Case("dual", 0.0, 100, 120, -59.4),
    Case("rerce", 6.25e-4, 100, 120, -35.2),
    Case("dual", 6.25e-4, 100, 120, -30.6),
    Case("rerce", 1e-2, 100, 120, -23.1),
    Case("dual", 1e-2, 100, 120, -18.6),
    Case("rerce", 0.0, 4, 500, None, 1.0),
    Case("rerce_continual", 0.0, 4, 500, None, 1.0),
    Case("rerce", 0.0, 4, 500, None, 0.01),
    Case("rerce_continual", 0.0, 4, 500, None, 0.01),
)


@dataclass(frozen=True)
class Result:
    """What a case has come to.

    Args:
        case: which.
        seed: of data, cohorts and noise.
        curve: dB, before round 1 and every ten rounds.
        floor: dB, mean of the last tenth.
    """

    case: Case
    seed: int
    curve: list[float]
    floor: float


def measurements(seed: int, weight: float) -> LeastSquares:
    """The published script's clients: rows with a mean and a variance of the client's own, targets with noise of 0.01."""
    generator = random.generator(seed, random.Stream.DATA)

    def uniform(low: float, high: float) -> float:
        return low + (high - low) * float(torch.rand((), generator=generator))

    truth = _standardised(torch.randn(UNKNOWNS, dtype=torch.float64, generator=generator))
    matrices, targets = [], []
    for _ in range(CLIENTS):
        rows = int(torch.randint(50, 91, (), generator=generator))
        mean, deviation = uniform(-0.5, 0.5), math.sqrt(uniform(0.5, 1.5))
        matrices.append(mean + deviation * torch.randn(rows, UNKNOWNS, dtype=torch.float64, generator=generator))
        noise = _standardised(torch.randn(rows, dtype=torch.float64, generator=generator))
        targets.append(matrices[-1] @ truth + 0.01 * noise)
    return LeastSquares(matrices, targets, weight)


def _standardised(x: Tensor) -> Tensor:
    x = x - x.mean()
    return x / x.square().mean().sqrt()


def of_rerce(case: Case, problem: LeastSquares, seed: int) -> Iterator[Tensor]:
    """All clients' models ``[N, d]`` after each measured round."""
    algorithm = {"rerce": ExactRERCE, "rerce_continual": ExactContinualRERCE}[case.algorithm](rho=RHO)
    noise = NoiseConfig(up=case.noise, down=case.noise)
    config = FederatedConfig(clients=CLIENTS, cohort=case.cohort, algorithm=algorithm, noise=noise, block_size=CLIENTS)
    start = torch.zeros(UNKNOWNS, dtype=torch.float64)
    federation = Federation(config, algorithm, BatchedEngine(algorithm, problem), start, problem.sizes, seed)
    everybody = torch.arange(CLIENTS)
    for number in range(case.rounds):
        federation.step()
        if number % MEASURED_EVERY == 0:
            models = federation.kept["model"]
            if isinstance(algorithm, ExactContinualRERCE):
                now = Work.of_block(problem, federation.plan(number + 1), everybody)
                models = algorithm.caught_up(federation.kept, now)["model"]
            yield models


def of_dual(case: Case, problem: LeastSquares, seed: int) -> Iterator[Tensor]:
    """The same of ADMM with duals: z goes down for x_k ← argmin f_k + ⟨λ_k, x⟩ + ρ/2 ‖x − z‖² and λ_k ← λ_k + ρ (x_k − z)."""
    generator = random.generator(seed, random.Stream.NOISE_UP)
    everybody, deviation = torch.arange(CLIENTS), math.sqrt(case.noise)

    def over_link(x: Tensor) -> Tensor:
        return x + deviation * torch.randn(x.shape, dtype=x.dtype, generator=generator)

    z, duals = torch.zeros(UNKNOWNS, dtype=torch.float64), torch.zeros(CLIENTS, UNKNOWNS, dtype=torch.float64)
    models = problem.minimise(everybody, z.expand_as(duals), RHO)
    received = over_link(models) if case.algorithm == "dual_remembered" else torch.zeros_like(models)
    for number in range(case.rounds):
        cohort = torch.randperm(CLIENTS, generator=generator)[: case.cohort]
        if number:
            models[cohort] = problem.minimise(cohort, over_link(z.expand(len(cohort), -1)) - duals[cohort] / RHO, RHO)
        received[cohort] = over_link(models[cohort])
        z = (received if case.algorithm == "dual_remembered" else received[cohort]).mean(0)
        duals[cohort] += RHO * (models[cohort] - over_link(z.expand(len(cohort), -1)))
        if number % MEASURED_EVERY == 0:
            yield models


def measure(case: Case, seed: int) -> Result:
    """Run it."""
    problem = measurements(seed, 2 * case.weight if case.algorithm == "rerce_continual" else case.weight)  # as published
    scale = problem.minimum.square().sum()
    run = (of_dual if case.algorithm.startswith("dual") else of_rerce)(case, problem, seed)
    errors = [float((models - problem.minimum).square().sum(1).mean() / scale) for models in run]
    last = errors[-max(1, len(errors) // 10) :]
    return Result(case, seed, [_db(error) for error in errors], _db(sum(last) / len(last)))


def _db(ratio: float) -> float:
    return 10 * math.log10(ratio)


def line(results: list[Result]) -> str:
    """Of the table: what was expected, and what came."""
    case, floor = results[0].case, mean_floor(results)
    expected = "" if case.expected is None else f"{case.expected:>9.1f} {floor - case.expected:>+7.1f}"
    name = NAMES[case.algorithm]
    return f"{name:<23} {case.weight:>7g} {case.noise:>9g} {case.cohort:>7} {floor:>8.1f} {expected}"


def mean_floor(results: list[Result]) -> float:
    """dB, over seeds."""
    return sum(result.floor for result in results) / len(results)


def draw(groups: list[list[Result]], path: Path) -> None:
    """NMSD by rounds, a panel for each strength of noise."""
    from matplotlib.figure import Figure

    shown = [group for group in groups if group[0].case.weight == WEIGHT and group[0].case.cohort < CLIENTS]
    noises = sorted({group[0].case.noise for group in shown})
    figure = Figure(figsize=(4 * max(1, len(noises)), 3.4), layout="tight")
    panels = figure.subplots(1, max(1, len(noises)), sharey=True, squeeze=False)
    for panel, noise in zip(panels[0], noises, strict=False):
        for group in shown:
            if group[0].case.noise == noise:
                curve = torch.tensor([result.curve for result in group]).mean(0)
                panel.plot(torch.arange(len(curve)) * MEASURED_EVERY + 1, curve, label=NAMES[group[0].case.algorithm])
        panel.set_title(f"noise {noise:g}, 4 of 100 clients a round", fontsize=9)
        panel.set_xlabel("round")
        panel.grid(alpha=0.3)
    panels[0][0].set_ylabel("NMSD (dB)")
    panels[0][0].legend(fontsize=8)
    figure.savefig(path, dpi=120)


def main() -> None:
    """Run, print, write."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--budget", type=float, default=30, help="minutes after which no further run is begun (default 30)")
    parser.add_argument("--seeds", type=int, default=2)
    options = parser.parse_args()
    deadline, groups = time.monotonic() + 60 * options.budget, []
    print(f"{'':<23} {'weight':>7} {'noise':>9} {'cohort':>7} {'NMSD dB':>8} {'expected':>9} {'off':>7}")
    for case in CASES:
        results = [measure(case, seed) for seed in range(options.seeds) if time.monotonic() < deadline]
        if len(results) < options.seeds:
            print(f"left out for lack of time: {case}, {options.seeds - len(results)} seeds")
        if results:
            groups.append(results)
            print(line(results), flush=True)
    print(verdict(groups))
    record = [asdict(group[0].case) | {"floors": [result.floor for result in group]} for group in groups]
    (RESULTS / "rerce_noise.json").write_text(json.dumps(record, indent=1) + "\n")
    draw(groups, RESULTS / "rerce_noise.png")


def verdict(groups: list[list[Result]]) -> str:
    """In a sentence."""
    known = [group for group in groups if group[0].case.expected is not None]
    off = [group[0].case for group in known if abs(mean_floor(group) - (group[0].case.expected or 0.0)) > 1]
    listed = "; ".join(f"{NAMES[case.algorithm]}, noise {case.noise:g}, {case.cohort} clients a round" for case in off)
    return f"{len(known) - len(off)} of {len(known)} floors are within 1 dB of the replica's{': not ' + listed if off else ''}."


if __name__ == "__main__":
    main()
