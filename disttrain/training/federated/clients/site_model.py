"""Computes losses and gradients of a federated site's module, in one process or in several.

Only the site's leader, rank 0, runs the algorithm and talks to the hub. Before each computation it sends a command to the other
processes, and then all make the same calls. They divide a batch among them, under torch's DDP or FSDP. So a site of n processes
computes what one process does in n passes.
"""

import math
import random as python_random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from operator import mul
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from disttrain.config import RunConfig
from disttrain.config.precision import Precision
from disttrain.core.admission import admit
from disttrain.core.complex_pairs import as_reals
from disttrain.core.dtensors import gathered, is_sharded, reshard, shard_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.modules import training_mode
from disttrain.core.parameters import check_alike
from disttrain.federated.model_layout import PERSONAL, STATISTICS, TensorEntry, views_of
from disttrain.federated.vector_optimizer import VectorOptimizer
from disttrain.routes.ddp import check_ddp
from disttrain.training.federated.clients.site_data import PIECE, SiteData
from disttrain.training.federated.clients.site_files import vectors_of
from disttrain.training.federated.clients.site_state import SiteState
from disttrain.worlds.shard_group import BaseShardGroup
from disttrain.worlds.shards import placed_like
from disttrain.worlds.world import CPU

Result = TypeVar("Result")
FIRST_SCALE, STEPS_TO_GROW = 2.0**16, 2000
"""The factor of a loss in float16, and the gradients without an overflow after which it doubles, as in torch's GradScaler."""


class _WithItsLoss(nn.Module):
    """Puts a whole loss inside DDP's forward, so that the user's function gets the module itself, with all its methods."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, compute: Callable[[], tuple[Tensor, float]]) -> tuple[Tensor, float]:
        loss, count = compute()
        unused = sum(each.sum() for each in self.module.parameters() if each.requires_grad)
        return (loss if count else loss.detach()) + 0 * unused, count  # DDP waits for a gradient of every parameter


class SiteModel:
    """A module, and the data of the clients that it computes. All processes of the ``group`` must build it.

    The constructor tries the loss on a few samples, so a mistake shows before the site has entered a run.

    Attributes:
        layout: the tensors in the model's vectors.
        first: these vectors, as they were at the start.
        state: the buffers and frozen weights that training changes.
        on_pass: is called before forward passes. Unless its argument is false, it may raise to end the work.
    """

    is_private = False
    """Whether gradients are differentially private. Neither the number of samples nor a loss may then leave the site."""

    def __init__(
        self, module: nn.Module, data: Sequence[SiteData], config: RunConfig, group: BaseShardGroup | None = None
    ) -> None:
        assert config.federated is not None
        self.module, self.data, self.group, self._section = module, data, group or BaseShardGroup(), config.federated
        self.on_pass: Callable[[bool], None] = lambda may_end: None
        reshard(module)
        admit(module, keeps_its_memory=True)
        self._trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
        with users_mistakes():
            check_alike(list(self._trained.items()), dtypes=False)
        kinds = {is_sharded(each) for each in self._trained.values()}
        if len(kinds) > 1:
            raise UserError("only some trained parameters are sharded: call fully_shard() on the whole model, too")
        self._is_sharded, self._device = kinds.pop(), next(iter(self._trained.values())).device
        self.precision = self._precision(config)
        self._scale, self._good_steps, self._is_in_a_command = FIRST_SCALE if self.precision.name == "fp16" else 1.0, 0, False
        self._ddp: DistributedDataParallel | None = None
        if self.group.size > 1 and not self._is_sharded:
            self._ddp = DistributedDataParallel(_WithItsLoss(module))
            check_ddp(self._ddp)
            self._ddp.broadcast_buffers = False  # each process keeps running statistics of its own, for their mean
        elif self.group.size > 1:
            for buffer in module.buffers():  # as DDP does when it is built
                buffer.copy_(self.group.broadcast(buffer.contiguous()))
        self._said: set[str] = set()
        self._watching: Callable[[], AbstractContextManager[None]] = nullcontext
        carries_all = data[0].is_users_own and self._section.moving is not None
        roles = {"carries_all": carries_all, "is_shared": len(data) > 1, "is_private": self.is_private}
        self.state = SiteState(module, self._section, self.group, self._try_the_loss, **roles)
        self._watching = self.state.watching_a_pass
        self.layout = self.state.layout
        self.first = vectors_of(module, self.layout)
        self.own_parameters = [each for each in self.layout.personal if each.role is not None]
        self._parameters = [*self.layout.shared, *self.own_parameters]
        if self._section.optimizer is not None:  # shows a mistake in it, and imports what torch's optimizers take seconds for
            with users_mistakes("federated.optimizer: "):
                VectorOptimizer(self._section.optimizer, self.layout.shared, self.first["x"])

    @property
    def device(self) -> torch.device:
        """The device for vectors of the whole model. They would not fit beside a sharded one."""
        return CPU if self._is_sharded else self._device

    @property
    def description(self) -> str:
        processes = f"{self.group.size} processes under {'FSDP' if self._is_sharded else 'DDP'}, " * (self.group.size > 1)
        passes = f", at most {most} samples in a pass" if (most := self._section.micro_batch_size) else ""
        return f"{processes}{self.precision.name} on {self._device.type}{passes}"

    def _precision(self, config: RunConfig) -> Precision:
        if config.training.precision == "auto" and self._section.algorithm.takes_differences:
            return Precision("fp32")
        return config.training.precision_on(self._device)

    def _try_the_loss(self) -> None:
        """Computes one gradient, and drops it."""
        client, data = next((client, data) for client, data in enumerate(self.data) if data.size)
        self._backward(client, torch.arange(self._section.batch_size) % data.size, 0)
        self.module.zero_grad()
        reshard(self.module)

    # --- the leader's commands ---------------------------------------------------------------------------------------

    def lead(self, work: Callable[[], Result]) -> Result:
        """Calls ``work`` in the leader, while the other processes obey its commands. All get its result, or its UserError."""
        if not self.group.is_leader:
            while (command := self.group.from_leader(tuple[Any, ...]))[0]:
                getattr(self, command[0])(*command[1:])
            shared: Result = command[1]
            return shared
        try:
            result = work()
        except UserError as error:
            if not self._is_in_a_command:  # otherwise the others learn of it when this process ends
                self.group.from_leader(partial(_raise, error))
            raise
        self.group.from_leader(lambda: ("", result))
        return result

    def _command(self, method: Callable[..., Result], *arguments: Any, **leaders_own: Any) -> Result:
        self.on_pass(True)
        self.group.from_leader(lambda: (method.__name__, *arguments))
        self._is_in_a_command = True
        result = method(*arguments, **leaders_own)
        self._is_in_a_command = False
        return result

    def load_parameters(self, x: Tensor, personal: Tensor | None = None) -> None:
        """Loads the shared parameters, and those at the beginning of the vector ``personal``."""
        own = [] if personal is None else [personal[: sum(each.numel for each in self.own_parameters)].to(x.device)]
        self._command(self._load_parameters, vector=torch.cat([x, *own]) if own else x)

    def load_buffers(self, statistics: Tensor | None, personal: Tensor | None) -> None:
        own = None if personal is None else personal[sum(each.numel for each in self.own_parameters) :]
        self._command(
            self._load_buffers, torch.cat([each for each in (statistics, own, self.first["x"][:0]) if each is not None])
        )

    def load(self, vectors: Mapping[str, Tensor]) -> nn.Module:
        """Loads a whole model. Without a personal vector, the first one is taken."""
        personal = vectors.get(PERSONAL, self.first.get(PERSONAL))
        self.load_parameters(vectors["x"], personal)
        self.load_buffers(vectors.get(STATISTICS), personal)
        return self.module

    def buffers(self) -> Tensor:
        """Returns the vector ``statistics``, followed by the personal buffers. Checks that no other tensor has changed."""
        return self._command(self._read_buffers)

    def gradient(self, client: int, samples: Tensor, key: int) -> tuple[Tensor, Tensor]:
        """Returns the loss of a batch, and the gradient of the shared and then the personal parameters, on :attr:`device`.

        ``key`` seeds dropout and augmentation, so two gradients of one batch have the same.
        """
        return self._command(self._gradient, client, samples, key)

    def validate(self, client: int) -> dict[str, float]:
        """Measures the loaded model on all of a client's held-out samples; empty if it has none."""
        data = self.data[client]
        measured = self._command(self._validate, client) if data.validation_size else {}
        for warning in sorted(data.warnings):
            if warning not in self._said:
                self._said.add(warning)
                logger.warning(warning)
        return measured

    def sample_losses(self, client: int) -> Tensor:
        return self._command(self._sample_losses, client)

    def pieces(self, client: int, size: int) -> tuple[Tensor, ...]:
        """Divides the positions of so many samples into batches that fit into memory."""
        most = PIECE if self.data[client].has_small_samples else self._section.batch_size
        if self.state.found.buffers:  # BatchNorm would refuse a last batch of one sample
            return torch.arange(size).tensor_split(max(1, size // most))
        return torch.arange(size).split(most)

    # --- what all processes do ---------------------------------------------------------------------------------------

    @torch.no_grad()
    def _load_parameters(self, vector: Tensor | None = None) -> None:
        if self.group.size > 1:
            size = sum(each.numel for each in self._parameters)
            own = torch.empty(size, dtype=self.layout.dtype, device=self.device) if vector is None else vector.to(self.device)
            vector = self.group.broadcast(own)
        assert vector is not None
        reshard(self.module)
        for name, value in views_of(self._parameters, vector).items():
            as_reals(shard_of(self._trained[name])).copy_(shard_of(placed_like(value, self._trained[name])))

    def _load_buffers(self, vector: Tensor) -> None:
        self.state.load(vector)

    def _read_buffers(self) -> Tensor:
        self.state.check()
        return self.state.read(self.layout.dtype)

    def _flat(self, tensors: list[Tensor]) -> Tensor:
        parts = [
            as_reals(gathered(each.detach()).resolve_conj()).to(self.device, self.layout.dtype).flatten() for each in tensors
        ]
        return torch.cat(parts) if parts else self.first["x"][:0]

    def _gradient(self, client: int, samples: Tensor, key: int) -> tuple[Tensor, Tensor]:
        """In float16, a gradient that overflows is computed again with half the scale, so no step is skipped."""
        if self.precision.name != "fp16":
            return self._scaled_gradient(client, samples, key)
        scale = self._scale
        undo = self.state.undoing()
        while not (found := self._scaled_gradient(client, samples, key))[1].isfinite().all():
            if self._scale <= 1:  # the scale was not the cause
                self._scale = scale
                break
            self._scale, self._good_steps = self._scale / 2, 0
            undo()
        self._good_steps += 1
        self._scale *= 2 if self._good_steps % STEPS_TO_GROW == 0 else 1
        return found

    def _scaled_gradient(self, client: int, samples: Tensor, key: int) -> tuple[Tensor, Tensor]:
        loss, divisor = self._backward(client, samples, key)
        gradient = self._collected(self._parameters)
        return loss, gradient if divisor == 1 else gradient.div_(divisor)

    def _collected(self, entries: list[TensorEntry]) -> Tensor:
        parameters = (self._trained[each.name] for each in entries)
        return self._flat([torch.zeros_like(each) if each.grad is None else each.grad for each in parameters])

    def _backward(self, client: int, samples: Tensor, key: int) -> tuple[Tensor, float]:
        """Leaves a multiple of the batch's gradient in the parameters. Returns the loss, and the divisor of that gradient."""
        self.module.zero_grad()
        size, rank = self.group.size, self.group.rank
        count = size * math.ceil(len(samples) / (size * (self._section.micro_batch_size or len(samples))))
        if count == 1:
            return self._pass(client, samples, key, lambda weight: self._scale)[0], self._scale
        passes, totals = samples.tensor_split(count), torch.zeros(2, dtype=torch.float64)
        unit = len(samples) * self.data[client].units_per_sample  # keeps the loss near its own size, for float16
        for number in range(rank, count, size):
            self.on_pass(size == 1)
            is_empty = not len(passes[number])  # every process must make as many passes
            with self._ddp.no_sync() if self._ddp is not None and number + size < count else nullcontext():
                factor = partial(mul, 0.0 if is_empty else self._scale / unit)
                loss, weight = self._pass(client, passes[0] if is_empty else passes[number], key + number, factor)
            totals += torch.tensor([float(loss) * weight, weight], dtype=torch.float64) * (not is_empty)
        loss_sum, weights = self.group.sum(totals).tolist()
        return torch.tensor(loss_sum / (weights or 1)), (weights or 1) / unit * self._scale / size

    def _pass(self, client: int, samples: Tensor, key: int, factor: Callable[[float], float]) -> tuple[Tensor, float]:
        """Adds the gradient of the loss times ``factor(weight)``. Returns the loss and that weight.

        Without a scored token, the loss is a mean of nothing, and it and its gradient may be NaN. Both count as zero. The other
        processes still wait for this one's backward pass, which under FSDP must go through the module.
        """
        outputs: list[Any] = []
        with self.module.register_forward_hook(lambda *call: outputs.append(call[2])) if self._is_sharded else nullcontext():
            loss, weight = self._forward(client, samples, key)
        if weight:
            outputs.clear()
            (loss if factor(weight) == 1 else loss * factor(weight)).backward()  # type: ignore[no-untyped-call]
            return loss.detach().float().cpu(), weight
        tensors = (each for each in tree_leaves(outputs) if isinstance(each, Tensor) and each.requires_grad)
        if self.group.size > 1:
            (0 * next((each for each in tensors if each.dim()), loss).sum()).backward()  # type: ignore[no-untyped-call]
        return torch.zeros(()), 0

    def _forward(self, client: int, samples: Tensor, key: int) -> tuple[Tensor, float]:
        self._seed(key)
        compute = partial(self.data[client].loss, self.module, samples, self._device)
        with self._watching(), self.precision.autocast(self._device.type):
            found: tuple[Tensor, float] = compute() if self._ddp is None else self._ddp(compute)
        return found

    def _seed(self, key: int) -> None:
        torch.default_generator.manual_seed(key)
        if self._device.type == "cuda":
            torch.cuda.manual_seed(key)
        python_random.seed(key)
        np.random.seed(key % 2**32)

    @torch.no_grad()
    def _validate(self, client: int) -> dict[str, float]:
        """Every process measures all samples, because a sharded module, and some losses, need them all in each pass."""
        data, most = self.data[client], self._section.micro_batch_size

        def batches() -> Iterator[Tensor]:
            for each in torch.arange(data.validation_size).split(most) if most else self.pieces(client, data.validation_size):
                self.on_pass(self.group.size == 1)
                yield each

        self._seed(0)
        with training_mode(self.module, False), self.precision.autocast(self._device.type):
            return data.evaluate(self.module, batches(), self._device, is_limited=most is not None)

    @torch.no_grad()
    def _sample_losses(self, client: int) -> Tensor:
        data, losses = self.data[client], []
        self._seed(0)
        with training_mode(self.module, False), self.precision.autocast(self._device.type):
            for one in torch.arange(data.size)[:, None]:
                self.on_pass(self.group.size == 1)
                losses.append(data.loss(self.module, one, self._device)[0])
        return torch.stack(losses).cpu()


def _raise(error: Exception) -> None:
    raise error
