"""Keeps COSMOS, Muon and SOAP off the link between the hosts of a full shard: see `optim/host_rows.py`."""

from collections.abc import Mapping
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from disttrain.optim import MatrixOptimizer
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.strategies import DDPCastConfig
from disttrain.worlds.shards import HostHolders

PREFIX = "optimizer "
ON_HOST_ROWS = (
    "{name} treats each host's own rows as a matrix, and so sends nothing between the hosts. To update whole matrices, "
    "which sends them uncompressed, give it whole_matrices=True"
)
ON_WHOLE_MATRICES = (
    "note: {name} updates whole matrices, {reason}. So it sends their gradients and updates between the hosts by itself, "
    "uncompressed. That costs more bytes than the strategy's"
)


class MatrixOptimizers:
    """The matrix optimizers of one model. ``exchanges`` are the model's, by the global ranks of their processes."""

    def __init__(self, exchanges: Mapping[tuple[int, ...], FullShard]) -> None:
        self._first = next(iter(exchanges.values()))
        self._compresses = not isinstance(self._first.config, DDPCastConfig)
        self._hosts = {ranks: HostHolders.of(each.hosts.inside, ranks) for ranks, each in exchanges.items() if self._compresses}
        self._numbers = WeakKeyDictionary[MatrixOptimizer, int]()
        self._restored: dict[str, Tensor] = {}  # for optimizers that have not stepped since

    def before_step(self, optimizer: MatrixOptimizer) -> None:
        self._numbers.setdefault(optimizer, len(self._numbers))
        if not optimizer.meet_its_hosts(self._hosts):
            return
        name = type(optimizer).__name__
        if optimizer.steps_host_rows:
            self._first.log_once(ON_HOST_ROWS.format(name=name))
            self._restore(optimizer)
        else:
            reason = "as it is asked to" if optimizer.config.whole_matrices else "as it has from its first step on"
            reason = reason if self._compresses else "because ddp_cast keeps FSDP's result"
            self._first.log_once(ON_WHOLE_MATRICES.format(name=name, reason=reason))

    @torch.no_grad()
    def _restore(self, optimizer: MatrixOptimizer) -> None:
        """After a change of the hosts no name fits, and only the momentum goes on."""
        for name, tensor in self._state_of(optimizer).items():
            if name in self._restored:
                tensor.copy_(self._restored[name])
        prefix = self._prefix_of(optimizer)
        self._restored = {name: saved for name, saved in self._restored.items() if not name.startswith(prefix)}

    def _prefix_of(self, optimizer: MatrixOptimizer) -> str:
        return f"{PREFIX}{self._numbers[optimizer]}, "

    def _state_of(self, optimizer: MatrixOptimizer) -> dict[str, Tensor]:
        return {self._prefix_of(optimizer) + name: tensor for name, tensor in optimizer.host_state().items()}

    def state(self) -> dict[str, Tensor]:
        """Returns what the optimizers' own states leave out."""
        return self._restored | {name: tensor for each in self._numbers for name, tensor in self._state_of(each).items()}

    def restore(self, saved: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Takes :meth:`state` out of a process's state, and returns the rest."""
        self._restored = {name: tensor.to("cpu", copy=True) for name, tensor in saved.items() if name.startswith(PREFIX)}
        return {name: tensor for name, tensor in saved.items() if name not in self._restored}
