"""The checkpoint of a worker whose model is sharded. Each of its processes writes a part, and any number can read them.

A part has the process's rows of the parameters and of the optimizer's state, and the strategy's state of the parameters that it
keeps. A reader maps all parts, and touches only what it needs. torch's own distributed checkpoints would do that too, but their
metadata are pickled.
"""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain.checkpoint.state import (
    OTHER_MODEL,
    OTHER_STRATEGY,
    KeptObjects,
    OptimizerState,
    TrainingState,
    copy_into,
    generator_state,
    parameters_and_buffers,
    restore_generators,
)
from disttrain.checkpoint.store import CheckpointStore, Snapshot, part_file, read, write
from disttrain.driver.sharded.base import Sharded
from disttrain.driver.sharded.crew import Crew
from disttrain.driver.sharded.engines import small_state
from disttrain.errors import UserError
from disttrain.frozen import before_loading, left_out, sha256_of_base, stands_for
from disttrain.parameters import as_shard, in_dtypes_of, is_sharded, shard_of
from disttrain.recording.weights import BASE

Part = dict[str, Any]


class Parts:
    """The tasks by which the processes of a worker write and read their parts."""

    def __init__(self, attached: Sharded, crew: Crew) -> None:
        self._attached, self._module, self._crew = attached, attached.module, crew
        self._optimizer = OptimizerState(attached)
        self.size = crew.size
        self.check = crew.task("check the optimizer", lambda: bool(self._optimizer.capture()))
        self.write, self.read = crew.task("write parts", self._write), crew.task("read parts", self._read)

    def _write(self, paths: Sequence[str]) -> list[list[Any]]:
        """Returns the arguments of each OSError, in the first process."""
        part, failure = self._capture(), []
        try:
            write(Path(paths[self._crew.rank]), part)
        except OSError as error:
            failure = [error.errno, error.strerror, error.filename]
        return [each for each in self._crew.collected(failure) if each]

    def _capture(self) -> Part:
        self._attached.reshard()
        model, buffers = parameters_and_buffers(self._module)
        base, state_dict = left_out(self._module), self._attached.keeper.state_dict()
        return {
            "model": {name: shard for name, shard in model.items() if name not in base},
            BASE: sha256_of_base(self._module, base),
            "optimizer": self._optimizer.capture(state_dict),
            "sharded": {
                number: [key for key in state if is_sharded(state[key])] for number, state in state_dict["state"].items()
            },
            "strategy": self._attached.pieces(),
            "buffers": buffers,
            "generators": generator_state(self._attached.strategy.x.device),
        }

    @torch.no_grad()
    def _read(self, paths: Sequence[str], is_of_this_worker: bool) -> None:
        parts, rank = [read(Path(path), lazily=True) for path in paths], self._crew.rank
        self._attached.reshard()
        self._read_model(parts)
        self._read_optimizer(parts)
        pieces, saved = self._attached.pieces(), {name: each for part in parts for name, each in part["strategy"].items()}
        copy_into(pieces, {name: saved[name] for name in pieces if name in saved}, "strategy state", OTHER_STRATEGY)
        _, buffers = parameters_and_buffers(self._module)
        copy_into(buffers, in_dtypes_of(buffers, parts[rank % len(parts)]["buffers"]), "buffer", OTHER_MODEL)
        if is_of_this_worker and rank < len(parts):
            restore_generators(parts[rank]["generators"], self._attached.strategy.x.device)

    def _read_model(self, parts: Sequence[Part]) -> None:
        live, stored = dict(self._module.named_parameters()), parts[0]["model"].keys()
        if different := (live.keys() - stands_for(self._module, stored, parts[0][BASE])) ^ stored:
            raise UserError(f"the checkpoint is {OTHER_MODEL}: only one of the two has the parameter {min(different)}")
        for name in stored:
            saved = self._placed([part["model"][name] for part in parts], live[name], name)
            before_loading(self._module, {name: saved})
            shard_of(live[name]).copy_(shard_of(saved))

    def _read_optimizer(self, parts: Sequence[Part]) -> None:
        keeper, saved = self._attached.keeper, parts[0]["optimizer"]
        self._optimizer.refuse_other(saved["kind"], saved["names"])
        parameters, present = [p for group in keeper.param_groups for p in group["params"]], keeper.state_dict()["state"]
        states: dict[int, dict[str, Any]] = {}
        for number, state in saved["state_dict"]["state"].items():
            states[number], likes = {}, present.pop(number, {})
            for key, value in state.items():
                if isinstance(value, Tensor):
                    having = parts if key in parts[0]["sharded"][number] else parts[:1]
                    like = likes.get(key, parameters[number] if key in parts[0]["sharded"][number] else value)
                    value = self._placed([part["optimizer"]["state_dict"]["state"][number][key] for part in having], like, key)
                states[number][key] = value
        self._optimizer.restore(saved | {"state_dict": saved["state_dict"] | {"state": states}}, is_placed=True)

    def _placed(self, shards: Sequence[Tensor], like: Tensor, name: str) -> Tensor:
        """Returns a copy of the tensor whose rows are in the ``shards``, divided as ``like`` is."""
        if not like.dim():
            return shards[0].clone()
        if (shape := [sum(map(len, shards)), *shards[0].shape[1:]]) != list(like.shape):
            raise UserError(f"the checkpoint is {OTHER_MODEL}: {name} is {list(like.shape)} here, and {shape} in it")
        own = shard_of(like)
        first = self._crew.rank * -(-len(like) // self._crew.size) if is_sharded(like) else 0
        rows = []
        for shard in shards:
            rows.append(shard[max(first, 0) : max(first + len(own), 0)])
            first -= len(shard)
        joined = torch.cat(rows).to(own.device)
        return as_shard(joined, like) if is_sharded(like) else joined


class ShardedState(TrainingState):
    """The state of a sharded worker, in its first process. Its snapshots have only what is small, and name the ``parts``."""

    _attached: Sharded

    def __init__(self, attached: Sharded, worker: int, kept: KeptObjects, parts: Parts) -> None:
        super().__init__(attached, worker, kept)
        self._parts = parts

    def check_the_optimizer(self) -> None:
        self._parts.check()

    def capture(self, shared: dict[str, Any], own: dict[str, Any]) -> Snapshot:
        self._attached.settle()
        names = [part_file(self._worker, f"{process:05d}") for process in range(self._parts.size)]

        def write_parts(folder: Path) -> None:
            for failure in self._parts.write([str(folder / name) for name in names]):
                raise OSError(*failure)

        own = own | {
            "worker": self._worker,
            "parts": names,
            "counts": asdict(self._attached.counts),
            "kept": self._kept.capture(),
            "driver": self._attached.own_state(),
            "strategy": small_state(self._strategy),
        }
        return Snapshot(shared, own, write_parts)

    def load(self, store: CheckpointStore, step: int, snapshot: Snapshot, adopts: bool) -> None:
        own = snapshot.own
        self._attached.settle()
        copy_into(small_state(self._strategy), own["strategy"], "strategy state", OTHER_STRATEGY)
        self._attached.spread_small_state()  # first, for it says which pieces there are
        self._parts.read([str(store.path(step) / name) for name in own["parts"]], own["worker"] == self._worker)
        self._kept.restore(own["kept"], self._attached.optimizer)
        self._attached.counts.restore(own["counts"])
        self._attached.restore_own(own["driver"])
