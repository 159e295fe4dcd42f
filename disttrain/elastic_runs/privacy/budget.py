"""A site's budget of differential privacy, in a file that outlives its processes and runs.

A step is on disk before it changes the weights. So a kill can waste one step of the budget, and never hide one. The file is no
part of a checkpoint: steps that are made again after a resume count again. Opacus's Rényi accountant computes ε.
"""

import json
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import Field, PositiveFloat, PositiveInt

from disttrain.core.component import Config
from disttrain.core.disk import sync_folder, write_atomically
from disttrain.core.errors import UserError
from disttrain.core.locks import file_lock
from disttrain.core.versions import PRIVACY_BUDGET

Mechanism = tuple[float, float]
"""A step's noise multiplier and sample rate."""
LEAST_NOISE, MOST_NOISE = 0.1, 1000.0


class _BudgetEntry(Config):
    noise_multiplier: PositiveFloat
    sample_rate: float = Field(gt=0, le=1)
    steps: PositiveInt


class _Content(Config):
    spent: list[_BudgetEntry]


class Budget:
    """Allows steps up to ``(epsilon, delta)``.

    Processes with the same file share the budget. A lock on ``FILE.lock`` guards each read and update of the file.
    """

    def __init__(self, file: Path, epsilon: float, delta: float) -> None:
        self.file, self.epsilon, self.delta = file, epsilon, delta
        with self._locked():
            self._steps = self._read()

    @property
    def spent(self) -> float:
        return _epsilon(self._steps, self.delta)

    def allows(self, mechanism: Mechanism, steps: int = 1) -> bool:
        return _epsilon(self._steps + Counter({mechanism: steps}), self.delta) <= self.epsilon

    def least_noise(self, sample_rate: float, steps: int) -> float:
        """Returns the least noise multiplier, to within 2 %, with which so many further steps are allowed."""
        low, high = LEAST_NOISE, MOST_NOISE
        if not self.allows((high, sample_rate), steps):
            raise UserError(f"the privacy budget allows no {steps:,} further steps: ε = {self.spent:.3g} of {self.epsilon:g} is "
                            f"spent, by {self.file}. Only a larger epsilon lets this site train on")  # fmt: skip
        while high > 1.02 * low:
            middle = float(f"{(low * high) ** 0.5:.4g}")
            low, high = (low, middle) if self.allows((middle, sample_rate), steps) else (middle, high)
        return high

    def check(self, mechanism: Mechanism) -> None:
        if not self.allows(mechanism):
            raise UserError(f"the privacy budget allows no further step: ε = {self.spent:.3g} of {self.epsilon:g} is spent, by "
                            f"{self.file}. End the loop once exchange.should_stop is true; only a larger epsilon or more noise "
                            "lets this site train on")  # fmt: skip

    def spend(self, mechanism: Mechanism) -> None:
        """Counts a step. Raises a UserError if it must not be made."""
        with self._locked():
            self._steps |= self._read()  # the larger counts, so a file that was deleted meanwhile gives nothing back
            self.check(mechanism)
            self._steps[mechanism] += 1
            self._write()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            self.file.parent.stat()  # the lock would create a folder that is missing, and so begin a new budget
            with file_lock(Path(f"{self.file}.lock")):
                yield
        except OSError as error:
            fix = "Name a file that this site can write, on a disk that lasts"
            raise UserError(f"the privacy budget cannot be kept in {self.file}: {error.strerror}. {fix}") from None

    def _read(self) -> Counter[Mechanism]:
        steps: Counter[Mechanism] = Counter()
        for each in self._entries() if self.file.exists() else ():
            steps[each.noise_multiplier, each.sample_rate] += each.steps
        return steps

    def _entries(self) -> list[_BudgetEntry]:
        try:
            return _Content.model_validate(PRIVACY_BUDGET.upgraded(dict(json.loads(self.file.read_bytes())), self.file)).spent
        except UserError:
            raise
        except (ValueError, TypeError, RecursionError):
            raise UserError(f"{self.file} is damaged or holds no privacy budget, so the spent ε is unknown: restore its newest "
                            "version, or name the right file") from None  # fmt: skip

    def _write(self) -> None:
        spent = [
            _BudgetEntry(noise_multiplier=noise, sample_rate=rate, steps=steps) for (noise, rate), steps in self._steps.items()
        ]
        write_atomically(self.file, json.dumps(PRIVACY_BUDGET.stamp | _Content(spent=spent).model_dump(), indent=1), 0o600)
        sync_folder(self.file.parent)


def _epsilon(steps: Counter[Mechanism], delta: float) -> float:
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.rdp import get_privacy_spent

    if not steps:
        return 0.0
    divergences = sum(count * _divergences(*mechanism) for mechanism, count in steps.items())
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Optimal order")  # the bound is loose then, and still holds
        return float(get_privacy_spent(orders=RDPAccountant.DEFAULT_ALPHAS, rdp=divergences, delta=delta)[0])


@cache
def _divergences(noise_multiplier: float, sample_rate: float) -> Any:
    """Returns the Rényi divergences of one step. Opacus would compute them in every call, which can take longer than a step."""
    from opacus.accountants import RDPAccountant
    from opacus.accountants.analysis.rdp import compute_rdp

    return compute_rdp(q=sample_rate, noise_multiplier=noise_multiplier, steps=1, orders=RDPAccountant.DEFAULT_ALPHAS)
