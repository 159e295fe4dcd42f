"""Sample order and weighting for hosts that train on data of their own, which the others never see: ``training.own_data``."""

from functools import partial

from torch import Tensor, tensor

from disttrain.core import random
from disttrain.driver.attachment import Attachment
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.tasks.data import Dataset, Order, make_order
from disttrain.tasks.data.order import DERIVED
from disttrain.tasks.data.partitions import NoneConfig
from disttrain.worlds import World


class OwnOrder(Order):
    """The order in which one worker reads all of its host's samples. ``size`` workers have started the run."""

    report = ""

    def __init__(self, dataset: Dataset, size: int, seed: int, worker: int) -> None:
        self._size = size
        self._order = make_order(NoneConfig(), dataset, 1, random.key(seed, random.Stream.ORDER, DERIVED, worker))
        self._build = partial(OwnOrder, dataset, size, seed)
        self._orders = {worker: self}

    def batch(self, step: int, batch_size: int, workers: Tensor) -> Tensor:
        return self._order.batch(step, batch_size // self._size, tensor([0]))

    def of(self, worker: int) -> "OwnOrder":
        """Returns the order of any worker that has the same data."""
        if worker not in self._orders:
            self._orders[worker] = self._build(worker)
        return self._orders[worker]


def count_by_samples(attached: Attachment, samples: int, identity: str) -> list[int]:
    """Weights every host's updates by its number of ``samples``. All workers must call it.

    Workers with the same ``identity`` have the same data, and split that weight. Returns the workers that have this worker's
    data.
    """
    balancer, world = attached.balancer, attached.world
    balancer.keep_own_batches()
    if world.elastic:
        sharing = world.once(_sites_of_this_host)
        importance = {world.rank: samples / len(sharing)}
    else:
        everybody = world.exchange_metadata({"samples": samples, "identity": identity})
        identities = [each["identity"] for each in everybody]
        importance = {worker: each["samples"] / identities.count(each["identity"]) for worker, each in enumerate(everybody)}
        sharing = [worker for worker, each in enumerate(identities) if each == identity]
    balancer.count_by_data(importance, samples, balancer.table.slot * len(sharing))
    return sharing


def _sites_of_this_host(world: World) -> list[int]:
    assert isinstance(world, ElasticWorld)
    return [site for site, site_slot in world.site_slots.items() if site_slot.place == world.site_slot.place]
