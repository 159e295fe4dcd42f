"""The common part of all optimizers: a config that builds one, and the roles of parameters.

**Roles.** A weight matrix may be orthogonalised and should decay; an embedding's rows are looked up one by one; a norm's gain
needs neither. Shape alone does not tell them apart (an embedding of bytes, ``[256, 64]``, looks like an up-projection).
So the type of the layer that owns a parameter decides first, its shape second, names last.

    =========  ==================================================================================================
    embedding  owned by nn.Embedding or EmbeddingBag; or a tensor of two axes or more in a class named "…embed…", or
               itself named like ``pos_emb``
    head       the output projection (see ``find_head``); one that is tied to an embedding is an embedding
    norm       owned by a LayerNorm, RMSNorm, BatchNorm, GroupNorm, InstanceNorm, or a vector in a class named "…norm…"
    bias       every other vector or scalar: biases, layer scales, gates
    conv       owned by a convolution; three axes or more
    other      every other tensor of three axes or more, such as stacked experts
    matrix     every other tensor of two axes: ``[out, in]`` of Linear and similar layers
    =========  ==================================================================================================

When a parameter has several owners the upper row wins: a head tied to an embedding is an embedding, never a matrix; a
weight that two Linears share stays a matrix. Groups depend on the module alone, so they are the same on every rank.
"""

import itertools
from collections import namedtuple
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from inspect import Parameter, signature
from typing import Any, Literal, get_args

from pydantic import Field
from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.modules.conv import _ConvNd
from torch.optim import Optimizer

from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.errors import UserError, did_you_mean
from disttrain.core.modules import output_layer
from disttrain.optim.several import members_of
from disttrain.worlds.world import World

Role = Literal["embedding", "head", "norm", "bias", "conv", "other", "matrix"]
ROLES: tuple[Role, ...] = get_args(Role)

NO_DECAY_ROLES: frozenset[Role] = frozenset({"embedding", "norm", "bias"})
"""The roles without weight decay, as most language models are trained."""
SCHEDULER_KEYS = {"initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr"}
"""The keys that torch's schedulers keep in a group. A scheduler with a later ``last_epoch`` expects the caller to set them."""
EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)
NORMS = (nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, _NormBase)  # _NormBase: all batch and instance norms


def build_param_groups(module: nn.Module, roles: Mapping[str, Role] | None = None) -> list[dict[str, Any]]:
    """Sorts every trainable parameter of ``module`` into exactly one group per role, in the order of ``ROLES``.

    Embeddings, norms and biases have a ``"weight_decay"`` of 0; the other groups take the optimizer's.

    Args:
        module: any module that is not yet wrapped by DDP, which would prefix the names.
        roles: corrections: a parameter's name, or a pattern such as ``"experts.*.router.weight"``, and its role. The
            first pattern that matches wins.

    Example::

        from disttrain.optim import build_param_groups

        model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.LayerNorm(128))
        optimizer = torch.optim.AdamW(build_param_groups(model), weight_decay=0.1)  # the matrix alone decays
    """
    names: dict[nn.Parameter, list[str]] = {}
    role_of: dict[nn.Parameter, Role] = {}
    head = find_head(module)
    for path, owner in module.named_modules():
        for leaf, parameter in owner.named_parameters(recurse=False):
            if parameter.requires_grad:
                role = _role(owner, leaf, parameter, owner is head)
                names.setdefault(parameter, []).append(f"{path}.{leaf}".lstrip("."))
                role_of[parameter] = min(role_of.get(parameter, role), role, key=ROLES.index)
    if not role_of:
        raise UserError(f"{type(module).__name__} has no trainable parameter: nothing for an optimizer to do")
    _apply_overrides(role_of, names, roles or {})
    groups = []
    for role in ROLES:
        members = [(names[parameter][0], parameter) for parameter in role_of if role_of[parameter] == role]
        if not members:
            continue
        group: dict[str, Any] = {"params": members, "role": role}
        if role in NO_DECAY_ROLES:
            group["weight_decay"] = 0.0
        groups.append(group)
    return groups


GroupRow = namedtuple("GroupRow", ("group", "optimizer", "tensors", "parameters", "lr", "weight_decay"))
"""One parameter group; the fields are the columns of the table that a run prints at its start."""


def table(optimizer: Optimizer) -> list[GroupRow]:
    """Returns a row per parameter group, read from the optimizer itself, so that it shows the settings in effect."""
    return [
        GroupRow(
            group=group.get("role", "all"),
            optimizer="AdamW" if group.get("algorithm") == "adamw" else type(member).__name__,
            tensors=len(group["params"]),
            parameters=sum(parameter.numel() for parameter in group["params"]),
            lr=float(group["lr"]),
            weight_decay=float(group.get("weight_decay", 0.0)),
        )
        for member in members_of(optimizer)
        for group in member.param_groups
    ]


def find_head(module: nn.Module) -> nn.Module | None:
    """Finds the output projection of a language model; None if there is none.

    A transformers model names it (``get_output_embeddings``). Otherwise it is the Linear registered last, if it has one output
    per entry of some embedding's vocabulary. Only the last one counts: with 256 bytes and width 64 every MLP's up-projection has
    256 outputs. A wrong guess shows in the table of groups, and ``roles`` corrects it.
    """
    declared_head = output_layer(module)
    if declared_head is not None:
        return declared_head
    vocabularies = {layer.num_embeddings for layer in module.modules() if isinstance(layer, EMBEDDINGS)}
    linears = [layer for layer in module.modules() if isinstance(layer, nn.Linear)]
    return linears[-1] if linears and linears[-1].out_features in vocabularies else None


def whole_shape(parameter: nn.Parameter) -> tuple[int, ...]:
    """Under ZeRO-3, a parameter is empty between its uses."""
    return tuple(getattr(parameter, "ds_shape", parameter.shape))


def _role(owner: nn.Module, leaf: str, parameter: nn.Parameter, is_head: bool) -> Role:
    """Returns the role of ``owner.leaf``, by the rows of the table at the top, in order."""
    kind = type(owner).__name__.lower()
    axes = len(whole_shape(parameter))
    is_named_embedding = any(word.startswith("emb") for word in leaf.lower().split("_"))  # pos_emb, embeddings … but not ensemble
    if isinstance(owner, EMBEDDINGS) or (axes >= 2 and ("embed" in kind or is_named_embedding)):
        return "embedding"
    if is_head and axes == 2:
        return "head"
    if isinstance(owner, NORMS) or (axes < 2 and "norm" in kind):
        return "norm"
    if axes < 2:
        return "bias"
    if isinstance(owner, _ConvNd):
        return "conv"
    return "other" if axes > 2 else "matrix"


def _apply_overrides(found: dict[nn.Parameter, Role], names: Mapping[nn.Parameter, list[str]], roles: Mapping[str, Role]) -> None:
    """Gives each parameter the role of the first pattern that matches one of its names."""
    for pattern, role in reversed(list(roles.items())):  # so that earlier patterns overwrite later ones
        matching = [parameter for parameter in found if any(fnmatchcase(name, pattern) for name in names[parameter])]
        if not matching:
            hint = did_you_mean(pattern, itertools.chain(*names.values()))
            raise UserError(f"roles: no trainable parameter is called {pattern!r}; {hint}".rstrip("; "))
        found.update(dict.fromkeys(matching, role))


class OptimizerConfig(ComponentConfig):
    """Base of all optimizers' configs; a subclass gives ``lr`` its default and defines ``build``."""

    lr: float = Field(gt=0)
    """The peak learning rate. The schedule multiplies it."""
    roles: dict[str, Role] = Field(default_factory=dict)
    """Corrections to how parameters are grouped: a name or pattern, such as "router.*.weight", and its role."""

    def groups(self, module: nn.Module) -> list[dict[str, Any]]:
        return build_param_groups(module, self.roles)

    def build(self, module: nn.Module) -> Optimizer:
        """Makes an optimizer over every trainable parameter of ``module``; UserError if the settings do not fit it."""
        raise NotImplementedError

    def share(self, optimizer: Optimizer, world: World, replicated: bool) -> None:
        """Divides an optimizer's work among the workers, if it can. ``replicated`` says whether all make the same steps."""


optimizers = Registry(OptimizerConfig, "optimizer")


def refuse_closures(optimizer: Optimizer) -> None:
    """Raises ValueError for an optimizer whose ``step()`` needs a closure, such as LBFGS."""
    closure = signature(type(optimizer).step).parameters.get("closure")
    if closure is not None and closure.default is Parameter.empty:
        raise ValueError(f"{type(optimizer).__name__} calls the model several times per step, which no strategy can follow")


def fused_by_default(parameters: Iterable[nn.Parameter]) -> bool | None:
    """Returns True on a GPU, otherwise None, which leaves the choice to torch: a loop over tensors on a CPU.

    The fused CPU kernel rounds the last ``numel % 16`` entries of a tensor differently. So a worker's parameters would depend on
    whether they are stepped alone or stacked with other workers', as a simulation does. With loop and foreach they never do.
    """
    return True if all(each.is_cuda and each.is_floating_point() for each in parameters) else None
