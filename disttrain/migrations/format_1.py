"""Checkpoints of format 1: flat tensors with prefixes in safetensors files, and plain values as JSON beside them.

Format 1 keeps the optimizer's state by parameter name, and not their order. So that part is converted only for a run that is
being restored, which has the order. What needs the running strategy or optimizer is left to the functions under the key
``adjustments``, which are called with the attachment once everything else is restored.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.versions import Fresh, Stored
from disttrain.training.checkpoint.store import CheckpointError, Manifest

SHARED = "shared.safetensors"
UNRELEASED = (2, 3, 4)
"""Formats that only commits between two releases have written."""
ADAMW_ENTRIES = {"step", "exp_avg", "exp_avg_sq"}
Adjust = Callable[[Any], None]


@dataclass(frozen=True)
class FirstManifest(Manifest):
    """A manifest of format 1, whose files go by today's names. ``facts`` are the plain values that it holds."""

    facts: Stored

    def path(self, file: str) -> Path:
        return self.folder / file.replace(".pt", ".safetensors")

    def content(self, file: str, lazily: bool = False) -> Stored:
        return read(self.path(file), self.facts)


def manifest_of(folder: Path, stored: Stored, damaged: CheckpointError) -> Manifest:
    """Returns the manifest of a format before 5. Raises ``damaged`` if it is not whole."""
    if (version := stored["format"]) in UNRELEASED:
        raise UserError(f"{folder} has format {version}, which is of no release: continue with the commit that wrote it")
    if not is_manifest(stored):
        raise damaged
    files = {name.replace(".safetensors", ".pt"): entry for name, entry in stored["files"].items()}
    return FirstManifest(folder, version, files, stored["facts"])


def is_manifest(manifest: Stored) -> bool:
    files, facts = manifest.get("files"), manifest.get("facts")
    if not (isinstance(files, dict) and isinstance(facts, dict) and isinstance(facts.get("config"), dict)):
        return False
    ranks = files.keys() - {SHARED}
    named = SHARED in files and bool(ranks) and all(re.fullmatch(r"rank\d{5,}\.safetensors", name) for name in ranks)
    return named and all(isinstance(entry, dict) and entry.keys() == {"bytes", "sha256"} for entry in files.values())


def read(path: Path, shared_facts: Stored) -> Stored:
    """Returns a file's tensors, and its plain values. Those of the shared file stand in the manifest."""
    try:
        with safe_open(path, framework="pt") as file:
            facts = shared_facts if path.name == SHARED else json.loads((file.metadata() or {})["facts"])
            return {"tensors": {name: file.get_tensor(name) for name in file.keys()}, "facts": facts}  # noqa: SIM118
    except (SafetensorError, OSError, ValueError, KeyError) as error:
        raise CheckpointError(f"{path} is unreadable: {error}") from None


def false_heads(path: Path) -> list[str]:
    """Returns the feed-forward matrices of a GPT that AdamW has stepped, in place of a matrix optimizer.

    The first release took the last one for the head if the width was equal to the context.
    """
    with safe_open(path, framework="pt") as file:
        entries = [name.removeprefix("optimizer.").rpartition("/") for name in file.keys() if "/" in name]  # noqa: SIM118
    kept = {name: {entry for other, _, entry in entries if other == name} for name, _, _ in entries if "feedforward." in name}
    outputs = [name for name in kept if name.endswith("feedforward.output.weight")]
    return [name for name in outputs if kept[name] != kept.get(name.replace("output", "up")) and kept[name] == ADAMW_ENTRIES]


def to_format_5(parts: Stored, fresh: Fresh) -> Stored:
    config = parts["shared"]["facts"]["config"]
    if config.get("federated"):
        return _federated(parts)
    live = fresh() if fresh and "own" in parts else {}
    optimizer = (live.get("shared", {}) | live.get("own", {})).get("optimizer")
    shared = _shared(**parts["shared"]) | _replica(parts["shared"], optimizer)
    if "own" not in parts:
        return {"shared": shared}
    own = _own(**parts["own"]) | _replica(parts["own"], optimizer)
    if live:
        adjustments = [_convert_strategy(config["strategy"], shared, own, live), (shared | own)["optimizer"].pop("adjust")]
        own["adjustments"] = [each for each in adjustments if each is not None]
    return {"shared": shared, "own": own}


def _part(tensors: Stored, prefix: str) -> Stored:
    return {name.removeprefix(prefix): value for name, value in tensors.items() if name.startswith(prefix)}


def _federated(parts: Stored) -> Stored:
    facts = parts["shared"]["facts"]
    shared = {key: facts[key] for key in ("seconds", "federation", "unlogged")}
    shared |= {"config": facts["config"], "server": _part(parts["shared"]["tensors"], "server.")}
    if "own" not in parts:
        return {"shared": shared}
    clients = _part(parts["own"]["tensors"], "client.")
    if facts["config"]["federated"]["ordering"].get("score") == "expert":
        clients.pop("scores", None)  # they are computed anew in every round
    return {"shared": shared, "own": clients}


def _shared(tensors: Stored, facts: Stored) -> Stored:
    is_back = {each["rank"]: each.get("back_from") is not None for each in facts.get("lost_workers", ())}
    return {
        "workers": facts["workers"],
        "members": [rank for rank in range(facts["workers"]) if is_back.get(rank, True)],
        "config": facts["config"],
        "tokens": facts["tokens"],
        "seconds": facts["seconds"],
        "early": "",
        "best": {},
        "strategy": _part(tensors, "strategy."),
    }


def _own(tensors: Stored, facts: Stored) -> Stored:
    keys, *numpy_rest = facts["generators"]["numpy"]
    version, internal, next_gauss = facts["generators"]["python"]
    return {key: facts[key] for key in ("interface", "optimizer_seconds", "own_loss", "unlogged_loss", "worker")} | {
        "clock": {"traffic": facts["traffic"], "aside": {f"{key}_seconds": value for key, value in facts["aside"].items()}},
        "dealt_out": {},
        "kept": {},
        "buffers": _part(tensors, "buffer."),
        "strategy": _part(tensors, "strategy."),
        "generators": {
            "cpu": tensors["generator.cpu"],
            "cuda": tensors.get("generator.cuda"),
            "numpy": (torch.tensor(keys), *map(float, numpy_rest)),
            "python": (version, torch.tensor(internal), next_gauss),
        },
    }


def _replica(part: Stored, live: Stored | None) -> Stored:
    """Returns model, counts and, if there is a ``live`` one, the optimizer; nothing if the other file has them."""
    tensors, facts = part["tensors"], part["facts"]
    if "optimizer" not in facts:
        return {}
    replica = {"model": _part(tensors, "model."), "counts": facts["counts"]}
    if live is not None:
        replica["optimizer"] = _optimizer(_part(tensors, "optimizer."), facts["optimizer"], live)
    return replica


def _optimizer(tensors: Stored, facts: Stored, live: Stored) -> Stored:
    by_name: dict[str, Stored] = {}
    for path, value in (tensors | facts["plain"]).items():
        name, entry = path.rsplit("/", 1)
        by_name.setdefault(name, {})[entry] = value
    order = list(chain(*live["names"]))
    fits = sum(facts["sizes"]) == len(order)
    moved = facts["groups"]
    if facts["sizes"] != [len(names) for names in live["names"]]:  # `split`, and a head that was none, made further groups
        moved = [next((each for each in moved if _began_as(each, group)), {}) for group in live["configured"]]
    state = {number: by_name[name] for number, name in enumerate(order) if name in by_name}
    keeps_all = len(live["owners"]) == len(order)
    return {
        "kind": facts["kind"],
        "names": live["names"] if fits else [["?"] * size for size in facts["sizes"]],
        "state_dict": {"state": state if keeps_all else {}},
        "adjust": None if keeps_all else partial(_load_own_part, by_name),
        "owners": [],
        "configured": [{key: was for key, (was, _) in group.items()} for group in moved],
        "settings": [{key: now for key, (_, now) in group.items()} for group in moved],
    }


def _began_as(moved: Stored, configured: Stored) -> bool:
    """Whether the settings that have moved in an old group, each a pair of first and last value, began as these."""
    return bool(moved) and all(configured.get(key, was) == was or was is None for key, (was, _) in moved.items())


def _load_own_part(by_name: dict[str, Stored], attached: Any) -> None:
    """Under ZeRO-1 a worker keeps the state of some parameters, in an order of its own."""
    names = {parameter: name for name, parameter in attached.module.named_parameters()}
    order = [names[parameter] for group in attached.local_optimizer.param_groups for parameter in group["params"]]
    state = {number: by_name[name] for number, name in enumerate(order) if name in by_name}
    attached.local_optimizer.load_state_dict(attached.local_optimizer.state_dict() | {"state": state})


def _convert_strategy(old: Stored, shared: Stored, own: Stored, live: Stored) -> Adjust | None:
    """Changes the strategy's tensors in ``shared`` and ``own``, by its ``old`` config. Returns what is left to do with it."""
    if old.get("feedback", {}).get("name") == "ef21_w":
        _unweigh(own["strategy"], old["feedback"]["smoothness"], own["worker"])
    if old["name"] == "dpsgd":
        return _dpsgd(shared["strategy"], own["strategy"], live["own"]["strategy"])
    return _order_by_fragments if old.get("fragments", 1) > 1 and old["delay"] else None


def _unweigh(own: dict[str, Tensor], smoothness: list[float], worker: int) -> None:
    """EF21-W keeps each worker's estimate divided by its weight."""
    weight = smoothness[worker] * len(smoothness) / sum(smoothness)
    own.update({name: tensor * weight for name, tensor in own.items() if name.partition(".")[0] == "estimate"})


def _dpsgd(shared: dict[str, Tensor], own: dict[str, Tensor], live: dict[str, Tensor]) -> Adjust | None:
    if "late" in shared:
        own["landed"] = own.pop("late_flows").flatten(1)
        own["has_landed"] = shared.pop("late")
        del own["late_distances"]
        return None
    own.update({name: torch.zeros_like(live[name]) for name in live.keys() & {"landed", "has_landed"}})
    return _send_again if shared.pop("under_way") else None


def _send_again(attached: Any) -> None:
    """Format 1 has the parameters that were under way, and not the result of their exchange."""
    strategy = attached.strategy
    counted = strategy.shared["sent_by_all"].clone()
    strategy.combine(strategy.round_due())
    strategy.shared["sent_by_all"].copy_(counted)


def _order_by_fragments(attached: Any) -> None:
    """Results that have landed stood at their parameters' places. Now one fragment follows the other."""
    strategy = attached.strategy
    landed = strategy.shared["landed"]
    landed.copy_(torch.cat([fragment.of(landed) for fragment in strategy.fragments], dim=1))
