"""Chooses the route for a run whose processes all share one sharded model."""

from typing import Any

import torch.distributed as dist

from disttrain.core.log import logger
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.routes.base import GradientRoute
from disttrain.routes.fsdp2.counting import count_exchanges, has_own_collectives
from disttrain.routes.full_shard.route import ON_ONE_HOST, route_for_a_full_shard
from disttrain.routes.program_traffic import ranks_by_the_launcher
from disttrain.strategies.base import StrategyConfig
from disttrain.strategies.every_step import InGroupsConfig


def route_for_one_mesh(
    weights: ShardedWeights, config: StrategyConfig, seed: int, spans_hosts: bool, precision: str | None = None
) -> GradientRoute:
    """Returns the route of a full shard, and says what it does. Under ``ddp``, FSDP's collectives stay, and are only counted.

    All processes must call it. The route ends with the ``weights``.
    """
    traffic = weights.world.traffic
    if isinstance(config, InGroupsConfig) and weights.shard_group.size > 1:
        route = route_for_a_full_shard(weights.module, config, traffic, seed, precision)
        if route is not None:
            weights.undo.callback(route.close)
            logger.info(f"{config.name}: {route.description}")
            route.include_other_models()
            return route
        logger.warning(ON_ONE_HOST.format(name=config.name))
    if spans_hosts and not has_own_collectives(weights.module):
        trained: Any = next(iter(weights.parameters.values()))
        count_exchanges(weights.module, trained.device_mesh, traffic)
    plain = GradientRoute()
    if spans_hosts:
        plain.nearby = ranks_by_the_launcher() or frozenset([dist.get_rank()])
    return plain
