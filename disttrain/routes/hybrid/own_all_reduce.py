"""The route of the strategy ``ddp`` on a hybrid mesh. It leaves the mean to FSDP's own all-reduce, and counts its bytes."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor, nn

from disttrain.core.wrapping import replaced
from disttrain.routes.fsdp2.inner import FSDPGroup
from disttrain.routes.hybrid.in_backward import HybridRoute
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.routes.hybrid.proof import ReductionProof
from disttrain.routes.hybrid.replicas import ReplicaSwitch
from disttrain.strategies.base import Strategy
from disttrain.worlds.traffic import Moment, all_reduce_wire_bytes, moment_on
from disttrain.worlds.world import World


class OwnAllReduce(HybridRoute):
    """Lets FSDP average the replicas' gradients, and falls back on the base class in steps that need a weighted mean.

    Each forward pass sets the switch. If FSDP has averaged, the other overrides skip the base class's sending, and its check for
    missing gradients.
    """

    _is_averaged = False  # whether FSDP has averaged the present gradients
    _has_left_a_step = False

    def __init__(self, module: nn.Module, strategy: Strategy, part: OwnShards, proof: ReductionProof, undo: ExitStack) -> None:
        super().__init__(module, strategy, part, proof, undo)
        self._switch = proof.switch
        for group in self._switch.groups:
            _CountedAllReduce(group, strategy.world, self._switch, undo)  # installs itself in the group

    @property
    def needs_all_workers(self) -> bool:
        return self._has_left_a_step

    def _count_equally(self) -> bool:
        """Returns whether all shard groups have the same weight in this step's mean, as FSDP's all-reduce assumes."""
        return self.strategy.context.gradient_weights is None and (self._loop is None or self._loop.has_even_shares)

    def _before_forward(self, fsdp_module: nn.Module, arguments: Any) -> None:
        must_be_apart = not self._count_equally()
        if self._switch.are_apart != must_be_apart:
            self._switch.keep_apart(must_be_apart)
        super()._before_forward(fsdp_module, arguments)

    def _after_reduction(self, parameter: Tensor) -> None:
        if self._switch.are_apart:
            super()._after_reduction(parameter)
        else:
            self._is_averaged = True
            self._missing_here = []
            self._has_left_a_step = True

    @property
    def are_means(self) -> bool:
        return self._is_averaged or super().are_means

    def _complete_the_exchange(self, has_gradients: bool) -> None:
        if self._is_averaged:
            self._is_averaged = False
        else:
            super()._complete_the_exchange(has_gradients)


class _CountedAllReduce:
    """Counts the bytes and seconds of one FSDP module's all-reduce, which lies between its reduce-scatter and FSDP's hook.

    It wraps the reduce-scatter of FSDP's parameter ``group`` only to learn when the all-reduce starts.
    On a GPU, the seconds include those that FSDP hides behind another module's computation.
    """

    _start: Moment

    def __init__(self, group: FSDPGroup, world: World, switch: ReplicaSwitch, undo: ExitStack) -> None:
        self._inner = group.reduce_scatter
        self._world = world
        undo.enter_context(replaced(group, "reduce_scatter", self))
        undo.enter_context(group.around_reducing(self._post_backward))
        switch.after_all_reduce[group] = self._after_all_reduce

    def _post_backward(self, original: Callable[..., None], /, *arguments: Any) -> None:
        self._start = moment_on(self._world.device)  # for a replica of one process, where no reduce-scatter follows
        original(*arguments)

    def allocate(self, size: Sequence[int], **options: Any) -> Tensor:
        return self._inner.allocate(size, **options)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        result = self._inner(*arguments, **options)
        self._start = moment_on(self._world.device)
        return result

    def _after_all_reduce(self, gradients: Tensor) -> None:
        world = self._world
        num_bytes = world.shard_group.size * gradients.nbytes  # traffic is counted for the worker, whose processes all send
        world.traffic.add(num_bytes, all_reduce_wire_bytes(num_bytes, world.size))
        world.traffic.has_waited(self._start, moment_on(world.device))
