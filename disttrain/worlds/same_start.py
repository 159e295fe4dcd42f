"""Makes tensors equal on all workers, like DDP's initial broadcast, but sends only those that differ.

Workers compare one hash of everything. If that differs, they compare a hash of each tensor. A transfer logs its size and its
progress. It goes through the world, so its bytes are counted. All workers must make the same calls.

:func:`sync_initial_state` runs before training. :func:`make_equal` serves later, for buffers and for replicas that have drifted.
"""

import hashlib
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

import torch
from rich.filesize import decimal
from torch import Tensor, nn

from disttrain.core.batching import in_batches
from disttrain.core.complex_pairs import as_reals
from disttrain.core.dtensors import gathered
from disttrain.core.errors import UserError
from disttrain.core.hashes import checksum, has_inner_tensors, sha256_of
from disttrain.core.log import logger
from disttrain.core.memory_formats import is_permuted
from disttrain.worlds.by_value import DTYPES, equal_up_to_rounding, is_frozen, sample_of
from disttrain.worlds.consoles import speaks_for_its_host
from disttrain.worlds.shards import overwrite
from disttrain.worlds.weighing import rank_ordered_mean
from disttrain.worlds.world import MixingRound, World

HASH_BYTES = 16
SAMPLED = 64
"""Entries of a tensor that are compared if its dtype differs."""
MESSAGE_BYTES = 4_000_000
"""The size of a transfer's messages. Each must arrive within the timeout, however large the model is."""
QUIET_BYTES = 1_000_000
"""Merging fewer bytes is not announced."""
SECONDS_BETWEEN_LINES = 10.0
"""The time between two log lines about a transfer's progress."""
MOST_RATIO = 1000.0
"""A worker's tensor counts as diverged if its largest entry exceeds both 1 and another worker's largest by this factor."""

Receivers = dict[str, tuple[int, ...]]
"""For each tensor that differs, the workers whose values are not worker 0's."""


class _Comparison(NamedTuple):
    receivers: Receivers
    widened: dict[str, Tensor]
    """float32 copies of the tensors that differ both in values and in dtypes. They are sent in place of those."""
    are_alike: bool
    """Whether all workers have the same dtypes and memory formats."""


@torch.no_grad()
def sync_initial_state(module: nn.Module, world: World, ignored: Collection[str] = ()) -> bool:
    """Gives every worker the parameters and buffers of worker 0, except those named in ``ignored``.

    If they are equal already, each worker sends 32 bytes. Untrained LoRA matrices that differ are drawn again, from one seed.
    Frozen weights and buffers may have different dtypes: bfloat16 on one GPU, float16 on another, and float32 on a CPU.
    Returns whether the workers are known to agree in all dtypes, and in the memory formats of what they train.

    Raises:
        UserError: on all workers, if their models differ in names, shapes or dtypes.
    """
    named = [*module.named_parameters(), *module.named_buffers()]
    tensors = {name: tensor for name, tensor in named if name not in ignored and tensor.layout == torch.strided}
    try:
        receivers, widened, are_alike = _compare(tensors, world)
    except UserError:  # buffers that are not saved may be caches, which have grown with each worker's inputs
        saved = {*module.state_dict(keep_vars=True), *dict(module.named_parameters())}  # wrappers rename saved keys
        receivers, widened, are_alike = _compare({name: tensor for name, tensor in tensors.items() if name in saved}, world)
    if receivers and _redraw_adapters(module, {name: tensors[name] for name in receivers}, world):
        receivers, widened, _ = _compare({name: tensors[name] for name in receivers}, world)
    if receivers:
        _send_initial_state(tensors, receivers, widened, world)
    return are_alike


def _send_initial_state(tensors: dict[str, Tensor], receivers: Receivers, widened: dict[str, Tensor], world: World) -> None:
    """Sends those of worker 0's tensors that differ, and logs why."""
    quantized = [name for name in receivers if hasattr(tensors[name], "quant_state") or has_inner_tensors(tensors[name])]
    if quantized:
        raise UserError(f"the workers' quantized weights differ, first in {quantized[0]}: load the same model on every host")
    frozen = [name for name in receivers if is_frozen(tensors[name])]
    if frozen and logs_for_host(world):
        logger.warning("the workers' frozen weights differ, first in %s: load the same revision on every host", frozen[0])
    fix = "" if frozen else " To avoid this, set one seed before the model is made, or load the same weights."
    sent = tensors | widened
    transfer = _Transfer(world, sum(sent[name].nbytes for name in receivers))
    reason = f"{len(receivers)} of {len(tensors)} tensors differ between the workers, first {next(iter(receivers))}"
    transfer.announce(reason, "worker 0 sends", fix)
    _copy(sent, receivers, transfer)
    _narrow(tensors, widened)


@torch.no_grad()
def make_equal(
    tensors: Mapping[str, Tensor], world: World, average: bool = False, what: str = "buffers", is_trusted: bool = True
) -> list[str]:
    """Overwrites the tensors that differ between workers with worker 0's; with ``average``, floats with their mean.

    A worker's floats do not count if it is not trusted, or if they are not finite or huge, unless that holds for all workers.
    Sharded tensors are gathered, a few at a time. Returns the names of the tensors that differed.
    """
    receivers, widened, _ = _compare(tensors, world)
    sent = {name: as_reals(tensors[name]) for name in receivers} | widened
    transfer = _Transfer(world, sum(sent[name].nbytes for name in receivers))
    if transfer.total_bytes >= QUIET_BYTES:
        transfer.announce(f"the workers' {what} differ", "merging")
    floats = {name: sent[name] for name in receivers if sent[name].is_floating_point()}
    to_copy = receivers
    if _merge_floats(list(floats.values()), transfer, average, is_trusted):
        to_copy = {name: ranks for name, ranks in receivers.items() if name not in floats}
    _copy(sent, to_copy, transfer)
    _narrow(tensors, widened)
    return list(receivers)


def _merge_floats(floats: Sequence[Tensor], transfer: "_Transfer", average: bool, is_trusted: bool) -> bool:
    """Overwrites tensors with the valid workers' mean, or without ``average`` with the first valid worker's values.

    Returns False if it has done nothing, because the caller can simply copy worker 0's.
    """
    if not floats:
        return False
    world = transfer.world
    is_valid = _is_valid_among_diverged(floats, world, is_trusted)
    if is_valid is None and not average:
        return False
    collective = world.mean if is_valid is None else partial(_merge_valid_rows, world, is_valid, average)
    for dtype in dict.fromkeys(tensor.dtype for tensor in floats):  # unlike a set, in the same order on all workers
        transfer.overwrite([tensor for tensor in floats if tensor.dtype == dtype], collective, dtype)
    return True


def _narrow(tensors: Mapping[str, Tensor], widened: Mapping[str, Tensor]) -> None:
    """Copies the float32 stand-ins of :func:`_compare` back into the tensors."""
    for name, values in widened.items():
        tensors[name].copy_(values)


def _is_valid_among_diverged(tensors: Sequence[Tensor], world: World, is_trusted: bool) -> bool | None:
    """Returns whether this worker's tensors are trusted, finite and not huge; None if that holds for all workers, or for none."""
    own = torch.tensor([[float(gathered(tensor).abs().max()) for tensor in tensors]], device="cpu")
    if not is_trusted:
        own.fill_(math.inf)
    own = own.nan_to_num(nan=math.inf, posinf=math.inf)
    peaks = world.gather(own)[0]  # [workers, tensors]
    limits = MOST_RATIO * peaks.amin(0).clamp(min=1)
    are_valid = (peaks <= limits).all(1)
    if are_valid.all() or not are_valid.any():
        return None
    return bool((own <= limits).all())


def _merge_valid_rows(world: World, is_valid: bool, average: bool, message: Tensor) -> Tensor:
    """Returns the mean, or the first, of the valid workers' messages. The other workers send NaN."""
    rows = world.gather(message if is_valid else torch.full_like(message, math.nan))[0]
    rows = rows[~rows.isnan().all(1)]
    if not len(rows):  # the valid workers have just left the elastic run
        return message
    return rank_ordered_mean(rows)[None] if average else rows[:1]


def logs_for_host(world: World) -> bool:
    """Returns whether this process logs for its host. Each host may have a console of its own."""
    return world.shard_group.is_leader and (world.rank == 0 or speaks_for_its_host())


# --- comparing ---------------------------------------------------------------------------------------------------------------


def _compare(tensors: Mapping[str, Tensor], world: World) -> _Comparison:
    """Finds the tensors that differ between workers. A tensor's *kind* is a text with its name, dtype and shape."""
    if not world.has_others or not tensors:
        return _Comparison({}, {}, are_alike=True)
    kinds = [_kind(name, tensor) for name, tensor in tensors.items()]
    kinds += [f"{name} {tensor.stride()}" for name, tensor in tensors.items() if tensor.requires_grad and is_permuted(tensor)]
    hashes = {name: bytes.fromhex(sha256_of({name: tensor}))[:HASH_BYTES] for name, tensor in tensors.items()}
    kinds_differ, values_differ = _differ([_hash("".join(kinds).encode()), _hash(b"".join(hashes.values()))], world)
    if not kinds_differ and not values_differ:
        return _Comparison({}, {}, are_alike=True)
    other_dtypes = _with_other_dtypes(tensors, world) if kinds_differ else {}
    only_rounded = {name for name, differs in other_dtypes.items() if not differs}
    differing_ranks = _differ(list(hashes.values()), world)
    receivers = {name: ranks for name, ranks in zip(tensors, differing_ranks, strict=True) if ranks and name not in only_rounded}
    widened = {name: tensors[name].to(torch.float32, copy=True) for name in receivers if name in other_dtypes}
    return _Comparison(receivers, widened, are_alike=not kinds_differ)


def _with_other_dtypes(tensors: Mapping[str, Tensor], world: World) -> dict[str, bool]:
    """Maps the name of each tensor whose dtype differs between workers to whether its values differ by more than rounding.

    Raises a UserError on all workers if anything else differs: names, shapes, what is trained, or the values of frozen weights.
    """
    exact = [_kind(name, tensor) for name, tensor in tensors.items()]
    # The loose kinds must agree. They leave out the dtype where it may differ, which is in floats that are not trained.
    loose = []
    for name, tensor in tensors.items():
        dtype_must_agree = tensor.requires_grad or tensor.dtype not in DTYPES
        loose.append(_kind(name, tensor, with_dtype=dtype_must_agree))
    everybody = world.exchange_metadata({"exact": exact, "loose": loose})
    exacts = [metadata["exact"] for metadata in everybody]
    for index, kinds in enumerate(zip_longest(*(metadata["loose"] for metadata in everybody))):
        if len(set(kinds)) > 1:
            raise UserError(_first_difference([exact_kinds[index:] for exact_kinds in exacts]))
    indices = {name: index for index, name in enumerate(tensors) if len({kinds[index] for kinds in exacts}) > 1}
    if not indices:  # the worker that differed has just left the elastic run
        return {}
    samples = world.gather(torch.stack([sample_of(gathered(tensors[name]), SAMPLED) for name in indices])[None])[0]
    are_close = equal_up_to_rounding(samples, samples[:1]).all(0)
    differ = dict(zip(indices, (~are_close).tolist(), strict=True))
    for name, index in indices.items():
        if differ[name] and is_frozen(tensors[name]):  # a cast would not make them equal
            raise UserError(_first_difference([kinds[index:] for kinds in exacts]))
    return differ


def _kind(name: str, tensor: Tensor, with_dtype: bool = True) -> str:
    dtype = str(tensor.dtype).removeprefix("torch.") if with_dtype else "floats"
    return f"{name} ({dtype} {list(tensor.shape)})"


def _hash(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:HASH_BYTES]


def _differ(hashes: Sequence[bytes], world: World) -> list[tuple[int, ...]]:
    """Returns, for each hash, the workers whose hash is not worker 0's."""
    mine = torch.frombuffer(bytearray(b"".join(hashes)), dtype=torch.uint8)
    everybody = world.gather(mine[None])[0].view(-1, len(hashes), HASH_BYTES)
    unequal = (everybody != everybody[0]).any(2).T.tolist()
    return [tuple(rank for rank, differs in enumerate(row) if differs) for row in unequal]


def _first_difference(everybody: list[list[str]]) -> str:
    """Returns the error message for the first kind in which a worker differs from worker 0."""
    rank = next(rank for rank, kinds in enumerate(everybody) if kinds != everybody[0])
    pairs = zip_longest(everybody[0], everybody[rank], fillvalue="nothing more")
    first, other = next(pair for pair in pairs if pair[0] != pair[1])
    return f"the workers' models differ: worker 0 has {first} where worker {rank} has {other}; build the same model on every host"


# --- LoRA --------------------------------------------------------------------------------------------------------------------


def _redraw_adapters(module: nn.Module, differing: Mapping[str, Tensor], world: World) -> bool:
    """Draws the untrained LoRA matrices among ``differing`` alike on all workers; returns whether there were any.

    A script that calls ``get_peft_model`` before anything has set a seed has other matrices A on each worker. While B is zero,
    any draw from the same distribution is as good. The seed is a hash of worker 0's draw, so a seeded script stays reproducible.
    """
    fresh = {id(matrix) for matrix in _fresh_adapters(module)}
    mine = torch.tensor([[id(tensor) in fresh for tensor in differing.values()]], dtype=torch.uint8, device="cpu")
    everywhere = world.gather(mine)[0].all(0).tolist()
    matrices = [tensor for tensor, is_fresh in zip(differing.values(), everywhere, strict=True) if is_fresh]
    if not matrices:
        return False
    seed = torch.tensor([[checksum(matrices[0], "first")]], device="cpu")
    generator = torch.Generator().manual_seed(int(world.broadcast(seed)))
    for matrix in matrices:
        uniform = torch.rand(matrix.shape, generator=generator, dtype=torch.float32, device="cpu")
        matrix.copy_(uniform.sub_(0.5).mul_(2 * _bound(matrix)))  # one rounding, so all processors give the same bits
    if logs_for_host(world):
        logger.info("%d untrained LoRA matrices differed between the workers: all have drawn them again from one seed, "
                    "instead of sending %s", len(matrices), decimal(sum(each.nbytes for each in matrices)))  # fmt: skip
    return True


def _fresh_adapters(module: nn.Module) -> Iterator[Tensor]:
    """Yields the matrices A of PEFT's LoRA layers that are as its default leaves them: A uniform within a bound, and B zero."""
    for layer in module.modules():
        downs = getattr(layer, "lora_A", None)
        ups = getattr(layer, "lora_B", None)
        if not isinstance(downs, nn.ModuleDict) or not isinstance(ups, nn.ModuleDict):
            continue
        for name, down in downs.items():
            matrix = getattr(down, "weight", None)
            if not isinstance(matrix, Tensor) or name not in ups:
                continue
            if any(parameter.any() for parameter in ups[name].parameters()):  # B is not zero
                continue
            reach = float(matrix.abs().max()) / _bound(matrix)
            if 0.7 < reach < 1.01:  # a uniform draw comes near the bound, and bfloat16 may round beyond it
                yield matrix


def _bound(matrix: Tensor) -> float:
    """Returns the bound of torch's default for a layer's weights, 1/√fan_in."""
    return float(matrix[0].numel() ** -0.5)


# --- sending -----------------------------------------------------------------------------------------------------------------


class _Transfer:
    """Overwrites tensors by messages of a fixed size, and reports the progress once it has been announced."""

    def __init__(self, world: World, total_bytes: int) -> None:
        self.world = world
        self.total_bytes = total_bytes
        self._done_bytes = 0
        self._reports = False
        self._started_at = time.monotonic()
        self._reported_at = self._started_at

    def announce(self, reason: str, action: str, fix: str = "") -> None:
        self._reports = logs_for_host(self.world)
        if self._reports:
            logger.info("%s: %s %s.%s", reason, action, decimal(self.total_bytes), fix)

    def overwrite(self, tensors: Sequence[Tensor], primitive: Callable[[Tensor], Tensor], dtype: torch.dtype) -> None:
        """Passes the tensors' memory, viewed as ``dtype``, through the collective ``primitive``, and writes the result back."""
        for batch in in_batches(tensors, lambda each: each.nbytes, MESSAGE_BYTES):  # every message costs a round trip
            parts = [gathered(tensor.detach()).cpu().contiguous().reshape(-1).view(dtype) for tensor in batch]
            packed = torch.cat(parts)
            for message in packed.split(MESSAGE_BYTES // dtype.itemsize):
                message.copy_(primitive(message[None]).view(-1))
                self._advance(message.nbytes)
            for tensor, part in zip(batch, packed.split([len(part) for part in parts]), strict=True):
                overwrite(tensor, part.clone().view(tensor.dtype).view(tensor.shape))  # a clone is aligned for any dtype

    def _advance(self, num_bytes: int) -> None:
        self._done_bytes += num_bytes
        now = time.monotonic()
        seconds = now - self._started_at
        if not self._reports:
            return
        if self._done_bytes == self.total_bytes:
            logger.info("transferred %s in %.0f s", decimal(self.total_bytes), seconds)
        elif now - self._reported_at >= SECONDS_BETWEEN_LINES:
            self._reported_at = now
            share = self._done_bytes / self.total_bytes
            logger.info("transferred %s of %s (%.0f %%), about %.0f s left", decimal(self._done_bytes), decimal(self.total_bytes),
                        100 * share, seconds / share - seconds)  # fmt: skip


def _copy(tensors: Mapping[str, Tensor], receivers: Receivers, transfer: _Transfer) -> None:
    """Sends each of worker 0's tensors to the workers that lack it, and to no other."""
    world = transfer.world
    # Tensors with the same receivers travel together. Unlike a set, the dict has the same order on all workers.
    for ranks in dict.fromkeys(receivers.values()):
        lacking = [tensors[name] for name, others in receivers.items() if others == ranks]
        if world.elastic or len(ranks) == world.size - 1:  # an elastic world has no exchange between pairs
            transfer.overwrite(lacking, world.broadcast, torch.uint8)
        else:
            # Row r names the worker from which worker r receives. A worker that names itself causes no message.
            senders = torch.tensor([[0 if rank in ranks else rank] for rank in range(world.size)], device="cpu")
            transfer.overwrite(lacking, partial(world.exchange, round=MixingRound(senders)), torch.uint8)
