"""Starts a strategy at a site of an elastic run. It compares itself with the run's first site, because others come and go."""

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment, attach
from disttrain.driver.balance.allocation import Row
from disttrain.driver.balance.balancer import Balancer
from disttrain.elastic_runs.driver.attachment import ElasticAttachment, attach_to_shards
from disttrain.elastic_runs.sites.repeated_rows import warn_of_repeats
from disttrain.integrations.beginning import Starter, begin_alone, importance_of
from disttrain.integrations.request import Request
from disttrain.integrations.shard_groups import ShardedStarter
from disttrain.strategies import LocalConfig, Strategy
from disttrain.worlds import TorchWorld
from disttrain.worlds.sharded_world import ShardedWorld


class SiteStarter(Starter):
    """Starts a strategy at a site with a whole model. In lists of sizes, the first site's comes first, and this one's last."""

    needs_ddp = False

    def _check_world(self) -> None:
        """Checks nothing, because the number of sites changes."""

    def _attach(self, strategy: Strategy, seed: int) -> Attachment:
        assert isinstance(self.world, TorchWorld)
        return attach(self.model, strategy, self.world, seed, self.request.scaler, driver=ElasticAttachment)

    def _weigh_workers(self, balancer: Balancer) -> None:
        super()._weigh_workers(balancer)
        request = self.request
        # In a private run, the balancer knows no other site's size.
        if self.world.is_private and self.world.shard_group.is_leader and request.samples:
            samples_seen = (request.steps or 0) * (request.batch_size or 0)
            warn_of_repeats(samples_seen, request.samples, "add data, or agree on fewer steps")

    def _exchange_sizes(self, own: dict[str, Any]) -> list[dict[str, Any]]:
        """A private run hides the sizes of data, so its first site reports one sample. Weights are relative, so that will do."""
        if not self.world.is_private:
            return super()._exchange_sizes(own)
        first = self.world.exchange_metadata(own | {"samples": own["samples"] and 1})[0]
        if first["samples"] and not own["samples"]:
            raise UserError(
                f"{self.world.label(0)} is weighted by the size of its data, which a private run hides from the other "
                "sites: give attach(samples=...) on every site, or on none"
            )
        return [first, own]

    def _batch_sizes(self, batches: Sequence[Any]) -> Row | None:
        if not batches[0]:
            return None
        return Row(self.request.batch_size or batches[0], {})  # a site that does not know its batch counts as the first does

    def _importance(self, samples: Sequence[Any], batches: Sequence[int | None]) -> dict[int, float]:
        world = self.world
        if samples[0] and samples[-1]:
            return {world.rank: importance_of(-1, samples, batches)}
        if samples[0] or samples[-1]:
            without = world.label(0) if samples[0] is None else world.own_label
            logger.warning(
                f"{without} has not given the size of its data, so this site counts as if it had as many samples as "
                f"{world.label(0)}. If they differ in size, give attach(samples=...) on every site"
            )
        return {}


class ShardedSiteStarter(ShardedStarter, SiteStarter):
    """Starts a strategy at a sharded site."""

    def _attach(self, strategy: Strategy, seed: int) -> Attachment:
        assert isinstance(self.world, ShardedWorld)
        return attach_to_shards(self.model, strategy, self._part, self.world, seed)


def begin_follower(module: nn.Module, optimizers: Sequence[Optimizer], request: Request) -> Account:
    """Starts a strategy that exchanges nothing, in a follower process of a site under DDP. The leader exchanges for the site."""
    account = begin_alone(module, optimizers, LocalConfig(), request.strategy.name)
    account.attached.scaling.count_overflows(request.scaler)
    return account
