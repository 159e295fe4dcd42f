"""Notices that replicas have drifted apart, and makes them equal again.

Workers that average their gradients stay equal only if they compute the optimizer's step with equal bits. Different processors
round differently. With AdamW, the difference stays in the last bits. Matrix optimizers amplify it, SOAP by orders of magnitude.

Anything more than that is a fault of the loop or the model, such as a write that depends on a worker's own batch. The warning
says which of the two it is, and names the parameter.

Every 100 steps, the workers compare a hash of a sample of each parameter. That adds little, since they synchronize every step.
Equal replicas send nothing else, and are never written to. `driver/model_state/whole.py` makes the calls. A tensor's length is
its Euclidean norm.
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
from disttrain.core.hashes import checksum
from disttrain.core.log import logger
from disttrain.worlds.lane_rules import tensors_in
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.world import World

STEPS_BETWEEN = 100
"""The steps between two comparisons."""
SAMPLE_SIZE = 64
"""The entries of each parameter that are compared."""
TOLERANCES = {torch.float64: 2e-14, torch.float32: 1e-5, torch.float16: 5e-4, torch.bfloat16: 4e-3}
"""The distance, relative to the parameters' length, up to which replicas are left alone until the end. It is about 100 rounding
errors, or one for dtypes of 16 bits. Making replicas equal sends the optimizer's state too, which may cost more than 100
compressed steps."""
MOST_ROUNDING = {torch.float64: 1e-9, torch.float32: 1e-4, torch.float16: 4e-3, torch.bfloat16: 3e-2}
"""The largest distance of one parameter, relative to its length, that rounding explains unless an optimizer amplifies it."""
LEAST_SIZE = 1e-2
"""For that length, entries count as at least this large, because an update's rounding does not shrink with the weight."""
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
    """The distance of all parameters, taken as one vector."""
    of_each: dict[str, float]
    """The distance of each parameter, by its name."""

    @property
    def farthest(self) -> str:
        return max(self.of_each, key=self.of_each.__getitem__)


class Drift:
    """Watches the replicas of a world, of which this process has one. All workers make the same calls.

    The methods get the weights: the parameters' own memory, or one flat vector with all of them. The tolerance follows the dtype
    that most entries of the ``parameters`` have. If they come without names, the flat vector is compared as one parameter.
    """

    def __init__(self, world: World, parameters: Iterable[Tensor] | Mapping[str, Tensor] = ()) -> None:
        self.steps_between = STEPS_BETWEEN
        self._world = world
        self._named = parameters if isinstance(parameters, Mapping) else {}
        entries = Counter[torch.dtype]()
        for parameter in self._named.values() or parameters:
            assert isinstance(parameter, Tensor)
            entries[parameter.dtype.to_real()] += parameter.numel()
        self._dtype = max(entries, key=entries.__getitem__, default=None)
        self._warned_of: set[str] = set()
        self._are_processors_alike: bool | None = None

    def watch(self, parameters: Mapping[str, Tensor]) -> None:
        """Takes the present trained parameters, after a loop has added some."""
        self._named = parameters

    def check(self, steps: int, weights: Sequence[Tensor], state: Iterable[Tensor], optimizer: Optimizer | None = None) -> None:
        """Gives all workers the ``weights`` and the ``state`` of worker 0, if the parameters have drifted.

        An ``optimizer`` may let one worker of each host update a matrix, as its owner. Only owners have that matrix's state, so
        they get it from its owner in worker 0's host.
        """
        named = self._named or {"weights": weights[0]}
        samples = samples_of(named)
        hashes = self._world.gather(torch.tensor([[checksum(torch.cat(samples))]], device="cpu"))
        if (hashes == hashes[:, :1]).all():
            return
        difference = _compare(list(named), samples, self._world)
        when = f"after {steps} steps"
        remedy = "Whenever that happens, all get worker 0's model and optimizer state"
        faulty = self._fault_in(difference, named, optimizer)
        if faulty:
            self._warn(FAULT, when=when, name=faulty, distance=difference.of_each[faulty], remedy=remedy)
        elif difference.of_all > self._tolerance(named):
            if not self._world.hosts.are_several:
                remedy += ". For muon, soap and cosmos, optimizer.sharding=float32 avoids this"
            self._warn(ROUNDING, when=when, name=difference.farthest, distance=difference.of_all, remedy=remedy)
        else:
            return
        self._make_equal([*weights, *state])
        for member in _with_owners(optimizer):
            member.make_owners_equal(self._make_equal)

    def finish(self, weights: Sequence[Tensor], optimizer: Optimizer | None = None) -> None:
        """Gives every worker the result of worker 0, if it differs in any bit."""
        named = self._named or {"weights": weights[0]}
        samples = samples_of(named)  # before the parameters are overwritten
        if self._make_equal(list(weights)):
            self.warn_of_a_fault("at the end", named, samples, optimizer)

    def warn_of_a_fault(
        self, when: str, named: Mapping[str, Tensor], samples: Sequence[Tensor], optimizer: Optimizer | None
    ) -> bool:
        """Warns if the workers' ``samples`` of the parameters differ by more than rounding. Returns whether they do."""
        difference = _compare(list(named), samples, self._world)
        faulty = self._fault_in(difference, named, optimizer)
        if faulty:
            self._warn(FAULT, when=when, name=faulty, distance=difference.of_each[faulty], remedy="All get worker 0's")
        return bool(faulty)

    def _dtype_of(self, parameter: Tensor) -> torch.dtype:
        """Returns the dtype in which a parameter is rounded."""
        if self._named or self._dtype is None:
            return parameter.dtype.to_real()
        return self._dtype  # the flat vector stands for unnamed parameters, and may be wider than they are

    def _tolerance(self, named: Mapping[str, Tensor]) -> float:
        return TOLERANCES[self._dtype or next(iter(named.values())).dtype.to_real()]

    def _fault_in(self, difference: Difference, named: Mapping[str, Tensor], optimizer: Optimizer | None) -> str:
        """Returns the name of the parameter that differs most, of those that rounding cannot explain; empty if there is none."""
        far = [name for name, distance in difference.of_each.items() if distance > MOST_ROUNDING[self._dtype_of(named[name])]]
        if not far and difference.of_all <= self._tolerance(named):
            return ""
        if self._are_processors_alike is None:  # all workers reach this collective, because `difference` is equal on all
            own = {"processor": _processor_of(next(iter(named.values())).device)}
            self._are_processors_alike = all(other == own for other in self._world.exchange_metadata(own))
        if self._are_processors_alike:  # they round alike, so rounding explains nothing
            return difference.farthest
        amplified = _amplified_by(optimizer)
        unexplained = [name for name in far if id(named[name]) not in amplified]
        return max(unexplained, key=difference.of_each.__getitem__, default="")

    def _warn(self, message: str, **values: Any) -> None:
        """Logs each kind of message once."""
        if message not in self._warned_of and logs_for_host(self._world):
            logger.warning(message.format(**values))
        self._warned_of.add(message)

    def _make_equal(self, tensors: list[Tensor]) -> bool:
        """Returns whether any of the tensors differed."""
        named = {f"replicated tensor {number}": tensor for number, tensor in enumerate(tensors)}
        return bool(make_equal(named, self._world, what="replicas"))


def samples_of(named: Mapping[str, Tensor]) -> list[Tensor]:
    """Returns some entries of each whole parameter, in the host's memory."""
    samples = []
    for parameter in named.values():
        entries = as_reals(parameter.detach()).reshape(-1)
        stride = (len(entries) // SAMPLE_SIZE) | 1  # odd, so that the sample is not just one column of a matrix
        samples.append(entries[::stride])
    dtype = torch.float64 if any(sample.dtype == torch.float64 for sample in samples) else torch.float32
    on_the_host = torch.cat(samples).to("cpu", dtype)  # one read from the GPU for all parameters
    return list(on_the_host.split([len(sample) for sample in samples]))


def _compare(names: Sequence[str], samples: Sequence[Tensor], world: World) -> Difference:
    """Gathers and compares all workers' samples. ``fsum`` rounds correctly, so every processor gets the same result."""
    everybodys = world.gather(torch.cat(list(samples))[None])[0]
    of_each = {}
    squared_distances = []  # for each parameter, those of the other workers from worker 0
    squared_lengths = []
    for name, rows in zip(names, everybodys.split([len(sample) for sample in samples], dim=1), strict=True):
        first, *others = rows.tolist()
        squared_distances.append([_squared_distance(first, other) for other in others])
        squared_lengths.append(math.fsum(a * a for a in first))
        floor = max(1, len(first)) * LEAST_SIZE**2
        of_each[name] = math.sqrt(max(squared_distances[-1]) / max(squared_lengths[-1], floor))
    farthest = max(math.fsum(of_a_worker) for of_a_worker in zip(*squared_distances, strict=True))
    squared_length = math.fsum(squared_lengths)
    of_all = math.sqrt(farthest / squared_length) if squared_length else math.inf
    return Difference(of_all, of_each)


def _squared_distance(one: Sequence[float], other: Sequence[float]) -> float:
    return math.fsum((a - b) * (a - b) for a, b in zip(one, other, strict=True))


def _members_of(optimizer: Optimizer | None) -> list[Any]:
    """Returns the optimizers that this one combines, or else the optimizer itself."""
    return [] if optimizer is None else getattr(optimizer, "members", [optimizer])


def _amplified_by(optimizer: Optimizer | None) -> set[int]:
    """Returns the ids of the parameters whose steps may amplify rounding: the matrices of all but elementwise optimizers."""
    elementwise = tuple(getattr(torch.optim, name) for name in ELEMENTWISE)
    members = [member for member in _members_of(optimizer) if type(member) not in elementwise]
    groups = [group for member in members for group in member.param_groups if group.get("algorithm") != "adamw"]
    return {id(parameter) for group in groups for parameter in group["params"] if parameter.ndim > 1}


def _processor_of(device: torch.device) -> str:
    """Describes what decides how a worker rounds."""
    if device.type == "cuda":
        return f"{torch.cuda.get_device_name(device)} {torch.version.cuda} {torch.get_float32_matmul_precision()}"
    instructions = f"{torch.backends.cpu.get_cpu_capability()} {os.environ.get('MKL_CBWR')}"
    return f"{device.type} {_name_of_the_cpu()} {instructions} {torch.get_num_threads()}"


def _name_of_the_cpu() -> str:
    """Returns the processor's model, or the host's name where Linux does not tell that."""
    with suppress(OSError, StopIteration), open("/proc/cpuinfo") as lines:
        return next(line for line in lines if line.startswith(("model name", "CPU part")))
    return platform.node()


def _with_owners(optimizer: Optimizer | None) -> list[Any]:
    """Returns the optimizer, or those of its members, in which only some workers (the owners) update each matrix."""
    return [member for member in _members_of(optimizer) if hasattr(member, "make_owners_equal") and member.owners]


def replicated_state(optimizer: Optimizer, parameters: Iterable[Tensor]) -> list[Tensor]:
    """The optimizer's tensors for these parameters, without those of matrices that only some workers update."""
    owned = {parameter for member in _with_owners(optimizer) for parameter in member.owners}
    states = [optimizer.state[parameter] for parameter in parameters if parameter in optimizer.state and parameter not in owned]
    return tensors_in([[state[key] for key in sorted(state, key=str)] for state in states])
