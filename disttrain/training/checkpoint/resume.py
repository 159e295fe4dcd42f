"""The rules for resuming: never from the checkpoint of another run, and from a worker's own state wherever that is possible."""

from collections.abc import Callable, Sequence
from typing import Any

from disttrain.compression.feedback.states import is_expendable, without_errors
from disttrain.config import difference
from disttrain.config.load import with_defaults
from disttrain.core.errors import UserError
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.strategies.roles import has_other_groups
from disttrain.training.checkpoint.finding import Found
from disttrain.training.checkpoint.store import CheckpointStore, Manifest, Snapshot, members_of
from disttrain.worlds import World

FREE = ("run", "launch", "recording", "training.resume", "training.stop_after")
"""Settings that a resumed run may change without a notice."""
ESSENTIAL = {
    "optimizer": ("name", "target", "rank"),
    "strategy": ("name", "period", "fragments", "delay", "group_size", "inner", "warmup_steps", "warmup_rounds"),
    "strategy.compressor": ("name",),
    "strategy.feedback": ("name",),
    "training": ("seed", "batch_size", "own_data", "sharding"),  # they decide which samples come next, or what is stored
    "launch": ("emulated_step_time",),
    "federated": ("clients", "algorithm.name", "weighting", "personal", "buffers", "server_optimizer.name"),
    "federated.ordering": ("name", "expert"),
}
"""Settings that a resumed run cannot change, besides the sections ``model``, ``data``, ``partition`` and ``objective``."""
HARMLESS = ("model.gradient_checkpointing", "model.lora.base_dtype")
"""Settings inside the essential sections that a resumed run may change all the same."""


def newest_agreed(store: CheckpointStore, world: World, report: Callable[[str], None]) -> int | None:
    """Returns the step from which an elastic run resumes; None if there is no checkpoint at all. All workers must call it.

    Reading a large checkpoint takes minutes. An older one is therefore read only if all newer ones are damaged, which is
    reported. If none is complete, every worker raises a UserError.
    """
    everybody = [set(each["steps"]) for each in world.exchange_metadata({"steps": store.steps()})]
    common: set[int] = set.intersection(*everybody)
    for step in sorted(common, reverse=True):
        verdicts = world.exchange_metadata(_verdict(store, step))
        if refusals := [each["refusal"] for each in verdicts if "refusal" in each]:
            raise UserError(refusals[0])  # going on from an older one would replace this checkpoint
        faults = {each["fault"] for each in verdicts} - {None}
        if not faults:
            return step
        for fault in sorted(faults):
            report(fault)
    if any(everybody):
        raise UserError(f"training.resume=auto, but no checkpoint in {store.directory} is complete and undamaged; "
                        "nothing was changed. Restore one, or start anew in another run.directory")  # fmt: skip
    return None


def _verdict(store: CheckpointStore, step: int) -> dict[str, str | None]:
    try:
        return {"fault": store.fault(step)}
    except UserError as error:  # of another version
        return {"refusal": str(error)}


def refuse_other_run(
    old: dict[str, Any], new: dict[str, Any], strategy: StrategyConfig, other_workers: bool = False, ignored: tuple[str, ...] = ()
) -> list[tuple[str, Any, Any]]:
    """Returns the settings that differ from the checkpoint's, as (key, old, new). Raises a UserError if one is essential.

    Keys that begin with one of ``ignored`` are not compared.
    """
    changed = [each for each in difference(with_defaults(old), new) if not each[0].startswith(ignored)]
    essential = ["model", "data", "partition", "objective", *(f"strategy.{key}" for key in strategy.state_depends_on)]
    essential += [f"{section}.{key}" for section, keys in ESSENTIAL.items() for key in keys]
    if other_workers:
        essential.remove("training.batch_size")  # which must fit the new number of workers
    wrong = [each for each in changed if _is_in(each[0], essential) and each[0] not in HARMLESS]
    renamed = [key.removesuffix(".name") for key, _, _ in wrong if key.endswith(".name")]  # other settings follow from the name
    wrong = [each for each in wrong if each[0].endswith(".name") or not _is_in(each[0], renamed)]
    if wrong:
        listed = ", ".join(f"{key}: {was} there, {now} here" for key, was, now in wrong)
        raise UserError(f"the checkpoint is of another run ({listed}); nothing was changed. Start anew in another run.directory")
    return [each for each in changed if not _is_in(each[0], FREE)]


def _is_in(key: str, sections: Sequence[str]) -> bool:
    return any(key == section or key.startswith(f"{section}.") for section in sections)


def keeps_its_own(snapshot: Snapshot, settings: dict[str, Any], strategy: Strategy, num_workers: int) -> bool:
    """Returns whether a worker resumes from its own saved state, if no worker's is lost. Otherwise the strategy adopts."""
    saved = snapshot.shared
    if strategy.world.elastic:  # there, states follow whoever comes and goes, but cannot stay in a fixed run's tiles
        is_in_tiles = snapshot.own.get("driver", {}).get("arrangement", {}).get("tiles") and "parts" not in snapshot.own
        return not (is_in_tiles and strategy.replicated and strategy.local)
    if not strategy.replicated:
        return saved["workers"] == num_workers and not has_other_groups(strategy, snapshot.own.get("driver", {}))
    if not strategy.local:
        return True
    same_feedback = with_defaults(saved["config"])["strategy"].get("feedback") == settings["strategy"].get("feedback")
    same_states = "parts" in snapshot.own or all(map(is_expendable, snapshot.own["strategy"].keys() ^ strategy.local.keys()))
    return bool(saved["workers"] == num_workers and same_feedback and same_states)


def states_to_adopt(manifest: Manifest, found: Found, snapshot: Snapshot, strategy: Strategy) -> list[dict[str, Any]]:
    """Returns the saved states for ``Strategy.adopt``, group after group.

    If not all are at hand, those of the source's group stand in for the others. Its errors are kept by its own workers alone,
    because they would otherwise be sent twice. Sending all workers' states to all hosts would need too much time and disk.
    """
    workers = found.order or members_of(snapshot.shared)
    is_own = found.source == strategy.world.rank
    if not strategy.replicated:
        return [snapshot.own["strategy"]]
    if not found.lost and all(map(manifest.has, workers)):
        return [manifest.snapshot(rank).own["strategy"] for rank in workers]
    group = [without_errors(manifest.snapshot(rank).own["strategy"], keeps_own=is_own) for rank in found.group]
    return group * (len(workers) // len(group))
