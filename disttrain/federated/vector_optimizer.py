"""Steps a flat vector by any of the config's optimizers, in a client's local steps or at the server."""

import glob
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.core.errors import UserError
from disttrain.federated.model_layout import TensorEntry, views_of
from disttrain.optim import OptimizerConfig, build_param_groups
from disttrain.optim.base import Role

NUMBER = "#"
"""Marks a saved entry that was a Python number."""


def roles_in(module: nn.Module) -> dict[str, Role]:
    """Returns the role of each trained parameter."""
    return {name: group["role"] for group in build_param_groups(module) for name, _ in group["params"]}


class VectorOptimizer:
    """An optimizer whose parameters are views of ``x [d]``, which begins as a copy of ``start``.

    With ``is_partial``, the entries are only a part of the model, so the config's patterns need not match any of them.
    """

    def __init__(self, config: OptimizerConfig, entries: Sequence[TensorEntry], start: Tensor, is_partial: bool = False) -> None:
        self.x, self._entries = start.clone(), entries
        self._parameters = {name: nn.Parameter(view) for name, view in views_of(entries, self.x).items()}
        module = _holding(self._parameters)
        if is_partial:
            patterns = {key: self._matching(getattr(config, key)) for key in ("roles", "split") if hasattr(config, key)}
            config = config.model_copy(update=patterns)
        by_shape = roles_in(module)
        corrections = {glob.escape(each.name): each.role for each in entries if each.role not in (None, by_shape[each.name])}
        roles = config.roles | {name: role for name, role in corrections.items() if name not in config.roles}
        self._optimizer = config.model_copy(update={"roles": roles}).build(module)
        self._rates = [group["lr"] for group in self._optimizer.param_groups]

    def _matching(self, patterns: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in patterns.items() if any(fnmatchcase(name, key) for name in self._parameters)}

    def step(self, gradient: Tensor, rate_factor: float) -> Tensor:
        """Makes a step at the config's rates times ``rate_factor``. Returns ``x``, which the next step changes again."""
        for group, rate in zip(self._optimizer.param_groups, self._rates, strict=True):
            group["lr"] = rate * rate_factor
        for name, view in views_of(self._entries, gradient).items():
            self._parameters[name].grad = view
        self._optimizer.step()
        self._optimizer.zero_grad()
        return self.x

    def state(self) -> dict[str, Tensor]:
        """Returns the optimizer's state as tensors, by parameter's number and name, such as ``0/exp_avg``."""
        saved = {}
        for number, entries in self._optimizer.state_dict()["state"].items():
            for name, value in entries.items():
                if isinstance(value, int | float):
                    dtype = torch.int64 if isinstance(value, int) else torch.float64
                    saved[f"{number}/{name}{NUMBER}"] = torch.tensor(value, dtype=dtype)
                elif isinstance(value, Tensor):
                    saved[f"{number}/{name}"] = value
                else:
                    raise UserError(f"federated.server_optimizer keeps {name}, which is neither a tensor nor a number, and so "
                                    "cannot be saved: use another optimizer")  # fmt: skip
        return saved

    def restore(self, saved: Mapping[str, Tensor]) -> None:
        state: dict[int, dict[str, Any]] = {}
        for key, value in saved.items():
            number, _, name = key.partition("/")
            state.setdefault(int(number), {})[name.removesuffix(NUMBER)] = value.item() if NUMBER in name else value.clone()
        self._optimizer.load_state_dict(self._optimizer.state_dict() | {"state": state})


def _holding(parameters: Mapping[str, nn.Parameter]) -> nn.Module:
    """Returns a module that has these parameters under these names, and computes nothing."""
    root = nn.Module()
    for name, parameter in parameters.items():
        *path, leaf = name.split(".")
        owner: Any = root
        for part in path:
            owner = owner._modules.setdefault(part, nn.Module())
        owner._parameters[leaf] = parameter
    return root
