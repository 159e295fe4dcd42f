"""Reads a checkpoint of ``strategy.inner=fsdp`` from version 0.5 or before, where each member of a group was a worker.

A member's file has its rows of every parameter, of the optimizer's state, and of the strategy's. So it can stand for the part of
one process of a sharded worker, once the strategy's flat states are split by parameter.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor

from disttrain.compression.feedback.states import is_expendable
from disttrain.compression.means.reducers import SERVER_ERROR
from disttrain.core.dtensors import is_sharded
from disttrain.core.parameters import lay_out
from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.state import state_name
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.recording.weights import BASE
from disttrain.training.checkpoint.store import Manifest, Snapshot

OF_OWN_ROWS = ("factor", SERVER_ERROR)
"""PowerSGD's factors and the errors of two phases depend on how matrices are cut. They begin anew."""


def as_one_worker(manifest: Manifest, group: Sequence[int], attached: Attachment, fresh: Callable[[], Snapshot]) -> Snapshot:
    """Returns the files of a ``group``'s members as the snapshot of a sharded worker. The caller refuses another run's."""
    members = [manifest.snapshot(rank, fresh) for rank in group]
    shared, first = members[0].shared, members[0].own
    weights = attached.weights
    assert isinstance(weights, ShardedWeights)
    attached.flush()  # which gives the strategy all states that a checkpoint has
    parts = [_as_part(member.own, attached, weights) for member in members]
    saved = shared["strategy"] | first["strategy"]
    needed = {name.partition(".")[0] for name in saved if not is_expendable(name)} - set(OF_OWN_ROWS)
    anew = {name: state for name, state in weights.parameter_states().items() if name.partition(" ")[0] not in needed}
    parts[0]["strategy"] = anew | parts[0]["strategy"]
    small = {name: saved.get(name, state) for name, state in weights.small_state().items()}
    driver = first["driver"] | {"arrangement": first["driver"].get("arrangement", {}) | {"group_size": 1}, "pace": None}
    own = {"worker": first["worker"] // len(group), "parts": [], "migrated_parts": parts, "strategy": small, "driver": driver}
    workers = shared["workers"] // len(group)
    return Snapshot(shared | {"workers": workers, "members": list(range(workers)), "shares": ()}, first | own)


def _as_part(own: dict[str, Any], attached: Attachment, weights: ShardedWeights) -> dict[str, Any]:
    rows = [(name, own["model"][name]) for name in weights.parameters if name in own["model"]]
    return {
        "model": own["model"],
        BASE: own.get(BASE, ""),
        "optimizer": own["optimizer"],
        "sharded": _sharded_keys(own["optimizer"]["state_dict"]["state"], attached),
        "strategy": dict(_by_parameter(own["strategy"], rows)),
        "buffers": own["buffers"],
        "kept": own["kept"],
        "generators": own["generators"],
    }


def _sharded_keys(saved: dict[int, dict[str, Any]], attached: Attachment) -> dict[int, list[str]]:
    """A state was sharded like the present one of its name, or else like its parameter. Scalars were not."""
    present = attached.local_optimizer.state_dict()["state"]
    keys = {}
    for number, state in saved.items():
        whole = {key for key, value in present.get(number, {}).items() if not is_sharded(value)}
        keys[number] = [key for key, value in state.items() if isinstance(value, Tensor) and value.dim() and key not in whole]
    return keys


def _by_parameter(states: dict[str, Tensor], rows: Sequence[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Splits the states that have an entry for each of a member's weights."""
    layout = lay_out(rows)
    for name, state in states.items():
        if state.is_floating_point() and state.shape == (1, layout.d):
            for param in layout.params:
                yield state_name(name.partition(".")[0], param.name), param.flat(state)
