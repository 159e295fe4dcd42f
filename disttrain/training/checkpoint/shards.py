"""The checkpoint of a sharded worker. Each of its processes writes a part, and any number of processes can resume from them.

A part has the process's shards of the parameters and of the optimizer's state. It also has the strategy's state for the
parameters or shards that it owns. The rest of the strategy's state is small, and equal in all processes. In this file, a
``Snapshot`` is the content of a checkpoint.

A reader memory-maps all parts, and touches only what it needs. torch's own distributed checkpoints would do that too, but their
metadata are pickled.
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.feedback.states import without_errors
from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.dtensors import as_shard, is_sharded, shard_of
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import before_loading, left_out, sha256_of_base, verify_base_hash
from disttrain.core.log import logger
from disttrain.core.tensors import in_dtypes_of
from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.recording.weights import BASE
from disttrain.strategies.restoring import restore_states
from disttrain.training.checkpoint.state import (
    OTHER_MODEL,
    OTHER_STRATEGY,
    KeptObjects,
    OptimizerState,
    ToAdopt,
    TrainingState,
    copy_into,
    generator_state,
    parameters_and_buffers,
    restore_generators,
)
from disttrain.training.checkpoint.store import CheckpointStore, KeepsWaiting, Manifest, Snapshot, part_file, write
from disttrain.worlds.shard_group import ShardGroup, Value

Part = dict[str, Any]
NOT_BY_ROWS = (
    "this run cannot resume from a checkpoint, because {name} is not sharded along its first axis: "
    "call fully_shard without shard_placement_fn from a run's start"
)


def failing_together(shard_group: ShardGroup, act: Callable[[], Value]) -> Value:
    """Calls ``act`` in all processes of a worker. If it raises a UserError in any, all raise that, and so stay in step."""
    results, complaint = [], ""
    try:
        results.append(act())
    except UserError as error:
        complaint = f"in process {shard_group.rank}, {error}"
    complaints = shard_group.collect(complaint)
    if first := shard_group.from_leader(lambda: next(filter(None, complaints), "")):
        raise UserError(first)
    return results[0]


class CheckpointParts:
    """Writes and reads one process's part of a checkpoint. All processes of the ``shard_group`` must make the same calls.

    The training loop's thread calls both methods. The background thread of a save begins after the parts are written.
    """

    def __init__(self, attached: Attachment, kept: KeptObjects, shard_group: ShardGroup) -> None:
        self._kept = kept
        self._attached, self._module, self._shard_group = attached, attached.module, shard_group
        assert isinstance(attached.weights, ShardedWeights)
        self.weights = attached.weights
        self._optimizer = OptimizerState(attached)
        self._obstacle = self._why_no_resuming()
        if self._obstacle:
            logger.warning(self._obstacle)

    def _why_no_resuming(self) -> str:
        """Returns why :meth:`read`, which joins and cuts shards by rows, cannot serve the module; empty if it can."""
        if self._shard_group.size == 1:
            return ""
        base = left_out(self._module)
        for name, parameter in self._module.named_parameters():
            placements = getattr(parameter, "placements", ())
            if name not in base and any(each.is_shard() and each.dim != 0 for each in placements):
                return NOT_BY_ROWS.format(name=name)
        return ""

    def write(self, paths: Sequence[Path]) -> None:
        """Writes this process's part. If any process fails, the leader raises the first OSError, and all a UserError."""
        part, path, failure = failing_together(self._shard_group, self._capture), paths[self._shard_group.rank], []
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write(path, part)
        except OSError as error:
            failure = [error.errno, error.strerror, error.filename]
        for each in filter(None, self._shard_group.collect(failure)):
            raise OSError(*each)

    def _capture(self) -> Part:
        self.weights.reshard()
        model, buffers = parameters_and_buffers(self._module)
        # `base` names the frozen, pretrained parameters, of which only a hash is stored.
        base, state_dict = left_out(self._module), self._attached.local_optimizer.state_dict()
        return {
            "model": {name: shard for name, shard in model.items() if name not in base},
            BASE: sha256_of_base(self._module, base),
            "optimizer": self._optimizer.capture(state_dict),
            "sharded": {
                number: [key for key in state if is_sharded(state[key])] for number, state in state_dict["state"].items()
            },
            "strategy": self.weights.parameter_states(),
            "process": self._attached.route.process_state(),
            "buffers": buffers,
            "kept": {} if self._shard_group.is_leader else self._kept.capture(),  # the leader's are in the worker's own file
            "generators": generator_state(self._attached.strategy.x.device),
        }

    @torch.no_grad()
    def read(self, parts: Sequence[Part], is_of_this_worker: bool, adopts: bool = False) -> None:
        if self._obstacle:
            raise UserError(self._obstacle)
        rank = self._shard_group.rank
        self.weights.reshard()
        self._read_model(parts)
        self._read_optimizer(parts)
        self._read_strategy(parts, adopts)
        self._attached.route.restore_process_state(parts[rank % len(parts)].get("process", {}))
        _, buffers = parameters_and_buffers(self._module)
        copy_into(buffers, in_dtypes_of(buffers, parts[rank % len(parts)]["buffers"]), "buffer")
        if is_of_this_worker and rank < len(parts):
            restore_generators(parts[rank]["generators"], self._attached.strategy.x.device)

    def _read_strategy(self, parts: Sequence[Part], adopts: bool) -> None:
        saved: dict[str, list[Tensor]] = {}
        for name, piece in (item for part in parts for item in part["strategy"].items()):
            # The errors of two phases are divided among the workers, and begin anew if their number changes.
            if not (adopts and name.startswith(SERVER_ERROR)):
                saved.setdefault(name, []).append(piece)
        strategy = self._attached.strategy
        own = self.weights.own_parameter_states(saved)
        if adopts and not strategy.replicated:
            restore_states(strategy, own, lambda: self.weights.parameter_states(with_local=False), only_what_fits=True)
            return
        live = {
            name: each
            for name, each in self.weights.parameter_states().items()
            if name in own or not name.startswith(SERVER_ERROR)
        }
        restore_states(strategy, own, lambda: live, OTHER_STRATEGY)
        self.weights.restore_parameter_states(live, saved)

    def _read_model(self, parts: Sequence[Part]) -> None:
        live, stored = dict(self._module.named_parameters()), parts[0]["model"].keys()
        # Apart from the parameters that the hash stands for, the module and the checkpoint must have the same names.
        if different := (live.keys() - verify_base_hash(self._module, stored, parts[0][BASE])) ^ stored:
            raise UserError(f"the checkpoint is {OTHER_MODEL}: only one of the two has the parameter {min(different)}")
        for name in stored:
            is_whole_in_each = parts[0]["model"][name].shape == live[name].shape  # as a frozen parameter may be
            shards = [part["model"][name] for part in (parts[:1] if is_whole_in_each else parts)]
            saved = self._resharded(shards, live[name], name)
            before_loading(self._module, {name: saved})
            shard_of(live[name]).copy_(shard_of(saved))

    def _read_optimizer(self, parts: Sequence[Part]) -> None:
        local_optimizer, saved = self._attached.local_optimizer, parts[0]["optimizer"]
        self._optimizer.refuse_other(saved["kind"], saved["names"])
        parameters, present = (
            [p for group in local_optimizer.param_groups for p in group["params"]],
            local_optimizer.state_dict()["state"],
        )
        states: dict[int, dict[str, Any]] = {}
        for number, state in saved["state_dict"]["state"].items():
            states[number], live_state = {}, present.pop(number, {})
            for key, value in state.items():
                if isinstance(value, Tensor):
                    stored = parts if key in parts[0]["sharded"][number] else parts[:1]
                    like = live_state.get(key, parameters[number] if key in parts[0]["sharded"][number] else value)
                    value = self._resharded([part["optimizer"]["state_dict"]["state"][number][key] for part in stored], like, key)
                states[number][key] = value
        # `is_placed`: the sharded states are DTensors already.
        self._optimizer.restore(saved | {"state_dict": saved["state_dict"] | {"state": states}}, is_placed=True)

    def _resharded(self, shards: Sequence[Tensor], like: Tensor, name: str) -> Tensor:
        """Returns a copy of the saved tensor whose rows are in ``shards``, divided among the processes as ``like`` is."""
        if not like.dim():
            return shards[0].clone()
        if (shape := [sum(map(len, shards)), *shards[0].shape[1:]]) != list(like.shape):
            raise UserError(f"the checkpoint is {OTHER_MODEL}: {name} is {list(like.shape)} here, and {shape} in it")
        own = shard_of(like)
        first = self._shard_group.rank * -(-len(like) // self._shard_group.size) if is_sharded(like) else 0
        rows = []
        for shard in shards:
            rows.append(shard[max(first, 0) : max(first + len(own), 0)])
            first -= len(shard)
        joined = torch.cat(rows).to(own.device)
        return as_shard(joined, like) if is_sharded(like) else joined


class ShardedState(TrainingState):
    """The state of a sharded worker, in one of its processes. Its snapshots hold the small state, and name the part files."""

    def __init__(self, attached: Attachment, kept: KeptObjects, shard_group: ShardGroup) -> None:
        super().__init__(attached, attached.world.rank, kept)
        self._shard_group, self._parts = shard_group, CheckpointParts(attached, kept, shard_group)
        self._names = [part_file(self._worker, f"{process:05d}") for process in range(shard_group.size)]

    def check_the_optimizer(self) -> None:
        failing_together(self._shard_group, super().check_the_optimizer)

    def capture(self, shared: dict[str, Any], own: dict[str, Any]) -> Snapshot:
        self._attached.flush()  # brings the exchanges in flight into the strategy's state
        own = own | {
            "worker": self._worker,
            "parts": self._names,
            "counts": asdict(self._attached.counts),
            "kept": failing_together(self._shard_group, self._kept.capture),  # the objects given to `run.keep()`
            "driver": self._attached.own_state(),
            "strategy": self._parts.weights.small_state(),
        }
        return Snapshot(shared, own, lambda folder: self._parts.write([folder / name for name in self._names]))

    def load(self, manifest: Manifest, snapshot: Snapshot, to_adopt: ToAdopt | None) -> str:
        own, strategy, adopts = snapshot.own, self._strategy, to_adopt is not None
        is_own = own["worker"] == self._worker
        self._attached.flush()
        # The small state comes first, for it says which pieces there are.
        small = partial(self._parts.weights.small_state, with_local=strategy.replicated or not adopts)
        restore_states(strategy, own["strategy"], small, OTHER_STRATEGY, only_what_fits=adopts)
        parts = own.get("migrated_parts") or [manifest.content(name, lazily=True) for name in own["parts"]]
        self._parts.read(parts, is_own, adopts)
        reset = ""
        if adopts:  # the state that has been read stands in for all workers'
            reset = self._attached.adopt([strategy.local if is_own else without_errors(strategy.local, keeps_own=False)])
        kept = own["kept"] | parts[self._shard_group.rank % len(parts)].get("kept", {})
        self._kept.restore(kept, self._attached.optimizer)
        self._attached.counts.restore(own["counts"])
        self._attached.restore_own(own["driver"])
        return reset


class FollowersStore(CheckpointStore):
    """The store of a follower process. It writes only this process's part, and the worker's leader writes all other files."""

    @property
    def leads(self) -> bool:
        return False

    def decline(self, step: int, common_name: str | None = None) -> None:
        """Leaves that to the worker's leader."""

    def begin(
        self, step: int, snapshot: Snapshot, keeps_waiting: KeepsWaiting, common_name: str | None = None
    ) -> Callable[[], None]:
        assert snapshot.write_parts is not None
        snapshot.write_parts(self._partial(step, common_name))
        return lambda: None
