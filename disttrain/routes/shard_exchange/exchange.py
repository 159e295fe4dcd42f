"""The two collectives of a full shard, for a route that takes them from a sharding library.

The library reduces some parameters together, such as a layer's. For each such set, a route makes a ``GradientBucket``, and calls
:meth:`FullShard.reduce_scatter_`. Before an all-gather, it lets `passes.py` look for changed weights, and refreshes their copy in
`weights.py`. It then takes the rows from that copy, and calls :meth:`FullShard.gather_inside_`.

On a CPU, both block. On a GPU, they are queued on the caller's stream (``Lane.run``), so they overlap with computing wherever the
library's own would.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from contextlib import nullcontext
from functools import lru_cache, partial

import torch
from torch import Tensor

from disttrain.compression import Cast, Compressor, NoFeedback, RowColumn
from disttrain.compression.exact.sizes import range_of_bits
from disttrain.compression.means.compressed_mean import CompressedMeanConfig
from disttrain.compression.means.grouped_mean import Packing, packing_for
from disttrain.compression.messages.shards import Planner, RowOfShards, plan_messages
from disttrain.compression.power_sgd import PowerSGD
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.core.errors import UserError
from disttrain.core.formatting import readable_bytes
from disttrain.core.log import logger
from disttrain.core.tensors import copy_each_
from disttrain.core.versions import migration
from disttrain.routes.shard_exchange.gradients import GradientBucket
from disttrain.routes.shard_exchange.hosts import HostGroups, gather_whole
from disttrain.strategies.every_step import DDPCastConfig, InGroupsConfig
from disttrain.worlds.process.memory import available_bytes, installed_bytes
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.traffic import all_to_all_wire_bytes
from disttrain.worlds.world import World

PLANS = 256
"""The number of plans that are kept. A model's equal layers share one."""
STATE_BYTES = 16
"""The assumed bytes for each entry of an own shard: weight, gradient and AdamW's state in float32."""
SHARE_FOR_STATE = 0.5
"""Sums wait for a step's last pass only if they fit into this share of a device's memory, beside the copy and that state."""
SMALL_GROUPS = (
    "the hosts have {sizes} processes. The processes that average their gradients first, and that share a copy of the weights, "
    "must be equal groups. So each group has only {per_host}. A host then sends up to {factor} times the bytes, and a copy takes "
    "up to {factor} times the memory in each process. Give all hosts equally many processes"
)
NO_ROOM = (
    "the copy of the weights needs {needed} in each process, because groups of {per_host} share one, and a device has no room "
    "for that: {cure}, or set strategy.weight_bits=no_copy"
)
IN_FLOAT32 = (
    "note: the weights are gathered in float32, so a step's change takes {wide} bits for each, depending on the learning rate. "
    "In bfloat16 it would take {narrow}, and the gathered weights half the memory: {cure}"
)
HOW_WEIGHTS_TRAVEL = "the weights' changes travel without loss"
EACH_PASS = "note: the loop accumulates gradients, and each pass sends them between the hosts, because {reason}"


def processes_per_host(world: World, config: InGroupsConfig) -> int:
    """Returns how many processes of a ``world`` share a copy of the weights; all of them on a single host."""
    return config.group_size or (world.hosts.group_size_in_any_order if world.hosts.are_several else world.size)


class FullShard:
    """Replaces the reduce-scatter and the all-gather among the processes of a ``world``, which must know its hosts.

    All processes must make the same calls, from one thread at a time.

    Attributes:
        loss_scale: returns the factor by which the present loss was multiplied, if there is a scaler.
        proven: the settings for which a route has compared these collectives with its library's.
    """

    loss_scale: Callable[[], Tensor | float] | None = None

    def __init__(self, world: World, config: InGroupsConfig, seed: int = 0) -> None:
        if isinstance(getattr(config, "compressor", None), PowerSGD):
            raise UserError("the compressor power_sgd needs a whole model, and this one is sharded: use another")
        self.world = world
        self.config = config
        self.hosts = HostGroups(world, processes_per_host(world, config))
        self.plan: Planner = lru_cache(PLANS)(plan_messages)
        self.keeps_a_copy = config.weight_bits != "no_copy"
        self._gradient_config = compression_of_gradients(config)
        self.proven: set[Hashable] = set()
        self._seed = seed
        self._gradients: dict[str, GradientBucket] = {}  # by the name of each of its shards
        self._deferring: dict[GradientBucket, None] = {}  # the buckets whose sums wait, in the order of their first pass
        self._restored: dict[str, Tensor] = {}  # the saved states of buckets that have not been reduced yet
        self._logged: set[str] = set()
        self._weight_bytes = 0  # the changes that a host has sent since the last call of `cast_bytes`
        self._has_small_groups = config.group_size is None and self.hosts.per_host < max(world.hosts.sizes, default=0)
        if self._has_small_groups:
            self._warn_of_small_groups()

    def _warn_of_small_groups(self) -> None:
        sizes = sorted(set(self.world.hosts.sizes), reverse=True)
        per_host = self.hosts.per_host
        self.warn(SMALL_GROUPS.format(sizes=" and ".join(map(str, sizes)), per_host=per_host, factor=sizes[0] // per_host))

    # --- gradients -----------------------------------------------------------------------------------------------------

    def gradient_bucket(self, rows: Sequence[RowOfShards], like: Tensor, exactly: bool = False) -> GradientBucket:
        """Returns a bucket that has these shards. It replaces, with their error feedback, any buckets that have only some.

        With ``exactly``, it has no others. What is compressed together then does not depend on earlier steps.
        """
        shards = rows[self.hosts.host]
        bucket = self._gradients.get(shards[0].name)
        if bucket is not None and (bucket.shards == shards or (not exactly and bucket.has_all(shards))):
            return bucket
        replaced = {self._gradients[shard.name] for shard in shards if shard.name in self._gradients}
        self._gradients = {name: each for name, each in self._gradients.items() if each not in replaced}
        if any(each.states for each in replaced):
            self.log_once("note: other parameters are reduced together now, so their error feedback begins anew")
        new_bucket = partial(GradientBucket, self.hosts, rows, self._gradient_config, self.plan, like, self._seed)
        bucket = new_bucket()
        self._gradients |= dict.fromkeys((shard.name for shard in shards), bucket)
        self._restore(bucket, new_bucket)
        return bucket

    def reduce_scatter_(
        self, bucket: GradientBucket, own: Tensor, buffer: Tensor, factor: float, names: Sequence[str], defers: bool = False
    ) -> dict[str, Tensor]:
        """Writes ``factor`` times the sum of all processes' gradients for this process into ``own [n]``.

        Args:
            buffer: this process's gradients ``[N, n]`` for all processes. It is overwritten.
            names: those of the bucket's shards that the buffer has, in its order.
            defers: whether the sums for other hosts wait for a later pass. Until then, ``own`` gets only this host's sum.

        Returns:
            What the caller must still add to the gradients of shards that only earlier passes had, by their names.
        """
        late: dict[str, Tensor] = self.hosts.across.run(
            partial(self._reduce_scatter_, bucket, own, buffer, factor, names, defers)
        )
        return late

    def _reduce_scatter_(
        self, bucket: GradientBucket, own: Tensor, buffer: Tensor, factor: float, names: Sequence[str], defers: bool
    ) -> dict[str, Tensor]:
        others = self.hosts.sum_inside_(own, buffer, factor)
        if not defers and not bucket.has_deferred_sums and list(names) == [shard.name for shard in bucket.shards]:
            bucket.add_received_(own, others, self.present_scale())
            return {}
        bucket.defer(others, names)
        if defers:
            self._deferring[bucket] = None
            return {}
        self._deferring.pop(bucket, None)
        received = bucket.send_deferred(self.present_scale())
        present = [received.pop(name) for name in names]
        torch._foreach_add_(own.split([len(each) for each in present]), present)
        return received

    def present_scale(self) -> Tensor | float | None:
        return None if self.loss_scale is None else self.loss_scale()

    @property
    def has_deferred_sums(self) -> bool:
        return bool(self._deferring)

    def send_deferred(self) -> dict[str, Tensor]:
        """Sends the sums of buckets that the last pass has left out. Returns what the caller must add to their gradients."""
        late: dict[str, Tensor] = {}
        for bucket in self._deferring:
            for name, received in self.hosts.across.run(partial(bucket.send_deferred, self.present_scale())).items():
                # A name may come twice, because a bucket that was replaced still has deferred sums.
                late[name] = late[name] + received if name in late else received
        self._deferring.clear()
        return late

    def drop_deferred(self, names: Collection[str]) -> None:
        """Forgets the sums that wait for these shards, because the loop has dropped their gradients."""
        for bucket in list(self._deferring) if names else ():
            bucket.drop_deferred(names)
            if not bucket.has_deferred_sums:
                del self._deferring[bucket]

    def zero_deferred_where(self, flags: Mapping[str, Tensor]) -> None:
        """Zeroes the sums that wait for each shard whose flag is true. The host does not read the flags."""
        for name, flag in flags.items():
            self._gradients[name].zero_deferred_where(name, flag)

    def can_defer(self, trained_entries: int, copy_bytes: int) -> bool:
        """Returns whether sums may wait for a step's last pass, and says so if not. The sizes are those of this process.

        It goes by arithmetic, and not by the free memory, so that a resumed run decides alike.
        """
        deferred_bytes = 4 * (self.hosts.num_hosts - 1) * trained_entries
        room = SHARE_FOR_STATE * installed_bytes(self.world.device, self.hosts.per_host)
        is_short = self.hosts.in_any_process(deferred_bytes + copy_bytes + STATE_BYTES * trained_entries > room)
        if is_short or not self.keeps_a_copy:
            why = "would leave little memory" if self.keeps_a_copy else "are not kept under weight_bits=no_copy"
            self.log_once(EACH_PASS.format(reason=f"their sums, {readable_bytes(deferred_bytes)} in each process, {why}"))
            return False
        self.log_once(f"note: the loop accumulates gradients. Their sums wait for a step's last pass, which takes "
                       f"{readable_bytes(deferred_bytes)} in each process")  # fmt: skip
        return True

    # --- weights -------------------------------------------------------------------------------------------------------

    def refuse_a_copy_without_room(self, copy_bytes: int) -> None:
        """Raises a UserError in all processes if the copy alone exceeds the free memory of any."""
        device = self.world.device
        sharers = 1 if device.type == "cuda" else max(1, self.world.hosts.workers_here)
        if self.hosts.in_any_process(copy_bytes * sharers > available_bytes(device)):
            cure = "give all hosts equally many processes" if self._has_small_groups else "use more GPUs in each host"
            raise UserError(NO_ROOM.format(needed=readable_bytes(copy_bytes), per_host=self.hosts.per_host, cure=cure))

    def note_float32(self, entries_by_dtype: Counter[torch.dtype], cure: str) -> None:
        """Says once what bfloat16 would save, if most trained weights travel in float32."""
        if 2 * entries_by_dtype[torch.float32] > entries_by_dtype.total() and self.keeps_a_copy:
            self.log_once(IN_FLOAT32.format(wide=range_of_bits(torch.float32), narrow=range_of_bits(torch.bfloat16), cure=cure))

    def count_changes(self, num_bytes: Tensor) -> None:
        """Counts the ``num_bytes [H, G]`` that each process is about to send to each of its peers. They differ inside a host."""
        hosts = self.world.hosts
        self._weight_bytes += int(num_bytes[self.hosts.host].sum()) * (self.hosts.num_hosts - 1)
        if hosts.are_several:
            is_here = num_bytes.new_tensor(hosts.numbers)[self.hosts.ranks] == hosts.own
            peers_elsewhere = (~is_here).sum(0)
            self.world.traffic.add_between_hosts(hosts.copies * int((num_bytes * is_here * peers_elsewhere).sum()))

    def cast_bytes(self, entries: int) -> int:
        """Returns what a host would send under ddp_cast for so many gradients, and for the weights since the last call."""
        weight_bytes, self._weight_bytes = self._weight_bytes, 0
        return all_to_all_wire_bytes(2 * entries, self.hosts.num_hosts) + weight_bytes

    def whole_rows(self, own: Tensor) -> Tensor:
        """Returns the ``own [n]`` of all processes that this one handles, as ``[H, n]``, without a copy of the weights."""
        rows: Tensor = self.hosts.across.run(partial(gather_whole, self.hosts, own))
        return rows

    def gather_inside_(self, buffer: Tensor, rows: Tensor) -> None:
        """Fills ``buffer [N, n]`` with the ``rows [H, n]`` of this host's processes. Both are bytes."""

        def gather() -> None:
            with torch.inference_mode() if buffer.is_inference() else nullcontext():  # a lane's thread has no such mode
                self.hosts.gather_inside_(buffer, rows)

        self.hosts.across.run(gather)

    # --- states and messages -------------------------------------------------------------------------------------------

    @property
    def keeps_errors(self) -> bool:
        return not isinstance(self._gradient_config.feedback, NoFeedback)

    def state(self) -> dict[str, Tensor]:
        """Returns this process's error feedback, by names that match only among the same processes. The copy is never saved."""
        states = dict(self._restored)
        for bucket in dict.fromkeys(self._gradients.values()):
            states |= self._named_states(bucket)
        return states

    def restore(self, saved: Mapping[str, Tensor]) -> None:
        """Restores :meth:`state`. Without a state for these processes, error feedback begins anew."""
        self._gradients.clear()
        self._deferring.clear()
        kept = {name: state for name, state in saved.items() if name.endswith(self._process)}
        if len(kept) < len(saved):
            kept |= migration("shard_groups").of_other_groups(saved, self.world)
        self._restored = {name: state.to("cpu", copy=True) for name, state in kept.items()}
        if len(self._restored) < len(saved):
            self.log_once("note: the processes have changed since the checkpoint, so error feedback begins anew")

    @property
    def _process(self) -> str:
        hosts = self.hosts
        places = "" if hosts.are_consecutive else f" with the ranks {hosts.ranks.tolist()}"
        return f" in process {self.world.rank} of {hosts.num_hosts} x {hosts.per_host}{places}"

    def _named_states(self, bucket: GradientBucket) -> dict[str, Tensor]:
        return {f"{kind} for {bucket.shards[0].name}{self._process}": state for kind, state in bucket.states.items()}

    def _pop_saved(self, suffix: str) -> dict[str, Tensor]:
        return {name.removesuffix(suffix): self._restored.pop(name) for name in list(self._restored) if name.endswith(suffix)}

    def _restore(self, bucket: GradientBucket, new_bucket: Callable[..., GradientBucket]) -> None:
        live = bucket.states
        place = f"{bucket.shards[0].name}{self._process}"
        saved = self._pop_saved(f" for {place}")
        if of_0_5 := self._pop_saved(f" of {place}"):
            saved = migration("shard_tiles").in_todays_tiles(of_0_5, bucket, new_bucket)
        elif self._restored and not saved:
            saved = migration("shard_groups").in_todays_groups(self._restored, bucket, self, self._gradient_config)
        if {kind: state.shape for kind, state in saved.items()} == {kind: state.shape for kind, state in live.items()}:
            copy_each_(list(live.values()), [saved[kind] for kind in live])
        elif saved:
            self.log_once("note: the checkpoint's error feedback is of another strategy or model, so it begins anew")

    def description(self, copy_bytes: int) -> str:
        """Says what travels between the hosts, and what a process needs for its part of the copy."""
        weights = "weights travel whole in every gather, because no copy of them is kept"
        if self.keeps_a_copy:
            weights = (f"{HOW_WEIGHTS_TRAVEL}. Their copy takes {readable_bytes(copy_bytes)} in each process; "
                       "strategy.weight_bits=no_copy saves that memory")  # fmt: skip
        return f"the model stays sharded over {self.how_gradients_travel}, and {weights}"

    @property
    def how_gradients_travel(self) -> str:
        """Begins with the number of processes."""
        hosts = self.hosts
        how = f"in {self.config.dtype}" if isinstance(self.config, DDPCastConfig) else _in_bits(self._gradient_config.compressor)
        if self.keeps_errors:
            how += f" with error feedback ({self._gradient_config.feedback.name})"
        kind = "hosts" if len(self.world.hosts.sizes) == hosts.num_hosts else "groups"
        return f"{self.world.size} processes in {hosts.num_hosts} {kind}. Between those, gradients travel {how}"

    def log_once(self, text: str, level: int = logging.INFO) -> None:
        if text not in self._logged and logs_for_host(self.world):
            logger.log(level, "%s", text)
        self._logged.add(text)

    def warn(self, text: str) -> None:
        self.log_once(text, logging.WARNING)


def compression_of_gradients(config: InGroupsConfig) -> CompressedMeanConfig:
    """Returns the compressor and the feedback for gradients."""
    if isinstance(config, DDPCastConfig):
        return CompressedMeanConfig(compressor=Cast(dtype=config.dtype), feedback=NoFeedback())
    assert isinstance(config, CompressedMeanConfig)
    if packing_for(config) is not Packing.TILES:
        return config
    assert isinstance(config.compressor, RowColumn)
    return config.model_copy(update={"compressor": RowColumnInTiles(bits=config.compressor.bits)})


def _in_bits(compressor: Compressor) -> str:
    if not isinstance(compressor, RowColumn):
        return f"compressed by {compressor}"
    return "in 1 bit" if compressor.bits == 1 else f"in {compressor.bits} bits"
