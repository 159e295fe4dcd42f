"""Finds out by a trial pass which buffers and frozen weights training changes, and undoes that pass."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import shard_of
from disttrain.training.federated.clients.checksums import Checksums, TensorMark, is_plain
from disttrain.training.federated.clients.site_files import norm_buffers, unsaved_buffers, untrained_tensors
from disttrain.worlds.shard_group import BaseShardGroup

MOST_COPIED_BYTES = 2**30
"""The host memory for copies of frozen weights during the pass. Nobody knows before it whether they are a teacher or a base."""


@dataclass(frozen=True)
class FirstPass:
    """The names of the tensors that a pass has changed.

    Attributes:
        buffers, frozen: the persistent buffers, and the frozen parameters.
        unsaved: the non-persistent buffers, unless they are caches.
        caches: the non-persistent buffers that the pass has only filled.
        written: the trained parameters.
        lasting: those of ``buffers``, ``frozen`` and ``written`` that keep the values which the pass has given them.
    """

    buffers: tuple[str, ...]
    frozen: tuple[str, ...]
    unsaved: tuple[str, ...]
    caches: tuple[str, ...]
    written: tuple[str, ...]
    lasting: tuple[str, ...]


def try_a_pass(
    module: nn.Module, make_a_pass: Callable[[], None], checksums: Checksums, group: BaseShardGroup, carries_all: bool
) -> FirstPass:
    """Makes a pass, and undoes what it has changed. All processes of the ``group`` must call it.

    A pass that writes trained parameters has initialised the model from data, as ActNorm does. Its other changes then stay too,
    or a flag would no longer say that this is done. Unless the run ``carries_all``, only the persistent buffers are restored.
    """
    unsaved = unsaved_buffers(module)
    before = checksums.marks(_all_tensors(module))
    copies = _copies(module, before, carries_all)
    make_a_pass()
    after = checksums.marks(_all_tensors(module))
    changed = changed_in_any_process(before, after, group)
    parameters = dict(module.named_parameters())
    # A parameter with another dtype or shape was converted, and has not moved.
    weights = [name for name in changed if name in parameters and before[name][:2] == after[name][:2]]
    written = [name for name in weights if parameters[name].requires_grad]
    frozen = [name for name in weights if name not in written]
    buffers = [name for name in changed if name not in parameters and name not in unsaved]
    restorable = {name: copies[name] for name in changed if name in copies and before[name].shape in ((), after[name].shape)}
    undone = restorable.keys() & {*buffers, *frozen}
    if written and carries_all:
        undone &= {*norm_buffers(module)}
    candidates = {name: each for name, each in restorable.items() if name in unsaved}
    moving = _moving_again(module, candidates, make_a_pass, checksums, group) if candidates else []
    _put(module, {name: restorable[name] for name in undone})
    if not written:
        _put(module, {name: restorable[name] for name in moving})
    caches = [name for name in changed if name in unsaved and name not in moving]
    lasting = [name for name in (*written, *frozen, *buffers) if name not in undone]
    return FirstPass(*map(tuple, (buffers, frozen, moving, caches, written, lasting)))


def changed_in_any_process(before: Mapping[str, TensorMark], after: Mapping[str, TensorMark], group: BaseShardGroup) -> list[str]:
    """Returns the names of ``before`` whose marks differ ``after``. A tensor that is gone has not changed."""
    if not before:
        return []
    differs = torch.tensor([int(after.get(name, mark) != mark) for name, mark in before.items()], device="cpu")
    return [name for name, has_changed in zip(before, group.max(differs).tolist(), strict=True) if has_changed]


def _all_tensors(module: nn.Module) -> dict[str, Tensor]:
    return untrained_tensors(module) | {name: each for name, each in module.named_parameters() if each.requires_grad}


def _copies(module: nn.Module, names: Collection[str], carries_all: bool) -> dict[str, Tensor]:
    """Copies the buffers to the host. If the run ``carries_all``, frozen weights follow, the small ones first."""
    unsaved = unsaved_buffers(module)
    chosen = {name: each for name, each in module.named_buffers() if name in names and (carries_all or name not in unsaved)}
    frozen = [(name, each) for name, each in module.named_parameters() if name in names and not each.requires_grad]
    room = MOST_COPIED_BYTES if carries_all else 0
    for name, each in sorted(frozen, key=lambda item: item[1].numel()):
        room -= each.numel() * each.element_size()
        if room >= 0:
            chosen[name] = each
    return {name: shard_of(each).to("cpu", copy=True) for name, each in chosen.items() if is_plain(each)}


def _moving_again(
    module: nn.Module, firsts: Mapping[str, Tensor], make_a_pass: Callable[[], None], checksums: Checksums, group: BaseShardGroup
) -> list[str]:
    """Returns the non-persistent buffers that a pass changes again if they have their ``firsts`` back.

    The others are caches. Something outside them remembers that they are filled, so they must keep their content.
    """
    filled = {name: module.get_buffer(name).detach().clone() for name in firsts}
    _put(module, firsts)
    before = checksums.marks({name: module.get_buffer(name) for name in firsts})
    make_a_pass()
    after = checksums.marks({name: module.get_buffer(name) for name in firsts})
    _put(module, filled)
    return changed_in_any_process(before, after, group)


@torch.no_grad()
def _put(module: nn.Module, shards: Mapping[str, Tensor]) -> None:
    live = untrained_tensors(module)
    for name, values in shards.items():
        shard_of(live[name]).copy_(values)
