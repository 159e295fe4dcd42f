"""Keeps copies of the weights, outside the strategy's vector, in step with the exchanges, and merges them at the end.

- An optimizer may keep a second set of weights: the iterate z of a schedule-free one, Lookahead's slow weights, float32 master
  weights. It would pull the parameters back to them after every exchange. So each exchange shifts them along with the parameters.
- Averages of the weights, and frozen parameters that the script updates (a teacher), follow one worker's parameters. They are
  averaged over the workers at the end.

``in_vector.py`` calls it for a whole model, and `../sharded/exchanged_weights.py` for the shards of each process.
"""

import gc
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from disttrain.core.complex_pairs import as_reals
from disttrain.core.consensus import is_averaged
from disttrain.core.dtensors import as_shard, is_sharded, reshard, shard_of
from disttrain.core.hashes import sha256_of
from disttrain.core.log import logger
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.driver.model_state.buffers import merge_buffers
from disttrain.optim import MatrixOptimizer
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.shard_group import BaseShardGroup
from disttrain.worlds.world import World

OF_GRADIENTS = ("moment", "exp_avg", "grad", "step")
"""Optimizer state whose key has one of these words is no copy of the weights, however close to them it may be."""
NEAR = 0.5
"""Other state is a copy if its distance to the weights is below this share of their norm. A moment's share is 1 or more."""


class Vector(Protocol):
    """This process's entries of the trained ``parameters``, as one tensor ``x [1, d]``. For shards, each ``x`` is a new copy."""

    @property
    def parameters(self) -> Mapping[str, Tensor]: ...

    @property
    def layout(self) -> Layout: ...

    @property
    def x(self) -> Tensor: ...


class OptimizerCopies:
    """The copies of the parameters of ``vector`` in the state of ``optimizers``, found by their values.

    All processes of a ``shard_group`` must make the same calls, because they decide together what is a copy.
    """

    def __init__(self, optimizers: Collection[Optimizer], vector: Vector, shard_group: BaseShardGroup | None = None) -> None:
        self._shard_group = shard_group or BaseShardGroup()
        self._optimizers = [optimizer for optimizer in optimizers if not isinstance(optimizer, MatrixOptimizer)]
        self._vector = vector
        self._params = {id(vector.parameters[param.name]): param for param in vector.layout.params}
        self._is_copy: dict[tuple[int, Any], bool] = {}  # by the optimizer's number and the key of the state
        self._num_entries = 0  # the number of values in the optimizers' state when its keys were last classified

    def found(self) -> dict[str, tuple[ParameterSlice, Tensor]]:
        """Returns each copy and its parameter's slice of the vector, by a name that is the same on all workers."""
        # They are keyed by address, because a wrapper may show the state of the optimizer inside. An empty shard has none.
        copies: dict[int | str, tuple[str, ParameterSlice, Tensor]] = {}
        self.classify_new_keys()
        for (number, key), is_copy in self._is_copy.items():
            if is_copy:
                for param, copy in self._tensors(self._optimizers[number], key):
                    name = f"{param.name}, {key}"
                    copies.setdefault(copy.data_ptr() if copy.numel() else name, (name, param, copy))
        by_name = sorted(copies.values(), key=lambda entry: entry[0])  # workers may have created their states in different orders
        return {name: (param, copy) for name, param, copy in by_name}

    def like_their_parameters(self) -> dict[str, Tensor]:
        """Returns the copies by name. Those of sharded parameters are DTensors."""
        copies = {}
        for name, (param, copy) in self.found().items():
            parameter = self._vector.parameters[param.name]
            copies[name] = as_shard(copy, parameter) if is_sharded(parameter) else copy
        return copies

    @contextmanager
    def following(self) -> Iterator[None]:
        """Context whose changes of the vector are added to the copies."""
        copies = self.found()
        if not copies:
            yield
            return
        x = self._vector.x
        before = x.to(torch.promote_types(x.dtype, torch.float32), copy=True)
        version = x._version
        yield
        now = self._vector.x
        if now is not x or x._version != version:
            shift = before.neg_().add_(now)[0]  # now - before, without another tensor of the model's size
            for param, copy in copies.values():
                copy.add_(param.of(shift).to(copy.device))

    def renew(self) -> None:
        """Overwrites the copies with the vector's present weights."""
        copies = self.found()
        if copies:
            weights = self._vector.x[0]
            for param, copy in copies.values():
                copy.copy_(param.of(weights))

    @contextmanager
    def equal_to_the_weights(self) -> Iterator[None]:
        """Context in which the copies are the vector's present weights. ``optimizer.eval()`` then mixes in nothing local."""
        copies = list(self.found().values())
        kept = [copy.to("cpu", copy=True) for _, copy in copies]
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        modes = [(group, group["train_mode"]) for group in groups if "train_mode" in group]  # of schedule-free optimizers
        self.renew()
        try:
            yield
        finally:
            for (_, copy), values in zip(copies, kept, strict=True):
                copy.copy_(values)
            for group, mode in modes:  # the weights of that mode come back, too
                group["train_mode"] = mode

    def classify_new_keys(self) -> None:
        """Decides once for each key of the optimizers' state whether it holds copies. Most state appears only in a step."""
        num_entries = sum(sum(map(len, states_of(optimizer))) for optimizer in self._optimizers)
        if num_entries == self._num_entries:
            return
        self._num_entries = num_entries
        for number, optimizer in enumerate(self._optimizers):
            for key in dict.fromkeys(key for state in states_of(optimizer) for key in state):
                if (number, key) not in self._is_copy:
                    self._is_copy[number, key] = self._are_near(optimizer, key)

    def _tensors(self, optimizer: Optimizer, key: Any) -> Iterator[tuple[ParameterSlice, Tensor]]:
        """Yields the state under ``key`` that could be a copy: floats in the shape of their parameter."""
        for parameter, state in optimizer.state.items():
            param = self._params.get(id(parameter))
            if param is None:
                continue
            value = state.get(key)
            if not isinstance(value, Tensor) or value.is_conj():
                continue
            value = as_reals(shard_of(value))
            if value.shape == param.shape and value.is_floating_point():
                yield param, value

    def _are_near(self, optimizer: Optimizer, key: Any) -> bool:
        """Returns whether the state under ``key``, over all parameters together, is near enough to the weights to be a copy."""
        if any(part in str(key) for part in OF_GRADIENTS):
            return False
        squared_distance = 0.0
        squared_norm = 0.0
        x = self._vector.x
        for param, value in self._tensors(optimizer, key):
            weights = param.of(x[0]).float()
            squared_distance += float((value.to(weights) - weights).square().sum())
            squared_norm += float(weights.square().sum())
        distance, norm = self._shard_group.sum(torch.tensor([squared_distance, squared_norm], dtype=torch.float64, device="cpu"))
        return bool(distance < NEAR**2 * norm)


def states_of(optimizer: Optimizer) -> list[dict[Any, Any]]:
    """Returns the state of each parameter, without the counters that some optimizers keep in ``state`` too, as MADGRAD does."""
    return [state for state in optimizer.state.values() if isinstance(state, dict)]


def merge_copies(
    module: nn.Module,
    copies: OptimizerCopies,
    frozen: Mapping[str, Tensor],
    world: World,
    average_buffers: bool,
    takes_mean: bool,
) -> None:
    """Makes an optimizer's ``copies``, the ``frozen`` parameters and torch's average of ``module`` equal on all workers."""
    merge_common(copies.like_their_parameters(), world, "optimizers' weights", takes_mean)
    make_equal({name: p for name, p in frozen.items() if is_averaged(p)}, world, takes_mean, "frozen parameters")
    average = differing_average(module, world)
    if not world.shard_group.any(average is None):
        assert average is not None
        merge_average(average, world, average_buffers, takes_mean)


def merge_common(tensors: Mapping[str, Tensor], world: World, what: str, average: bool = True) -> None:
    """Merges the ``tensors`` whose names all workers have.

    An optimizer has no state for a parameter that its worker never used.
    """
    reports = world.exchange_metadata({"names": list(tensors)})
    common = set.intersection(*(set(report["names"]) for report in reports))
    make_equal({name: tensor for name, tensor in tensors.items() if name in common}, world, average, what)


def merge_average(average: nn.Module, world: World, average_buffers: bool, takes_mean: bool = True) -> None:
    """Makes a copy of the model, such as an average of its weights, equal on all workers: their mean, or the first worker's."""
    reshard(average)
    make_equal(dict(average.named_parameters()), world, takes_mean, "averages of the weights")
    merge_buffers(average, dict(average.named_buffers()), world, takes_mean and average_buffers)


def differing_average(module: nn.Module, world: World) -> nn.Module | None:
    """Finds torch's ``AveragedModel`` of ``module``, if every worker has exactly one that differs from the others'.

    Scripts make it before or after a strategy is attached, and torch keeps no list of them. So the garbage collector is asked.
    """
    if averages_of(module):
        gc.collect()  # or some workers would find one that the script has dropped
    mine = {}
    for average in averages_of(module):
        reshard(average)
        mine[sha256_of(dict(average.named_parameters()))[:16]] = average
    all_hashes = [set(metadata["averages"]) for metadata in world.exchange_metadata({"averages": list(mine)})]
    common = set.intersection(*all_hashes)
    # This worker's own hashes are added as the last entry, because an elastic run may have left it out of the exchange.
    differing = [hashes - common for hashes in (*all_hashes, set(mine))]
    if all(len(hashes) == 1 for hashes in differing):
        [own_hash] = differing[-1]
        return mine[own_hash]
    if all(differing) and logs_for_host(world):
        logger.warning("there are several averages of the weights, and each is one worker's own: call merge_average() with each")
    return None


def averages_of(module: nn.Module) -> list[AveragedModel]:
    """Returns all ``AveragedModel`` objects in this process whose parameters have the shapes of ``module``'s."""
    kinds: list[type] = [AveragedModel]
    for kind in kinds:  # the list grows meanwhile, so this finds indirect subclasses too
        kinds += kind.__subclasses__()
    shapes = [parameter.shape for parameter in module.parameters()]
    instances = [referrer for referrer in gc.get_referrers(*kinds) if type(referrer) in kinds]
    return [average for average in instances if [parameter.shape for parameter in average.parameters()] == shapes]
