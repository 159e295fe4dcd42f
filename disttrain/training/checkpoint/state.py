"""Collects and restores the state of model, optimizer, strategy and random generators. `worker/checkpoints.py` adds the rest.

Under a replicated strategy, the live parameters and the optimizer's state are equal on all workers and saved once. If optimizer
state is divided among the workers, each saves its part (`dealt_out.py`). Under other strategies, each worker or group saves its
own. Buffers and random generators always belong to one worker. A worker that the saved run did not have starts with another
worker's buffers and fresh generators of its own. A frozen base model is left out, and only its hash is saved.
"""

import copy
import json
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from disttrain.core.dtensors import as_shard, is_sharded, shard_of
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import before_loading, left_out, sha256_of_base, verify_base_hash
from disttrain.core.tensors import first_difference, in_dtypes_of, unmapped
from disttrain.driver.attachment import Attachment
from disttrain.elastic_runs.driver.schedulers import SchedulerCatchUp
from disttrain.optim import MatrixOptimizer, several
from disttrain.recording.weights import BASE
from disttrain.strategies.restoring import restore_states
from disttrain.strategies.roles import idle_zeros
from disttrain.strategies.rounds import equal_workers
from disttrain.training.checkpoint.dealt_out import Key, Part, completed
from disttrain.training.checkpoint.store import Manifest, Snapshot, members_of


def generator_state(device: torch.device) -> dict[str, Any]:
    _, keys, *numpy_rest = np.random.get_state(legacy=True)
    version, internal, next_gauss = random.getstate()
    return {
        "cpu": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state(device) if device.type == "cuda" else None,
        "numpy": (torch.from_numpy(np.asarray(keys, dtype=np.int64)), *map(float, numpy_rest)),
        "python": (version, torch.tensor(internal, device="cpu"), next_gauss),  # numbers would be pickled one by one
    }


def restore_generators(state: dict[str, Any], device: torch.device) -> None:
    torch.set_rng_state(state["cpu"])
    if device.type == "cuda" and state["cuda"] is not None:
        torch.cuda.set_rng_state(state["cuda"], device)
    keys, position, has_gauss, gauss = state["numpy"]
    np.random.set_state(("MT19937", keys.numpy().astype(np.uint32), int(position), int(has_gauss), gauss))
    version, internal, next_gauss = state["python"]
    random.setstate((version, tuple(internal.tolist()), next_gauss))


Tensors = dict[str, Tensor]
ToAdopt = Callable[[], Sequence[Tensors]]
"""Returns the saved states for ``Strategy.adopt``."""
OTHER_MODEL = "of another model"
OTHER_STRATEGY = (
    "the checkpoint is of a strategy with other settings, or of an older version of it: strategy state {name} is {here} here, "
    "and {there} in it"
)


class KeptObjects:
    """Further objects with a ``state_dict`` that checkpoints hold, as by ``run.keep()``. They may be added after a restore."""

    def __init__(self) -> None:
        self._objects, self._saved, self._groups = dict[str, Any](), dict[str, Any](), list[tuple[Any, Any]]()
        self.schedulers = SchedulerCatchUp(self._objects.values())

    def add(self, objects: dict[str, Any]) -> None:
        self._objects |= objects
        self.capture()  # refuses what cannot be saved
        self._load_saved()

    def capture(self) -> dict[str, Any]:
        try:
            return {name: plain(each.state_dict(), name) for name, each in self._objects.items()}
        except (TypeError, AttributeError) as error:  # AttributeError: there is no state_dict
            raise UserError(f"run.keep({', '.join(self._objects)}): a checkpoint cannot hold this: {error}") from None

    def capture_schedules(self) -> dict[str, Any]:
        """Returns the states of the schedulers that depend on the step alone, and so reveal nothing about this worker's data."""
        names = [name for name, each in self._objects.items() if isinstance(each, LRScheduler)]
        timed = [name for name in names if not isinstance(self._objects[name], ReduceLROnPlateau)]
        return {name: plain(self._objects[name].state_dict(), name) for name in timed}

    def restore(self, saved: dict[str, Any], optimizer: Optimizer) -> None:
        """Loads the saved states into their objects, now or when those are added. ``optimizer`` must be restored already."""
        self._saved = copy.deepcopy(saved)  # a tensor that stays would keep its whole file mapped
        self.schedulers.forget()
        self._groups = [(group, copy.deepcopy({**group, "params": None})) for group in optimizer.param_groups]
        self._load_saved()

    def _load_saved(self) -> None:
        for name in self._objects.keys() & self._saved.keys():
            self._objects[name].load_state_dict(self._saved.pop(name))
            for group, settings in self._groups:  # a scheduler that was built after the restore has changed the learning rate
                group.update(settings | {"params": group["params"]})


class TrainingState:
    """Captures and restores the state of a worker of one process. `shards.py` has the subclass for a sharded worker."""

    def __init__(self, attached: Attachment, worker: int, kept: KeptObjects | None = None) -> None:
        self._kept = kept or KeptObjects()
        self._attached, self._module, self._strategy, self._worker = attached, attached.module, attached.strategy, worker
        self.optimizer_state = OptimizerState(attached)
        if extra := [name for name, value in self._module.state_dict(keep_vars=True).items() if not isinstance(value, Tensor)]:
            raise UserError(f"the module keeps something other than tensors in {extra[0]}, which a checkpoint cannot hold")

    def check_the_optimizer(self) -> None:
        """Raises a UserError if no checkpoint could hold the optimizer's state."""
        self.optimizer_state.capture()

    def capture(self, shared: dict[str, Any], own: dict[str, Any]) -> Snapshot:
        """Returns the present state, with the further entries ``shared`` and ``own``. Its tensors are live, not copies."""
        self._attached.flush()
        model, buffers = parameters_and_buffers(self._module)
        base = left_out(self._module)
        replica: dict[str, Any] = {
            "model": {name: parameter for name, parameter in model.items() if name not in base},
            "optimizer": self.optimizer_state.capture(),
            "counts": asdict(self._attached.counts),
        }
        if base:
            replica[BASE] = sha256_of_base(self._module, base)
        shared = shared | {"strategy": self._strategy.shared}
        own = own | {
            "dealt_out": self.optimizer_state.split_off(replica["optimizer"]) if self._strategy.replicated else {},
            "worker": self._worker,
            "buffers": buffers,
            "kept": self._kept.capture(),
            "driver": self._attached.own_state(),
            "strategy": self._strategy.local | idle_zeros(self._strategy),
            "generators": generator_state(self._strategy.x.device),
        }
        if self._strategy.replicated:
            return Snapshot(shared | replica, own)
        equal_keys = ["model", BASE, *([] if self.optimizer_state.is_divided else ["optimizer"])]
        return Snapshot(shared, own | replica, None, equal_keys, equal_workers(self._strategy))

    def load(self, manifest: Manifest, snapshot: Snapshot, to_adopt: ToAdopt | None) -> str:
        """Like :meth:`restore`, for a checkpoint. It also reads the other workers' files, if their states are divided anew."""

        def at_hand() -> list[Part]:
            return [manifest.snapshot(rank).own["dealt_out"] for rank in members_of(snapshot.shared) if manifest.has(rank)]

        if self._strategy.replicated and any(snapshot.shared["optimizer"]["owners"]):
            needed = self.optimizer_state.needed_of_parts(snapshot.shared["optimizer"])
            part = completed(snapshot.own["dealt_out"], needed, at_hand, self._strategy.world)
            snapshot = Snapshot(snapshot.shared, snapshot.own | {"dealt_out": part})
        return self.restore(snapshot, None if to_adopt is None else to_adopt())

    def restore(self, snapshot: Snapshot, adopted: Sequence[Tensors] | None = None) -> str:
        """Restores a snapshot, bitwise identically, unless the workers or the strategy's settings have changed.

        The strategy then builds this worker's own state from the ``adopted`` ones. Returns what it has reset.
        """
        strategy, own, driver = self._strategy, snapshot.own, snapshot.own.get("driver", {})
        self._attached.prepare_restore(driver)
        strategy.settle()
        replica = snapshot.shared if strategy.replicated else own
        base = verify_base_hash(self._module, replica["model"], replica.get(BASE, ""))
        before_loading(self._module, replica["model"])
        model, buffers = parameters_and_buffers(self._module)
        copy_into({name: p for name, p in model.items() if name not in base}, replica["model"], "parameter")
        if adopted is None:
            saved = self._attached.in_todays_layout(snapshot.shared["strategy"] | own["strategy"], driver)
            restore_states(strategy, saved, refusal=OTHER_STRATEGY)
        else:
            restore_states(strategy, snapshot.shared["strategy"], lambda: strategy.shared, only_what_fits=True)
        self.optimizer_state.restore(replica["optimizer"], own["dealt_out"])
        self._kept.restore(own["kept"], self._attached.optimizer)
        self._attached.counts.restore(replica["counts"])
        copy_into(buffers, in_dtypes_of(buffers, own["buffers"]), "buffer")
        reset = "" if adopted is None else self._attached.adopt(adopted)
        if own["worker"] == self._worker:  # otherwise these are another worker's files
            restore_generators(own["generators"], strategy.x.device)
        self._attached.restore_own(driver)
        return reset


def parameters_and_buffers(module: nn.Module) -> tuple[Tensors, Tensors]:
    """All parameters (or this worker's shards), tied ones once, and the buffers that a ``state_dict`` would hold."""
    persistent = module.state_dict(keep_vars=True).keys()
    parameters = {name: shard_of(p) for name, p in module.named_parameters()}
    return parameters, {name: b for name, b in module.named_buffers() if name in persistent}


@torch.no_grad()
def copy_into(live: Tensors, saved: Tensors, what: str) -> None:
    """Restores the model's parameters or buffers, as ``what`` names them."""
    if found := first_difference(live, saved):
        raise UserError("the checkpoint is {}: {} {} is {} here, and {} in it".format(OTHER_MODEL, what, *found))
    for name, tensor in live.items():
        tensor.copy_(saved[name])


class OptimizerState:
    """Captures and restores an optimizer's state. The settings that its groups have at construction count as the config's."""

    def __init__(self, attached: Attachment) -> None:
        self._optimizer, self._local_optimizer, self._kind = (
            attached.optimizer,
            attached.local_optimizer,
            type(attached.local_optimizer).__name__,
        )
        self._module = attached.module
        self._first_settings = self._settings()
        self._names()  # refuses before training

    def _names(self) -> list[list[str]]:
        """The names of each group's parameters. A script may add groups, and parameters to the module."""
        names = {id(p): name for name, p in self._module.named_parameters()}
        if any(id(p) not in names for group in self._optimizer.param_groups for p in group["params"]):
            raise UserError(
                "the optimizer holds a parameter that is not the module's: a checkpoint could not name it; make it an attribute "
                "of the module"
            )
        return [[names[id(p)] for p in group["params"]] for group in self._optimizer.param_groups]

    @property
    def _configured(self) -> list[dict[str, Any]]:
        """The settings of each group at the start; none for a group that was added later."""
        return self._first_settings + [{} for _ in self._optimizer.param_groups[len(self._first_settings) :]]

    def capture(self, state_dict: dict[str, Any] | None = None) -> dict[str, Any]:
        """Returns the state, reusing a ``state_dict`` that the caller has. Raises a UserError if no checkpoint can hold it."""
        state_dict = self._plain(state_dict or self._local_optimizer.state_dict())
        settings = {"configured": self._configured, "settings": self._settings(), "owners": self.owners}
        return {"kind": self._kind, "names": self._names(), "state_dict": state_dict} | settings

    @property
    def owners(self) -> list[list[int]]:
        """For each parameter, the workers of this host that keep parts of its state; none if every worker has all of it."""
        owners = self._local_optimizer.owners if isinstance(self._local_optimizer, MatrixOptimizer) else {}
        return [owners.get(parameter, []) for parameter in self._parameters]

    @property
    def is_divided(self) -> bool:
        return self._local_optimizer is not self._optimizer or any(self.owners)

    def split_off(self, captured: dict[str, Any]) -> dict[int, Any]:
        """Removes from ``captured`` the state that is sharded over workers, and returns it by parameter index."""
        state = captured["state_dict"]["state"]
        return {number: state.pop(number) for number, owners in enumerate(self.owners) if owners}

    def needed_of_parts(self, saved: dict[str, Any]) -> dict[Key, str]:
        """Returns this worker's entries of the state that the ``saved`` run has split off, with the names of their parameters."""
        self.refuse_other(saved["kind"], saved["names"])
        names = [name for group in saved["names"] for name in group]
        states = [self._local_optimizer.state[parameter] for parameter in self._parameters]
        numbers = [number for number, owners in enumerate(saved["owners"]) if owners]
        return {(number, entry): names[number] for number in numbers for entry in states[number]}

    def restore(self, saved: dict[str, Any], split_off: Part | None = None, is_placed: bool = False) -> None:
        """Restores the state, every tensor in the dtype in which it was saved. Refuses the state of another optimizer.

        ``split_off`` has this worker's part of the state that :meth:`split_off` has removed.
        With ``is_placed``, the state of sharded parameters has DTensors already. Otherwise it has this worker's local shards.
        """
        self.refuse_other(saved["kind"], saved["names"])
        local_optimizer, parameters, state_dict = self._local_optimizer, self._parameters, saved["state_dict"]
        state = state_dict.get("state", {})
        state.update(split_off or {})
        if parameters and not is_placed:
            state.update(unmapped(state, parameters[0].device))
        present = {} if is_placed or not any(map(is_sharded, parameters)) else local_optimizer.state_dict()["state"]
        for number, parameter in enumerate(parameters):
            if is_sharded(parameter) and number in state and not is_placed:
                like = dict.fromkeys(state[number], parameter) | present.get(number, {})
                state[number] = {key: _shard(value, like[key]) for key, value in state[number].items()}
        try:
            local_optimizer.load_state_dict(state_dict | {"param_groups": local_optimizer.state_dict()["param_groups"]})
        except Exception as error:  # the optimizer may be any class
            raise UserError(f"the checkpoint does not fit the optimizer: {type(error).__name__}: {error}") from error
        holders = [each for each in several.members_of(local_optimizer) for group in each.param_groups for _ in group["params"]]
        for number, (parameter, holder) in enumerate(zip(parameters, holders, strict=True)):
            if number in state:
                holder.state[parameter] = _as_saved(holder.state[parameter], state[number])
        groups = zip(self._optimizer.param_groups, self._configured, saved["configured"], saved["settings"], strict=True)
        for number, (group, configured, before, last) in enumerate(groups):
            # A value that the optimizer itself advanced (a counter, say) continues. One that the config has changed since wins.
            unchanged = [key for key in last if _text(configured.get(key)) == _text(before.get(key))]
            unchanged += (
                [key for key in local_optimizer.chosen_keys(number) if key in last]
                if isinstance(local_optimizer, MatrixOptimizer)
                else []
            )
            group.update(copy.deepcopy(configured | {key: last[key] for key in unchanged}))

    def refuse_other(self, kind: str, names: list[list[str]]) -> None:
        if (kind, names) == (self._kind, self._names()):
            return
        there, here = ([len(group) for group in groups] for groups in (names, self._names()))
        order = ", which come in another order" if (kind, there) == (self._kind, here) else ""
        raise UserError(f"the checkpoint is of another optimizer: {kind} with groups of {there} parameters there, "
                        f"{self._kind} with {here} here{order}")  # fmt: skip

    @property
    def _parameters(self) -> list[Tensor]:
        return [parameter for group in self._local_optimizer.param_groups for parameter in group["params"]]

    def _settings(self) -> list[dict[str, Any]]:
        """Each group's settings. Values that a checkpoint cannot hold, such as functions, are left to the config."""
        settings: list[dict[str, Any]] = [{} for _ in self._optimizer.param_groups]
        for own, group in zip(settings, self._optimizer.param_groups, strict=True):
            for key in [key for key in group if key != "params"]:
                with suppress(TypeError):
                    own[key] = copy.deepcopy(plain(group[key], key))
        return settings

    def _plain(self, state_dict: dict[str, Any]) -> Any:
        try:
            return plain({key: value for key, value in state_dict.items() if key != "param_groups"})
        except TypeError as error:
            raise UserError(f"{self._kind} keeps {error}, which a checkpoint cannot hold: use another optimizer") from None


def plain(value: Any, place: str = "") -> Any:
    """A copy of nested containers, of the basic types that ``torch.load(weights_only=True)`` accepts; tensors are not copied.

    Raises a TypeError for any other type, naming it and its place.
    """
    if value is None:
        return None
    for basic in (bool, int, float, str):
        if isinstance(value, basic):
            return basic(value)  # a number of numpy's, say
    if is_sharded(value) or type(value) in (Tensor, nn.Parameter):
        return shard_of(value)
    if type(value) in (list, tuple):
        return type(value)(plain(each, f"{place}/{number}") for number, each in enumerate(value))
    if isinstance(value, dict) and not any(isinstance(key, Tensor) for key in value):
        return {plain(key, place): plain(each, f"{place}/{key}".lstrip("/")) for key, each in value.items()}
    raise TypeError(f"a {type(value).__name__} in {place}")


def _text(setting: Any) -> str:
    """Returns a text that is equal for equal settings, tensors included."""
    return json.dumps(setting, default=lambda tensor: [tensor.tolist(), str(tensor.dtype)])


def _shard(value: Any, like: Tensor) -> Any:
    """Wraps a saved local shard like the DTensor ``like``. A scalar, such as a step count, was never sharded."""
    return as_shard(value, like) if isinstance(value, Tensor) and value.dim() and is_sharded(like) else value


def _as_saved(held: Any, saved: Any) -> Any:
    """Undoes the cast of ``load_state_dict``, which gives tensors the parameter's dtype: returns ``held`` in the saved dtypes."""
    if isinstance(held, Tensor) and isinstance(saved, Tensor):
        return held if held.dtype == saved.dtype else saved.to(held.device)
    if isinstance(held, dict) and isinstance(saved, dict):
        return {key: _as_saved(each, saved.get(key)) for key, each in held.items()}
    if isinstance(held, list | tuple) and isinstance(saved, list | tuple) and len(held) == len(saved):
        return type(held)(map(_as_saved, held, saved))
    return saved if isinstance(saved, str) else held  # torch treats a string as a list
