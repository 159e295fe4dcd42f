"""Classes and functions that the first release exported for compression, optimizers and reports."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator
from torch import Tensor

from disttrain.compression import EF21, Compressor
from disttrain.compression.reducers import averaged
from disttrain.compression.sparse import VALUES, Sparsifier
from disttrain.core.parameters import ParameterSlice
from disttrain.legacy.old_optimizers import NO_DECAY as NO_DECAY, Decay as Decay
from disttrain.legacy.variants import variant
from disttrain.optim import WSDConfig
from disttrain.recording.report import reading
from disttrain.tools.planning.memory import estimate_from_trial
from disttrain.tools.planning.trial import Trial
from disttrain.worlds.messages import EMPTY_HEADER, Header
from disttrain.worlds.parts import Parts
from disttrain.worlds.world import World

INSTEAD = {
    "Compose": 'name the quantizer in the sparsifier, as in TopK(values="int8")',
    "EF21W": "write EF21(), which makes the same steps",
    "ef21_step_size": "copy the formula from disttrain/legacy/api_components.py",
    "Decay NO_DECAY ParameterGroup": "build_param_groups() returns torch's dicts, in which weight_decay can be set",
    "WSDCConfig": "write WSDConfig(constant_ratio=0.1, minimum_lr_ratio=0.1)",
    "Weighing EQUAL": "write Header(work=work), from disttrain.worlds.messages",
    "all_reduced": "call world.mean() with the parts in one tensor",
    "part_of": "write Parts.flat(unit.numel, num_workers).numel, from disttrain.worlds.parts",
    "memory_bytes": "read the memory that `disttrain plan` prints",
    "RunRecord": "write `from disttrain.recording.report.reading import RunRecord`, which has no path",
}


def part_of(param: ParameterSlice, num_workers: int) -> int:
    return Parts.flat(param.numel, num_workers).numel


def memory_bytes(trial: Trial) -> int:
    return estimate_from_trial(trial, trial.batch[0].device).total


def Compose(sparsifier: Sparsifier, quantizer: Compressor) -> Sparsifier:  # noqa: N802
    """Returns the sparsifier, sending the values that it keeps through the quantizer."""
    for name, coder in VALUES.items():
        if coder == quantizer:
            return sparsifier.model_copy(update={"values": name})
    return variant(type(sparsifier), (_with_quantizer,))(**dict(sparsifier), quantizer=quantizer)


def _with_quantizer(base: Any) -> Any:
    class Config(base):
        quantizer: Compressor

        @property
        def coder(self) -> Compressor:
            return self.quantizer

    return Config


class EF21W(EF21):
    """EF21, whose steps are those of EF21-W under every compressor with C(a·x) = a·C(x)."""

    def __init__(self, smoothness: Sequence[float] = ()) -> None:
        super().__init__()


def ef21_step_size(
    smoothness: float, each: Sequence[float], delta: float, mean: Literal["quadratic", "arithmetic"] = "arithmetic"
) -> float:
    """Returns the step size of EF21's theory for these smoothness constants, and a compressor that keeps the share ``delta``."""
    if smoothness <= 0 or not each or min(each) <= 0 or not 0 < delta <= 1:
        raise ValueError(f"need positive smoothness constants and 0 < delta <= 1, got {smoothness}, {list(each)}, {delta}")
    middle = sum(each) / len(each) if mean == "arithmetic" else sqrt(sum(one * one for one in each) / len(each))
    return 1 / (smoothness + middle * ((1 + sqrt(1 - delta)) / delta - 1))


@dataclass(frozen=True, eq=False)
class ParameterGroup:
    role: str
    names: tuple[str, ...]
    parameters: tuple[Any, ...]

    def decays(self, decay: Decay) -> bool:
        return self.role not in NO_DECAY[decay]

    def for_torch(self, **settings: Any) -> dict[str, Any]:
        return {"params": list(zip(self.names, self.parameters, strict=True)), "role": self.role, **settings}


class WSDCConfig(WSDConfig):
    name: Annotated[Literal["wsd"], BeforeValidator(lambda name: "wsd" if name == "wsdc" else name)] = "wsd"
    minimum_lr_ratio: float = 0.1
    constant_ratio: float = 0.1


class RunRecord(reading.RunRecord):
    def __init__(self, name: str, path: Path, records: Any, summary: Any = None, config: Any = None) -> None:
        super().__init__(name, records, summary or {}, config or {})
        object.__setattr__(self, "path", path)


def all_reduced(world: World, parts: Sequence[Tensor]) -> list[Tensor]:
    return averaged(world, parts, EMPTY_HEADER)[0]


EQUAL = EMPTY_HEADER


def Weighing(work: Tensor | None = None) -> Header:  # noqa: N802
    """Serves as the argument of an exchange's ``run``."""
    return Header(work=work)
