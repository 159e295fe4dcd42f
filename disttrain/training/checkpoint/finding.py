"""Finds the checkpoint from which fixed workers resume, on however many disks, and brings each folder the files that it lacks.

A checkpoint is complete if the present hosts have the undamaged files of all workers that saved it, in whichever folders. The
newest complete one is taken, so the same hosts go on bitwise, also with swapped disks. If one that has counted is not complete
any more, because a disk is gone, the newest one with weights is taken. A worker without files then begins with those of another.
If no checkpoint has ever counted, the run begins anew.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from disttrain.core.errors import UserError
from disttrain.training.checkpoint.store import (
    SHARED,
    CheckpointError,
    CheckpointStore,
    Manifest,
    files_of,
    members_of,
    rank_file,
    verify,
)
from disttrain.training.checkpoint.transfer import FileTransfer, transfer, while_meeting
from disttrain.worlds import World
from disttrain.worlds.hosts import as_lanes_number, groups_in, order_in

Report = Callable[[str], None]


class Found(NamedTuple):
    """A checkpoint as one worker has it at hand. It has only plain values, so a sharded worker's leader can pass it on."""

    step: int
    format: int
    source: int
    """The saved worker whose files this worker loads."""
    group: Sequence[int] = ()
    """The saved workers of the source's group."""
    files: Mapping[str, Any] | None = None
    """The manifest's entries of the undamaged files at hand; None for all files of this folder."""
    fetched: Sequence[str] = ()
    """The names of those that have come from other hosts."""
    lost: Sequence[int] = ()
    """The saved workers whose files no host has."""
    order: Sequence[int] = ()
    """The saved workers, group after group; empty if each group's were consecutive."""

    def manifest(self, store: CheckpointStore) -> Manifest:
        folder = store.path(self.step)
        if self.files is None:
            return Manifest.read(folder)
        own = Manifest.read(folder) if self.files.keys() - set(self.fetched) else Manifest(folder, self.format, {})
        return replace(own, files=dict(self.files), elsewhere={name: store.fetched_folder / name for name in self.fetched})


@dataclass(frozen=True)
class _Spread:
    """The files of one checkpoint on all hosts. It is equal on all workers."""

    steps: Mapping[int, int]
    """The checkpoint's step in each folder that has it, by the folder's leader. Out of lockstep, these differ."""
    format: int
    listed: frozenset[str]
    intact: Mapping[int, Mapping[str, Any]]
    """The entries of each folder's undamaged files, by its leader."""
    workers: Sequence[int]
    """The workers that have saved; none if no folder has the shared file."""
    group_size: int
    groups_are_workers: bool = False
    """Whether each saved group is one sharded worker now: see `migrations/group_shards.py`."""
    order: Sequence[int] = ()

    @property
    def has_damage(self) -> bool:
        return not all(map(self.holders, self.listed))

    def holders(self, name: str) -> list[int]:
        return [leader for leader, files in self.intact.items() if name in files]

    def files_of(self, group: Sequence[int]) -> set[str]:
        return {name for worker in group for name in (rank_file(worker), *files_of(worker, self.listed))}

    def groups(self) -> list[Sequence[int]]:
        """Returns the groups of which all files are there. Their workers have divided states, which only make sense together."""
        groups = groups_in(self.order or self.workers, self.group_size) if self.workers else []
        held = {name for files in self.intact.values() for name in files}
        return [group for group in groups if self.files_of(group) <= held]

    def lost(self) -> list[int]:
        return sorted(set(self.workers).difference(*self.groups()))


def find(
    store: CheckpointStore, world: World, group_size: int, report: Report, order: Sequence[int] | None = None
) -> Found | None:
    """Returns the checkpoint to resume from; None if the run begins anew. All workers must call it, and raise alike.

    Reading a large checkpoint takes minutes. An older one is therefore read only if no newer one is complete, which is reported.

    Args:
        group_size: the number of workers that must now get equal models and optimizers.
        order: the ranks, group after group; None if each group's are consecutive.
    """
    everybody = world.exchange_metadata({"leader": store.members()[0], "has": _listing(store) if store.leads else []})
    leaders = [each["leader"] for each in everybody]
    by_name: dict[str, dict[int, dict[str, Any]]] = {}
    for leader, each in enumerate(everybody):
        for entry in each["has"]:
            by_name.setdefault(entry["name"], {})[leader] = entry
    with_weights = None
    for entries in sorted(by_name.values(), key=lambda entries: -max(each["step"] for each in entries.values())):
        spread = _examine(store, world, entries, leaders, group_size, report)
        if spread is None or not spread.groups():
            continue
        if not spread.lost():
            return _bring(store, world, spread, leaders, group_size, order)
        report(f"the checkpoint of step {max(spread.steps.values())} is not complete: {lacking_text(spread.lost())}")
        with_weights = with_weights or spread
        if any(each["counts"] for each in entries.values()) and not spread.has_damage:
            break  # an older one could be complete only if other hosts have saved it
    if not any(each["counts"] for entries in by_name.values() for each in entries.values()):
        return None
    if with_weights is None:
        raise UserError(f"training.resume=auto, but no checkpoint in {store.directory} is complete and undamaged; nothing was "
                        "changed. Restore one on any host, or start anew in another run.directory")  # fmt: skip
    return _bring(store, world, with_weights, leaders, group_size, order)


def lacking_text(lost: Sequence[int]) -> str:
    is_a_range = len(lost) > 2 and lost[-1] - lost[0] == len(lost) - 1
    workers = f"{lost[0]} to {lost[-1]}" if is_a_range else ", ".join(map(str, lost))
    return f"no host has the files of worker{'s' * (len(lost) > 1)} {workers}"


def _listing(store: CheckpointStore) -> list[dict[str, Any]]:
    """Describes the checkpoints in a folder. One whose manifest cannot be read may have counted."""
    listing = []
    for step in store.steps():
        entry: dict[str, Any] = {"name": f"unreadable {step}", "step": step, "counts": True}
        try:
            manifest = Manifest.read(store.path(step))
            entry |= {"name": manifest.name or str(step), "counts": manifest.counts, "format": manifest.format}
        except CheckpointError as error:
            entry["fault"] = str(error)
        except UserError as error:  # of another version
            entry["refusal"] = str(error)
        listing.append(entry)
    return listing


def _examine(
    store: CheckpointStore,
    world: World,
    entries: Mapping[int, dict[str, Any]],
    leaders: Sequence[int],
    group_size: int,
    report: Report,
) -> _Spread | None:
    """Verifies the files of a checkpoint, which the folders' leaders have listed as ``entries``. None: it has no manifest."""
    if refusals := [each["refusal"] for each in entries.values() if "refusal" in each]:
        raise UserError(refusals[0])  # going on from an older one would replace this checkpoint
    if faults := {each["fault"] for each in entries.values() if "fault" in each}:
        for fault in sorted(faults):
            report(fault)
        return None
    own = entries.get(leaders[world.rank])
    manifest = None if own is None else Manifest.read(store.path(own["step"]))
    verdicts = world.exchange_metadata(while_meeting(lambda: _verified(store, manifest), world))
    intact: dict[int, dict[str, Any]] = {leader: {} for leader in entries}
    listed = set()
    for leader, verdict in zip(leaders, verdicts, strict=True):
        intact.get(leader, {}).update(verdict["intact"])
        listed |= {*verdict["intact"], *verdict["faults"]}
        for fault in verdict["faults"].values():
            report(fault if len(set(leaders)) == 1 else f"on the host of worker {leader}, {fault}")
    facts: dict[str, Any] = {"workers": [], "group_size": group_size}
    for each in world.exchange_metadata(_facts(manifest, intact[world.rank]) if manifest and store.leads else {}):
        facts |= each
    steps, version = {leader: each["step"] for leader, each in entries.items()}, next(iter(entries.values()))["format"]
    return _Spread(steps, version, frozenset(listed), intact, **facts)


def _verified(store: CheckpointStore, manifest: Manifest | None) -> dict[str, Any]:
    """Verifies this worker's share of its folder's files, so that each is read once."""
    members, intact, faults = list(store.members()), {}, {}
    for name in [] if manifest is None else sorted(manifest.files)[members.index(store.rank) :: len(members)]:
        assert manifest is not None
        try:
            verify(manifest.path(name), manifest.files[name])
            intact[name] = manifest.files[name]
        except CheckpointError as error:
            faults[name] = str(error)
    return {"intact": intact, "faults": faults}


def _facts(manifest: Manifest, intact: Mapping[str, Any]) -> dict[str, Any]:
    """Returns who has saved, and in which groups, as far as a folder's undamaged files say that."""
    facts: dict[str, Any] = {}
    if SHARED in intact:
        shared = manifest.shared()
        facts["workers"] = members_of(shared)
        strategy = shared.get("config", {}).get("strategy", {})
        if strategy.get("inner") == "fsdp" and not any(name.startswith("part") for name in manifest.files):
            facts |= {"group_size": strategy["group_size"], "groups_are_workers": True}
    for name in sorted(name for name in intact if name.startswith("rank"))[:1]:
        if arrangement := manifest.content(name, lazily=True).get("driver", {}).get("arrangement"):
            facts.setdefault("group_size", arrangement.get("group_size", 1))
            facts["order"] = as_lanes_number(order_in(arrangement) or (), facts["group_size"])
    return facts


def _bring(
    store: CheckpointStore, world: World, spread: _Spread, leaders: Sequence[int], group_size: int, order: Sequence[int] | None
) -> Found:
    """Gives every folder the shared file, and those of the groups that its workers load."""
    if len(spread.workers) == world.size:  # the same workers keep their groups
        group_size, order = 1, spread.order
    order = order or range(world.size)
    place = order.index(world.rank)
    leaders = [leaders[rank] for rank in order]
    groups = _groups_to_load(spread, leaders, group_size)
    receivers: dict[str, set[int]] = {}
    for receiver, needed in set(zip(leaders, map(tuple, groups), strict=True)):
        for name in {SHARED, *spread.files_of(needed)} - spread.intact.get(receiver, {}).keys():
            receivers.setdefault(name, set()).add(receiver)
    transfers = []
    for name in sorted(receivers):
        sender = spread.holders(name)[0]
        transfers.append(FileTransfer(name, spread.intact[sender][name], sender, receivers[name]))
    leader, group = leaders[place], groups[place]
    step = spread.steps.get(leader, max(spread.steps.values()))
    transfer(transfers, store.path(step), store.fetched_folder, world)
    fetched = {each.name: each.entry for each in transfers if leader in each.receivers}
    files = {**spread.intact.get(leader, {}), **fetched}
    return Found(step, spread.format, group[place % len(group)], group, files, list(fetched), spread.lost(), spread.order)


def _groups_to_load(spread: _Spread, leaders: Sequence[int], together: int) -> list[Sequence[int]]:
    """Returns a saved group for each worker: its own, or else one that its folder has, or else any.

    The ``leaders`` of the workers' folders and the result are listed group after group.
    """
    available = spread.groups()
    places = {worker: place for place, worker in enumerate(spread.order)}
    own = {places.get(worker, worker): group for group in available for worker in group}
    at_hand = {
        leader: [group for group in available if spread.files_of(group) <= files.keys()]
        for leader, files in spread.intact.items()
    }
    groups = []
    for place in range(len(leaders)):
        first = place - place % together
        first = place * spread.group_size if spread.groups_are_workers else first - first % spread.group_size
        others = at_hand.get(leaders[place if spread.groups_are_workers else first]) or available
        groups.append(own.get(first) or others[first // spread.group_size % len(others)])
    return groups
