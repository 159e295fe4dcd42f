"""Finds the layout of a module's vectors in a federated run, and writes these vectors as a file of weights."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Self, get_args

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from disttrain.core.complex_pairs import as_reals, shape_as_reals
from disttrain.core.consensus import is_averaged
from disttrain.core.dtensors import gathered
from disttrain.core.errors import UserError, did_you_mean, users_mistakes
from disttrain.core.frozen_base import left_out, sha256_of_base
from disttrain.core.hashes import sha256_of
from disttrain.core.log import logger
from disttrain.federated import FederatedConfig
from disttrain.federated.model_layout import STATISTICS, IntegerName, ModelLayout, TensorEntry, model_in
from disttrain.federated.vector_optimizer import roles_in
from disttrain.federated.work import Vectors
from disttrain.hub.protocol.messages import printable
from disttrain.recording.weights import read_weights, stored_weights, write_weights
from disttrain.training.federated.clients.checksums import is_plain

LARGEST_STATISTIC = 1e18
"""Beyond this, a weighted sum in float32 could overflow."""


def _buffers_of_norms(module: nn.Module, *attributes: str) -> list[str]:
    norms = (each for each in module.modules() if isinstance(each, _NormBase) and each.track_running_stats)
    theirs = {id(getattr(norm, attribute)) for norm in norms for attribute in attributes}
    return [name for name, buffer in module.named_buffers() if id(buffer) in theirs]


def running_statistics(module: nn.Module) -> list[str]:
    """Returns the names of the buffers in which BatchNorm and its kin keep means and variances."""
    return _buffers_of_norms(module, "running_mean", "running_var")


def norm_counters(module: nn.Module) -> list[str]:
    """Returns the names of the buffers in which BatchNorm and its kin count batches."""
    return _buffers_of_norms(module, "num_batches_tracked")


def norm_buffers(module: nn.Module) -> list[str]:
    return [*running_statistics(module), *norm_counters(module)]


def untrained_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Returns the buffers, and then the frozen parameters."""
    return dict(module.named_buffers()) | {name: each for name, each in module.named_parameters() if not each.requires_grad}


def unsaved_buffers(module: nn.Module) -> set[str]:
    """Returns the names of the buffers with ``persistent=False``."""
    by_part = {prefix: getattr(part, "_non_persistent_buffers_set", ()) for prefix, part in module.named_modules()}
    return {f"{prefix}.{name}".removeprefix(".") for prefix, names in by_part.items() for name in names}


def listed(names: Sequence[str]) -> str:
    """Returns the first few names, for a message. They may have come from another site."""
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return printable(", ".join(names[:3])) + more


def is_among(name: str, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def layout_of(
    module: nn.Module, section: FederatedConfig, moving: Collection[str] = (), kept: Collection[str] = ()
) -> ModelLayout:
    """Returns the layout of the trained parameters, the running statistics, and the tensors that ``section.moving`` names.

    ``moving`` and ``kept`` are further untrained tensors that training changes. Those in ``kept`` stay at the site.
    """
    roles = roles_in(module)
    trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
    untrained = untrained_tensors(module)
    statistics = running_statistics(module)
    unsaved = unsaved_buffers(module)
    _check_patterns("personal", section.personal, [*trained, *untrained], "parameter or buffer")
    _check_patterns("moving", section.moving or (), list(untrained), "frozen parameter or buffer")
    merged = {*moving, *(name for name in untrained if is_among(name, section.moving or ()))} - {*statistics}
    changing = {name: each for name, each in untrained.items() if name in merged or name in statistics or name in kept}
    integers = {name: _integer_name(name, each) for name, each in changing.items()}
    kept = {name for name in kept if name not in merged and name not in statistics}
    kept |= {name for name in (*trained, *changing) if is_among(name, section.personal)}
    kept |= {name for name in changing if name in merged and (name in unsaved or not _can_be_averaged(changing[name]))}
    if section.buffers == "local":
        kept |= {name for name, _ in module.named_buffers() if name in changing}
    if trained.keys() <= kept:
        raise UserError("federated.personal has all trained parameters, so the sites would share nothing: name fewer")

    def entry(name: str, tensor: Tensor) -> TensorEntry:
        kind: dict[str, Any] = {"integer": integers.get(name), "is_complex": tensor.is_complex()}
        return TensorEntry(name=name, shape=shape_as_reals(tensor), role=roles.get(name), is_saved=name not in unsaved, **kind)

    def entries(tensors: Mapping[str, Tensor], are_kept: bool) -> tuple[TensorEntry, ...]:
        chosen = (entry(name, each) for name, each in tensors.items() if (name in kept) == are_kept)
        return tuple(sorted(chosen, key=lambda each: each.integer is not None))

    return ModelLayout(
        shared=entries(trained, False),
        statistics=entries(changing, False),
        personal=entries(trained, True) + entries(changing, True),
        dtype_name="float64" if any(each.dtype.to_real() == torch.float64 for each in trained.values()) else "float32",
    )


def _check_patterns(key: str, patterns: Collection[str], names: Sequence[str], kind: str) -> None:
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            example = f'names are as in "{names[-1]}", and * stands for any text' if names else "the model has none: remove it"
            raise UserError(f"federated.{key}: no {kind} is called {pattern!r}; {did_you_mean(pattern, names) or example}")


def _integer_name(name: str, tensor: Tensor) -> Any:
    """Returns the dtype's name for an integer tensor, and None for floats. Raises a UserError if no vector can hold it."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    if not is_plain(tensor) or not (is_averaged(tensor) or dtype in get_args(IntegerName)):
        raise UserError(f"{name} changes in training, but a federated run can carry only dense tensors of floats, integers "
                        "or booleans: store it as one of these, or keep it constant")  # fmt: skip
    return None if is_averaged(tensor) else dtype


def _can_be_averaged(tensor: Tensor) -> bool:
    """Returns False for a tensor that has a placeholder, such as the infinite first minimum of a quantizer's observer."""
    return not is_averaged(tensor) or bool(as_reals(gathered(tensor.detach())).float().abs().le(LARGEST_STATISTIC).all())


def notes_on(layout: ModelLayout) -> dict[str, str]:
    """Returns lines for the start of a run, by label, on what the model has besides its shared parameters."""
    floats = [each.name for each in layout.statistics if each.integer is None]
    layers = sum(name.endswith("running_var") for name in floats)
    others = [name for name in floats if not layers or not name.endswith(("running_mean", "running_var"))]
    integers = [each.name for each in layout.integers if not each.name.endswith("num_batches_tracked")]
    personal = [each.name for each in layout.personal]
    has_buffers = any(each.role is None and each.is_saved for each in layout.personal)
    hint = "; buffers that all must share, such as a codebook, belong in federated.moving" if has_buffers else ""
    return {
        "buffers": f"the running statistics of {layers} layer{'s' * (layers != 1)} are averaged by rows" if layers else "",
        "averaged": f"sites also send {listed(others)}, which training changes without a gradient" if others else "",
        "integers": f"sites also send {listed(integers)}, and all get the values of one that has changed them"
        if integers
        else "",
        "personal": f"each site keeps its own {listed(personal)}{hint}" if personal else "",
    }


def vectors_of(module: nn.Module, layout: ModelLayout) -> dict[str, Tensor]:
    """Returns copies of a module's vectors. All processes of a sharded module must call it."""
    live = dict(module.named_parameters()) | dict(module.named_buffers())
    names = (each.name for entries in layout.entries.values() for each in entries)
    return layout.vectors({name: gathered(live[name].detach()).cpu() for name in names})


def initial_model(path: str, layout: ModelLayout, first: Vectors) -> dict[str, Tensor]:
    """Reads the common model of ``training.initial_weights``, without a module.

    Untrained tensors that the file lacks keep their values in ``first``.
    """
    with users_mistakes(f"training.initial_weights={path}: "):
        found = read_weights(Path(path))
        own = layout.tensors({name: each for name, each in first.items() if name == STATISTICS})
        model = layout.common.vectors(own | found)
    if lacking := [name for name in own if name not in found]:
        logger.warning(f"training.initial_weights={path} lacks {listed(lacking)}, so the run begins with the model's own")
    return model


@dataclass(frozen=True)
class WeightsFile:
    """The content of a run's file of weights: the model's vectors by their names, and the ``others`` that no round changes.

    A config's file must load as a whole. A user's own module has its other tensors from the user's code, so its file lacks them.
    """

    layout: ModelLayout
    others: Mapping[str, Tensor] = field(default_factory=dict)
    base_hash: str = ""

    @classmethod
    def of_a_config(cls, module: nn.Module, layout: ModelLayout) -> Self:
        """All processes of a sharded module must call it."""
        common = {each.name for each in (*layout.shared, *layout.statistics)}
        stored = stored_weights(module).items()
        others = {name: gathered(each).to("cpu", copy=True) for name, each in stored if name not in common}
        return cls(layout, others, sha256_of_base(module, left_out(module)))

    def write(self, vectors: Vectors, path: Path) -> None:
        write_weights({**self.others, **self.layout.tensors(vectors)}, path, self.base_hash)

    def digest(self, vectors: Vectors) -> str:
        """Returns the hash of what all sites have trained together."""
        return sha256_of(self.layout.tensors(model_in(vectors)))
