"""Presents one process's FSDP shards to a strategy as its model.

That serves fixed hosts with equally many processes. Each process averages the gradients of its shards with its peers in the other
hosts. The strategy never moves weights, so its vector has no memory.
"""

from torch import Tensor, nn

from disttrain.core.dtensors import fsdp_modules_of, shard_of
from disttrain.core.parameters import Layout, lay_out
from disttrain.routes.fsdp2.model import ShardedModel
from disttrain.routes.parameters import vector_without_memory
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import DelegatesGradients
from disttrain.worlds.model_part import ModelPart
from disttrain.worlds.shard_group import ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld


class OwnShards(ModelPart):
    """This process's shards of a ``module``. Raises a ValueError if the module is not sharded over the ``shard_group``.

    The strategy sees this object as ``world.part``, and asks it whatever concerns the whole model.

    Attributes:
        fsdp_modules: for each trained parameter's name, the module with which FSDP gathers and reduces it.
        layout: the shards' slices of ``x``, sorted by FSDP module. FSDP usually reduces them in the reverse of this order.
        x: the strategy's vector ``[1, d]``. It has no memory, and only gives shape, dtype and device.
    """

    has_all_rows = False  # a message has only some rows of each matrix

    def __init__(self, module: nn.Module, shard_group: ShardGroup, model: ShardedModel | None = None) -> None:
        self.shard_group = shard_group
        self.model = model or ShardedModel(module, shard_group)
        modules = fsdp_modules_of(module)
        trained = self.model.trained
        # Outer modules come first, so the innermost one that has a parameter wins.
        innermost = {parameter: number for number, fsdp_module in enumerate(modules) for parameter in fsdp_module.parameters()}
        names = sorted(trained, key=lambda name: innermost[trained[name]])
        self.fsdp_modules: dict[str, nn.Module] = {name: modules[innermost[trained[name]]] for name in names}
        self.layout = lay_out([(name, shard_of(trained[name])) for name in names])
        self._whole = lay_out(list(trained.items()))
        self.x = vector_without_memory(self.layout, self.model.like.dtype, self.model.like.device)

    def show_to(self, world: ShardedWorld) -> None:
        world.part = self

    def whole(self, layout: Layout) -> Layout:
        """Returns the layout that the unsharded model would have."""
        return self._whole

    def norms(self, **vectors: Tensor) -> dict[str, float]:
        """Returns no norms for the strategy's metrics, because each would take a collective."""
        return {}


def describe_the_shards(strategy: Strategy, model: ShardedModel) -> None:
    """Tells a strategy about a sharded model, before it begins."""
    strategy.context.parameters_outside_vector = model.trained
    strategy.context.weights_have_16_bits = model.like.element_size() == 2


def own_shards_of(strategy: Strategy) -> OwnShards | None:
    """Returns the shards on which a strategy that has begun, or its delegate, averages gradients."""
    delegated = strategy.shards if isinstance(strategy, DelegatesGradients) else None
    part = (delegated or strategy).world.part
    return part if isinstance(part, OwnShards) else None
