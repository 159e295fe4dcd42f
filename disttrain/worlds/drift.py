"""Notices that replicas have drifted apart, and makes them equal again.

Workers that average their gradients stay equal only if they compute the optimizer's step with equal bits. Different processors
round differently. With AdamW, the difference stays in the last bits. Matrix optimizers amplify it, SOAP by orders of magnitude.

Anything more than that is a fault of the loop or the model, such as a write that depends on a worker's own batch. The warning
says which of the two it is, and names the parameter.

Every 100 steps, the workers compare a hash of a sample of each parameter. That adds little, since they synchronize every step.
Equal replicas send nothing else, and are never written to.
"""

import math
import os
import platform
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.complex_pairs import as_reals
from disttrain.core.log import logger
from disttrain.core.parameters import checksum
from disttrain.worlds.lane_rules import tensors_in
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.world import World

STEPS_BETWEEN = 100
SAMPLE_SIZE = 64
"""The entries of each parameter that are compared."""
TOLERANCES = {torch.float64: 2e-14, torch.float32: 1e-5, torch.float16: 5e-4, torch.bfloat16: 4e-3}
"""The distance, relative to the parameters' length, up to which replicas are left alone until the end: some 100 roundings, or one
in 16 bits. Making them equal sends the optimizer's state too, which may cost more than 100 compressed steps."""
MOST_ROUNDING = {torch.float64: 1e-9, torch.float32: 1e-4, torch.float16: 4e-3, torch.bfloat16: 3e-2}
"""The largest distance of one parameter, relative to its length, that rounding explains unless an optimizer amplifies it."""
LEAST_SIZE = 1e-2
"""Smaller entries count as this large for that, because an update's rounding does not shrink with the weight."""
ELEMENTWISE = ("SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "Adagrad", "Adadelta", "RMSprop", "SparseAdam")
"""The optimizers of torch that are known not to amplify rounding errors."""
FAULT = (
    "{when} the workers' {name} differs by {distance:.1e} of its length, which is more than rounding: the loop or the model "
    "changes it in each worker's own way. Look for a write that depends on the batch or on random numbers, for a gradient that "
    "is changed after backward, and for unequal learning rates. {remedy}"
)
ROUNDING = (
    "{when} the workers' models differ by {distance:.1e} of their length, most in {name}, as happens on unlike processors. "
    "{remedy}"
)


class Difference(NamedTuple):
    """The largest distances from worker 0's parameters, relative to their lengths. They are bitwise equal on all workers."""

    of_all: float
    of_each: dict[str, float]

    @property
    def farthest(self) -> str:
        return max(self.of_each, key=self.of_each.__getitem__)


class Drift:
    """Watches the replicas of a world, of which this process has one. All workers make the same calls.

    The dtype of most entries of the ``parameters`` sets the tolerance, because their vector may be wider. Without names for them,
    that vector is compared as one parameter.
    """

    def __init__(self, world: World, parameters: Iterable[Tensor] | Mapping[str, Tensor] = ()) -> None:
        self._world = world
        self._named = parameters if isinstance(parameters, Mapping) else {}
        entries = Counter[torch.dtype]()
        for parameter in self._named.values() or parameters:
            assert isinstance(parameter, Tensor)
            entries[parameter.dtype.to_real()] += parameter.numel()
        self._dtype = max(entries, key=entries.__getitem__, default=None)
        self._warned_of: set[str] = set()
        self._are_processors_alike: bool | None = None

    def follow(self, parameters: Mapping[str, Tensor]) -> None:
        """Takes the present trained parameters, after a loop has added some."""
        self._named = parameters

    def is_due(self, steps: int) -> bool:
        return steps % STEPS_BETWEEN == 0

    def check(self, steps: int, x: Tensor, state: Iterable[Tensor], optimizer: Optimizer | None = None) -> None:
        """Gives all workers the parameters ``x [1, d]`` and the ``state`` of worker 0, if the parameters have drifted.

        If the ``optimizer`` divides its matrices inside each host, their owners get the state of those in worker 0's host.
        """
        named = self._named or {"weights": x}
        samples = samples_of(named)
        hashes = self._world.gather(torch.tensor([[checksum(torch.cat(samples))]], device="cpu"))
        if (hashes == hashes[:, :1]).all():
            return
        difference = _compare(list(named), samples, self._world)
        when = f"after {steps} steps"
        remedy = "Whenever that happens, all get worker 0's model and optimizer state"
        if name := self._fault_in(difference, named, optimizer):
            self._warn(FAULT, when=when, name=name, distance=difference.of_each[name], remedy=remedy)
        elif difference.of_all > self._tolerance(named):
            if not self._world.hosts.are_several:
                remedy += ". For muon, soap and cosmos, optimizer.sharding=float32 avoids this"
            self._warn(ROUNDING, when=when, name=difference.farthest, distance=difference.of_all, remedy=remedy)
        else:
            return
        self._make_equal([x, *state])
        for each in _with_owners(optimizer):
            each.make_owners_equal(self._make_equal)

    def finish(self, x: Tensor, optimizer: Optimizer | None = None) -> None:
        """Gives every worker the result of worker 0, if it differs in any bit."""
        named = self._named or {"weights": x}
        samples = samples_of(named)
        if self._make_equal([x]):
            self.warn_of_a_fault("at the end", named, samples, optimizer)

    def warn_of_a_fault(
        self, when: str, named: Mapping[str, Tensor], samples: Sequence[Tensor], optimizer: Optimizer | None
    ) -> bool:
        """Warns if the workers' ``samples`` of the parameters differ by more than rounding. Returns whether they do."""
        difference = _compare(list(named), samples, self._world)
        if name := self._fault_in(difference, named, optimizer):
            self._warn(FAULT, when=when, name=name, distance=difference.of_each[name], remedy="All get worker 0's")
        return bool(name)

    def _dtype_of(self, parameter: Tensor) -> torch.dtype:
        """A vector that stands for unnamed parameters may be wider than they are."""
        return parameter.dtype.to_real() if self._named or self._dtype is None else self._dtype

    def _tolerance(self, named: Mapping[str, Tensor]) -> float:
        return TOLERANCES[self._dtype or next(iter(named.values())).dtype.to_real()]

    def _fault_in(self, difference: Difference, named: Mapping[str, Tensor], optimizer: Optimizer | None) -> str:
        """Returns the name of the parameter that differs most, of those that rounding cannot explain; empty if there is none."""
        far = [name for name, distance in difference.of_each.items() if distance > MOST_ROUNDING[self._dtype_of(named[name])]]
        if not far and difference.of_all <= self._tolerance(named):
            return ""
        if self._are_processors_alike is None:
            own = {"processor": _processor_of(next(iter(named.values())).device)}
            self._are_processors_alike = all(each == own for each in self._world.exchange_metadata(own))
        if self._are_processors_alike:
            return difference.farthest
        amplified = _amplified_by(optimizer)
        unexplained = [name for name in far if id(named[name]) not in amplified]
        return max(unexplained, key=difference.of_each.__getitem__, default="")

    def _warn(self, message: str, **values: Any) -> None:
        if message not in self._warned_of and logs_for_host(self._world):
            logger.warning(message.format(**values))
        self._warned_of.add(message)

    def _make_equal(self, tensors: list[Tensor]) -> bool:
        """Returns whether any of the tensors differed."""
        named = {f"replicated tensor {number}": each for number, each in enumerate(tensors)}
        return bool(make_equal(named, self._world, what="replicas"))


def samples_of(named: Mapping[str, Tensor]) -> list[Tensor]:
    """Returns some entries of each whole parameter, in the host's memory."""
    rows = [as_reals(each.detach()).reshape(-1) for each in named.values()]
    samples = [row[:: len(row) // SAMPLE_SIZE | 1] for row in rows]  # an odd step, so that it is not just one column of a matrix
    dtype = torch.float64 if any(each.dtype == torch.float64 for each in samples) else torch.float32
    return list(torch.cat(samples).to("cpu", dtype).split([len(each) for each in samples]))


def _compare(names: Sequence[str], samples: Sequence[Tensor], world: World) -> Difference:
    """Uses ``fsum``, which rounds correctly, so that no processor gets another result."""
    everybodys = world.gather(torch.cat(list(samples))[None])[0]
    of_each, squares, lengths = {}, [], []
    for name, rows in zip(names, everybodys.split([len(each) for each in samples], dim=1), strict=True):
        first, *others = rows.tolist()
        squares.append([math.fsum((a - b) * (a - b) for a, b in zip(first, other, strict=True)) for other in others])
        lengths.append(math.fsum(a * a for a in first))
        of_each[name] = math.sqrt(max(squares[-1]) / max(lengths[-1], max(1, len(first)) * LEAST_SIZE**2))
    farthest = max(math.fsum(of_a_worker) for of_a_worker in zip(*squares, strict=True))
    length = math.fsum(lengths)
    return Difference(math.sqrt(farthest / length) if length else math.inf, of_each)


def _amplified_by(optimizer: Optimizer | None) -> set[int]:
    """Returns the ids of the parameters whose steps may amplify rounding: the matrices of all but elementwise optimizers."""
    elementwise = tuple(getattr(torch.optim, name) for name in ELEMENTWISE)
    members = [each for each in getattr(optimizer, "members", [optimizer]) if each is not None and type(each) not in elementwise]
    groups = [group for member in members for group in member.param_groups if group.get("algorithm") != "adamw"]
    return {id(each) for group in groups for each in group["params"] if each.ndim > 1}


def _processor_of(device: torch.device) -> str:
    """Describes what decides how a worker rounds."""
    if device.type == "cuda":
        return f"{torch.cuda.get_device_name(device)} {torch.version.cuda} {torch.get_float32_matmul_precision()}"
    instructions = f"{torch.backends.cpu.get_cpu_capability()} {os.environ.get('MKL_CBWR')}"
    return f"{device.type} {_name_of_the_cpu()} {instructions} {torch.get_num_threads()}"


def _name_of_the_cpu() -> str:
    """Outside Linux, the host's name stands for it."""
    with suppress(OSError, StopIteration), open("/proc/cpuinfo") as lines:
        return next(line for line in lines if line.startswith(("model name", "CPU part")))
    return platform.node()


def _with_owners(optimizer: Optimizer | None) -> list[Any]:
    """Returns the optimizer, or those of its members, whose matrices have owners."""
    return [each for each in getattr(optimizer, "members", [optimizer]) if hasattr(each, "make_owners_equal") and each.owners]


def replicated_state(optimizer: Optimizer, parameters: Iterable[Tensor]) -> list[Tensor]:
    """The optimizer's tensors for these parameters, without those of matrices that only some workers update."""
    owned = {parameter for each in _with_owners(optimizer) for parameter in each.owners}
    states = [optimizer.state[each] for each in parameters if each in optimizer.state and each not in owned]
    return tensors_in([[state[key] for key in sorted(state, key=str)] for state in states])
