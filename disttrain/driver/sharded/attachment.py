"""The driver in each process of a sharded site."""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.driver.constraints import means_of, memory_of, written_by_anybody
from disttrain.driver.copies import averages_of, merge_common
from disttrain.driver.loading import Written
from disttrain.driver.sharded.base import Sharded
from disttrain.driver.sharded.engines import Engines
from disttrain.driver.sharded.part import ShardedPart
from disttrain.driver.sharded.relay import RelayedLane
from disttrain.driver.sharded.writes import NOT_ALIKE, SAME_START, ShardWrites
from disttrain.driver.weights import LOADED_IN_THE_MIDDLE
from disttrain.errors import UserError
from disttrain.log import logger
from disttrain.parameters import Unit, as_shard, is_sharded, sha256_of, shard_of
from disttrain.process.differences import refuse_differences
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.optimizer_kind import OptimizerKind, Steps
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.stacked_world import StackedWorld
from disttrain.worlds.world import World

SECONDS_TO_END = 10.0
"""For the last answers between the processes. A thread that gloo wakes while Python ends would abort its process."""


class _Follower(Strategy):
    """The strategy of a site's further processes. It does nothing by itself, and has the state of their engine."""

    def __init__(self, engine: LocalUpdates) -> None:
        super().__init__()
        self._engine = engine
        self.begin(engine.x, engine.layout, StackedWorld(1))

    def follow(self, optimizer: Optimizer) -> None:
        self._engine.follow(optimizer)

    def evaluation(self) -> Tensor:
        return self._engine.evaluation()

    def settle(self) -> None:
        self._engine.settle()

    @property
    def shared(self) -> dict[str, Tensor]:
        return self._engine.shared

    @property
    def local(self) -> dict[str, Tensor]:
        return self._engine.local


class ShardedSite(Sharded):
    """Begins ``engine`` on this process's ``part`` of a module. What the loop calls, it must call in all processes."""

    def __init__(self, module: nn.Module, engine: Strategy, part: ShardedPart, world: World, seed: int) -> None:
        assert isinstance(engine, LocalUpdates)
        engine.part, engine.parameters_abroad = part, part.model.trained
        engine.weights_have_16_bits = part.x.element_size() == 2
        engine.begin(part.x, part.division.layout, world, seed)
        super().__init__(module, engine if part.crew.is_first else _Follower(engine), part.model, part.crew)
        self._engine, self._engines = engine, Engines(engine, part)
        self._has_ended = self._ends_as_a_script = self._compares_starts = False
        self._hash = self._crew.task("hash of the weights", lambda: f"hash {sha256_of(dict(self._model.parameters))[:16]}")
        self._writes = ShardWrites(module, lambda: part.model.shards, self._ends)
        part.model.after_writing = self._writes.after_a_move
        self._set_aside = self._crew.task("set aside", self._set_a_load_aside)
        self._take_back = self._crew.task("take back", self._writes.take_back)
        self._ends.callback(setattr, self, "_has_ended", True)
        self._ends.callback(engine.await_exchanges, SECONDS_TO_END)
        self._set_buffers = self._crew.task("buffers", self._copy_buffers)

    def briefing(self) -> dict[str, Any]:
        engine, kind = self._engine, self._engine.soundness.optimizer
        assert kind is not None
        return super().briefing() | {
            "num_sites": engine.world.size,
            "is_elastic": engine.world.elastic,
            "is_newcomer": engine.world.is_newcomer,
            "seed": engine.seed,
            "steps": engine.total_steps,
            "optimizer": [kind.steps.name, kind.is_muon],
            "in_16_bits": getattr(engine, "in_16_bits", None),
        }

    @classmethod
    def following(cls, module: nn.Module, engine: LocalUpdates, part: ShardedPart, briefing: dict[str, Any]) -> "ShardedSite":
        world = RelayedLane(briefing["site"], briefing, part.x.device, lambda: attached._engines.sample_anchor())
        world.is_newcomer = briefing["is_newcomer"]
        steps, is_muon = briefing["optimizer"]
        engine.total_steps, engine.may_be_late = briefing["steps"], True
        engine.soundness.optimizer = OptimizerKind(Steps[steps], is_muon)
        attached: ShardedSite = cls(module, engine, part, world, briefing["seed"])
        return attached

    # --- a step ------------------------------------------------------------------------------------------------------

    def _prepare_step(self) -> None:
        was_loaded = self._writes.was_loaded
        self._writes.before_step(memory_of(self._engine))
        if was_loaded and (self.counts.steps or self._engine.world.is_newcomer) and self.counts.steps != self._engine.total_steps:
            raise UserError(LOADED_IN_THE_MIDDLE)
        super()._prepare_step()

    def _open_step(self) -> bool:
        self._crew.lead(self._open_in_the_first)
        return True

    def _open_in_the_first(self) -> None:
        self._refuse_unlike_starts()
        self.strategy.before_step()

    def _refuse_unlike_starts(self) -> None:
        """Runs as late as possible, because a script may load weights or resume after the strategy has begun."""
        if self._compares_starts:
            steps = self._engine.steps  # after some, the sites' weights differ rightly
            start = {"the steps made": steps, "the first weights": None if steps else self._hash()}
            refuse_differences(self.strategy.world, "start", start, SAME_START)
            self._compares_starts = False

    def _close_step(self) -> None:
        self._writes.after_a_move()
        self._crew.lead(super()._close_step)

    # --- the weights -------------------------------------------------------------------------------------------------

    def _moving(self) -> AbstractContextManager[None]:
        return nullcontext()  # the engine's tasks move just the fragments that they need

    @contextmanager
    def live(self) -> Iterator[None]:
        self._engines.read()
        version = self.strategy.x._version
        yield
        if self.strategy.x._version != version:
            self._engines.write()

    @torch.no_grad()
    def take(self, result: Callable[[], Tensor]) -> None:
        """Runs in the first process. A result that is not the vector itself is the strategy's evaluation."""
        self.status.settle()
        if result().data_ptr() != self.strategy.x.data_ptr():
            self._engines.take_evaluation()

    def end_with(self, result: Callable[[], Tensor]) -> None:
        written = self._set_aside()
        self.take(result)
        self._take_back(bool(written))

    def _set_a_load_aside(self) -> Written:
        """Returns how the script has given any process other weights since the last step."""
        written = Written(int(self._crew.largest(torch.tensor(int(self._writes.written), device="cpu"))))
        if written:
            self._writes.set_aside()
        return written

    def exported(self) -> AbstractContextManager[None]:
        if self._has_ended or self._writes.was_loaded or self._crew.any(self.has_all_steps and bool(self._writes.written)):
            return nullcontext()
        return super().exported()

    def _holding_others(self, parameters: Tensor) -> AbstractContextManager[None]:
        def show() -> None:
            self.strategy.x.copy_(parameters)
            self._engines.write()

        return self._writes.showing(show)

    def copy_of_the_weights(self) -> Tensor:
        return self._model.copy()

    def put_back(self, copy: Tensor) -> None:
        self._model.put_back(copy)

    def allow_uneven_ends(self, also_meets: Callable[[int], bool] = lambda step: False) -> None:
        world = self._engine.world
        self._ends_as_a_script = world.elastic
        self._compares_starts = world.size > 1 and not world.elastic

    @torch.no_grad()
    def merge(self) -> None:
        """Makes the last exchanges that a script with a whole model makes. Only such sites notice a script's clamps and masks."""
        if not self._engine.world.elastic:
            self._crew.lead(self._merge_among_fixed_sites)
            return
        if not self._ends_as_a_script:
            super().merge()
            return
        lane, units = self._engine.lane, self.strategy.layout.units
        written = written_by_anybody(lane, units, torch.zeros(len(units), dtype=torch.bool, device="cpu"))
        held = self._joined(written)
        super().merge()
        for unit, mean in means_of(written, lane, held, self._joined(written)) if written else ():
            self._model.overwrite(unit.name, mean)
        self.merge_copies(self._engine.world)

    def _merge_among_fixed_sites(self) -> None:
        """Weights that the script has loaded are the result if all sites have the same. They send each other no whole models."""
        written = self._set_aside()
        digest = self._hash() if written else None
        self.catch_up()
        self.take(self.strategy.finish)
        world = self.strategy.world
        everybody = world.exchange_facts({"written": int(written), "hash": digest})
        agree = len({each["hash"] for each in everybody}) == 1
        self._take_back(agree or written == Written.LOADED)
        if any(each["written"] == Written.LOADED for each in everybody):
            result = {"the weights that were loaded after the last step": digest}
            refuse_differences(world, "result", result, "Load the same in all sites, or call finish() first")
        elif written and not agree:
            logger.warning(NOT_ALIKE)

    def _joined(self, units: list[Unit]) -> Tensor:
        """Returns whole parameters one after another: ``[1, entries]``."""
        whole = self._model.one_by_one(self._model.trained)
        return torch.cat([self._model.like, *(whole[unit.name].flatten() for unit in units)])[None]

    def merge_copies(self, world: World, average: bool = True) -> None:
        """Makes the exchanges that the sites with whole models make. Inside the site, only buffers can differ."""
        if not world.elastic:
            make_equal(dict(self.module.named_buffers()), world)
            return
        merge_common({}, world, "optimizers' weights", average)
        frozen = self._model.one_by_one([name for name, p in self._model.frozen.items() if p.is_floating_point()])
        if differing := make_equal(frozen, world, average, what="frozen parameters"):
            logger.warning(f"the sites' frozen parameters differ by now, first {differing[0]}: a sharded site keeps its own")
        if any(each["averages"] for each in world.exchange_facts({"averages": []})) or averages_of(self.module):
            logger.warning("this site is sharded, so the sites' averages of the weights are not merged: each keeps its own")

    # --- the whole model, as the run knows it ------------------------------------------------------------------------

    def sha256_of_the_vector(self) -> str:
        digest, layout, whole = hashlib.sha256(b"x"), self.strategy.layout, self._model.one_by_one(self._model.trained)
        for unit, end in zip(layout.units, [*(unit.offset for unit in layout.units[1:]), layout.d], strict=True):
            digest.update(whole[unit.name].cpu().reshape(-1).view(torch.uint8).numpy().data)
            digest.update(bytes((end - unit.offset - unit.numel) * self.strategy.x.element_size()))
        return digest.hexdigest()

    def sample_of_the_anchor(self, places: slice) -> Tensor | None:
        return self._engines.sample_anchor(places.start, places.stop, places.step)

    def shared_state(self) -> dict[str, Tensor]:
        return self._engines.whole_state()

    def keep_shared_state(self, state: dict[str, Tensor]) -> None:
        self._engines.spread_state(state)
        self._set_buffers({name: each for name, each in self.module.named_buffers() if f"buffer {name}" in state})

    def _copy_buffers(self, values: dict[str, Tensor]) -> None:
        for name, each in values.items():
            self.module.get_buffer(name).copy_(each)

    @property
    def shared_bytes(self) -> int:
        entries, whole = self.strategy.x.shape[1], self.strategy.layout.d
        return sum(
            each.nbytes * (whole if each.shape == (1, entries) else entries) // entries for each in self._engine.shared.values()
        )

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        self._crew.lead(super().settle)

    def pieces(self) -> dict[str, Tensor]:
        return self._engines.pieces()

    def spread_small_state(self) -> None:
        self._engines.spread_small_state()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if "sharded" not in state_dict.get("optimizer", {}):
            raise ValueError("the state is of a whole model, and this one is sharded: load only the weights, before attach()")
        super().load_state_dict(state_dict)

    def restore_own(self, saved: dict[str, Any]) -> None:
        self._writes.begin_anew()
        super().restore_own(saved)

    def _optimizers_state(self) -> dict[str, Any]:
        """Has plain shards, and the names of those entries that are shards."""
        saved = self.optimizer.state_dict()
        sharded = {number: [key for key in state if is_sharded(state[key])] for number, state in saved["state"].items()}
        own = {number: state | {key: shard_of(state[key]) for key in sharded[number]} for number, state in saved["state"].items()}
        return saved | {"state": own, "sharded": sharded}

    def _load_optimizers_state(self, saved: dict[str, Any]) -> None:
        parameters = [parameter for group in self.optimizer.param_groups for parameter in group["params"]]
        present, states = self.optimizer.state_dict()["state"], dict(saved["state"])
        for number, keys in saved["sharded"].items():
            like = dict.fromkeys(keys, parameters[number]) | present.get(number, {})
            states[number] = states[number] | {key: as_shard(states[number][key], like[key]) for key in keys}
        self.optimizer.load_state_dict({"state": states, "param_groups": saved["param_groups"]})

    def _worker(self) -> list[int]:
        return [self._crew.rank, self._crew.size]
