"""Runs a strategy and an optimizer over stacked workers, as `driver/stepping.py` does for one process.

For SGD, AdamW and similar optimizers, stepping parameters ``[N, ...]`` in one call is bitwise identical to stepping N parameters.
Optimizers that treat a matrix as a whole (Muon, SOAP …) get N instances, each for its worker's rows.
"""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.norms import CLIPPING_EPSILON
from disttrain.driver.in_step.route import norm_of_the_mean
from disttrain.driver.model_state.buffer_rounds import BufferRounds
from disttrain.optim.trial_steps import TrialTensors, write_trial_steps
from disttrain.routes.ddp.wrapper import shares_buffers
from disttrain.simulation.buffers import StackedBuffers
from disttrain.simulation.replicas import Replicas
from disttrain.strategies.anywhere import world_for
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import LateGradients, delays_gradients, late_gradients_of, rounds_of
from disttrain.worlds import StackedWorld

ELEMENTWISE = (
    optim.SGD, optim.Adam, optim.AdamW, optim.RMSprop, optim.Adagrad, optim.Adadelta, optim.Adamax, optim.NAdam, optim.RAdam,
    optim.Rprop, optim.ASGD,
)  # fmt: skip


class Engine:
    """Makes the steps of N workers, given their gradients. The constructor begins the strategy.

    Attributes:
        gradient_norms: the last step's norms before clipping: ``[N]``, or ``[1]`` where all workers have the same gradient.
        non_finite: int64 ``[N]``, each worker's steps in a row whose gradients were not finite.
    """

    def __init__(
        self,
        replicas: Replicas,
        strategy: Strategy,
        world: StackedWorld,
        build_optimizer: Callable[[nn.Module], Optimizer],
        multiplier: Callable[[int], float] | None = None,
        clip_norm: float | None = None,
        seed: int = 0,
    ) -> None:
        self.replicas, self.strategy, self.world, self._clip_norm = replicas, strategy, world, clip_norm
        self.optimizer = RowOptimizer(replicas, build_optimizer, multiplier)
        self.steps, self.gradient_norms = 0, torch.full((1,), float("nan"))
        self.non_finite = torch.zeros(len(replicas), dtype=torch.int64)
        strategy.begin(replicas.x, replicas.layout, world_for(strategy, world), seed)
        self._buffers = StackedBuffers(replicas)
        are_apart = strategy.lockstep and world.size > 1 and not world.elastic and self._buffers.rows()
        are_broadcast = strategy.replicated and shares_buffers(strategy)
        self._buffer_rounds = BufferRounds(strategy, self._buffers) if are_apart and not are_broadcast else None
        for optimizer in self.optimizer.instances:
            strategy.register_optimizer(optimizer)

    @torch.no_grad()
    def share_buffers(self) -> None:
        """Broadcasts changed buffers before a step's forward passes, as `routes/ddp/buffer_broadcast.py` does."""
        if shares_buffers(self.strategy):
            for rows in self._buffers.ever_changed():
                rows.copy_(self.world.broadcast(rows))

    @contextmanager
    def trying(self) -> Iterator[None]:
        """Context for a step's passes. If means come a step late, the rows have their trial steps in it."""
        if (late := late_gradients_of(self.strategy)) is None:
            yield
            return
        common = self.replicas.x.clone()
        self.replicas.x.add_(late.trial)
        try:
            yield
            self._refuse_writes(common + late.trial)
        finally:
            self.replicas.x.copy_(common)

    def _refuse_writes(self, expected: Tensor) -> None:
        is_written = (self.replicas.x - expected).abs_() > 0  # false for NaN
        if is_written.any():
            name = next(param.name for param in self.replicas.layout.params if param.flat(is_written).any())
            raise UserError(f"the model writes {name} in its forward pass, which a simulation of the delay would undo: "
                            "set strategy.delay=0, or train with real workers")  # fmt: skip

    @torch.no_grad()
    def step(self, gradients: Tensor, skipping: Collection[int] = ()) -> None:
        """Makes one step of all workers with their own gradients ``[N, d]``, which may be overwritten.

        A gradient that is not finite moves nothing; if gradients are averaged, that holds for all workers together. Workers
        that skip the step have no gradient: their schedule goes on, and their optimizer does not.
        """
        self.steps += 1
        gradients[list(skipping)] = 0
        late = late_gradients_of(self.strategy)
        common = None if late is None else self.replicas.x.clone()
        own_norms = None if late is None else self._norms(gradients)  # before they are weighted
        gradients = self._reduce(gradients)
        self.gradient_norms = self._clip(gradients)
        finite = (self.gradient_norms < float("inf")).cpu().expand(len(self.replicas))
        proceed = self.strategy.before_step()
        moves = finite if proceed else torch.zeros_like(finite)
        self.optimizer.step(gradients, moves, skipping)
        if late is not None and common is not None and own_norms is not None and not late.waits_left:
            self.optimizer.write_trial_steps(common, late, self._clipping_factors(own_norms))
        self.non_finite = torch.where(moves, 0, self.non_finite + 1)
        if proceed:
            if self._buffer_rounds is not None:
                self._buffer_rounds.after_step(self.steps, shares_buffers(self.strategy))
            self.strategy.after_step()

    @torch.no_grad()
    def step_alone(self, row: int, update: int, warm_up: float) -> None:
        """Steps one worker with its row of ``replicas.g``, at the schedule's rate of ``update``. The strategy takes no part."""
        self._clip(self.replicas.g[row : row + 1])
        self.optimizer.step_alone(row, update, warm_up)

    def _reduce(self, gradients: Tensor) -> Tensor:
        """Returns the gradients for the optimizers: ``[N, d]``, or ``[1, d]`` where all workers have the same."""
        strategy = self.strategy
        if not strategy.gradients_due:
            return gradients
        weights = strategy.context.gradient_weights
        for row, weight in zip(gradients, [] if weights is None else weights, strict=False):
            row.mul_(float(weight))
        if strategy.gradients is None:
            return self._average(gradients)
        return strategy.gradients.start(self._reduce_params, gradients).take()

    def _average(self, gradients: Tensor) -> Tensor:
        """Averages all parameters' gradients at once, without their padding, as DDP does with its buckets."""
        params, lanes = self.replicas.layout.params, rounds_of(self.strategy).gradient_lanes
        packed = torch.cat([param.flat(gradients) for param in params], dim=1)
        reduced = torch.empty_like(packed) if lanes else self.world.mean(packed)
        for lane in lanes:
            reduced[lane.rows] = lane.mean(packed[lane.rows])
        return self._lay_out(reduced.split([param.numel for param in params], dim=1))

    def _reduce_params(self, gradients: Tensor) -> Tensor:
        params = self.replicas.layout.params
        return self._lay_out(self.strategy.reduce(params, [param.flat(gradients) for param in params]))

    def _lay_out(self, parts: Sequence[Tensor]) -> Tensor:
        rows = max(len(part) for part in parts)
        out = parts[0].new_zeros(rows, self.replicas.layout.d)
        for param, part in zip(self.replicas.layout.params, parts, strict=True):
            param.flat(out).copy_(part)
        return out

    def _clip(self, gradients: Tensor) -> Tensor:
        """Scales gradients ``[R, d]`` in place, and returns their norms ``[R]`` before that; torch's formula, row by row."""
        norms = norm_of_the_mean(self.strategy, gradients) if delays_gradients(self.strategy) else self._norms(gradients)
        if self._clip_norm is not None:
            gradients *= self._clipping_factors(norms)[:, None]
        return norms

    def _norms(self, gradients: Tensor) -> Tensor:
        by_param = [torch.linalg.vector_norm(param.flat(gradients), dim=1) for param in self.optimizer.params]
        return torch.linalg.vector_norm(torch.stack(by_param, dim=1), dim=1)

    def _clipping_factors(self, norms: Tensor) -> Tensor:
        return (
            torch.ones_like(norms) if self._clip_norm is None else (self._clip_norm / (norms + CLIPPING_EPSILON)).clamp(max=1.0)
        )


class RowOptimizer:
    """Steps the rows of ``replicas.x``. Parameter groups are decided by ``build`` on one worker's module, not on stacked rows.

    Attributes:
        updates: int64 ``[N]``, the number of steps that each worker has made.
        params: the parameters in the order of the optimizer's groups, in which torch adds up their norms.
    """

    def __init__(
        self,
        replicas: Replicas,
        build: Callable[[nn.Module], Optimizer],
        multiplier: Callable[[int], float] | None = None,
    ) -> None:
        self._replicas, self._build, self._multiplier = replicas, build, multiplier
        self.updates, self.seconds = torch.zeros(len(replicas), dtype=torch.int64), 0.0
        optimizer = build(replicas.template)
        by_name = {param.name: param for param in replicas.layout.params}
        names = {id(p): name for name, p in replicas.template.named_parameters()}
        self.params = [by_name[names[id(p)]] for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
        self._peaks = [group["lr"] for group in optimizer.param_groups]
        is_stacked = _is_elementwise(optimizer) and not replicas.complex_names
        self._stacked: Optimizer | None = self._stack(optimizer) if is_stacked else None
        self._single: list[Optimizer] = [] if self._stacked else self._build_single()

    @property
    def instances(self) -> list[Optimizer]:
        return [self._stacked] if self._stacked else self._single

    def step(self, gradients: Tensor, moves: Tensor, skipping: Collection[int] = ()) -> None:
        """Steps the workers for which ``moves``, bool ``[N]``, is true. ``gradients`` is ``[N, d]``, or ``[1, d]`` for all.

        For the workers among them that are ``skipping``, only the schedule goes on.
        """
        start, counted = time.perf_counter(), moves
        if skipping:
            moves = moves.index_fill(0, torch.tensor(list(skipping)), False)
        if self._stacked is not None and not moves.all() and moves.any():
            self._split()  # from now on the workers' learning rates and step counts differ
        if self._stacked is None:
            for worker in moves.nonzero().flatten().tolist():
                self._replicas.g[worker] = gradients[worker % len(gradients)]  # the parameters' .grad are views of this row
                self._set_rates(self._single[worker], int(self.updates[worker]))
                self._single[worker].step()
        elif moves.all():
            self._step_all(self._stacked, gradients)
        self.updates += counted
        self.seconds += time.perf_counter() - start

    def write_trial_steps(self, before: Tensor, late: LateGradients, factors: Tensor) -> None:
        """Computes each worker's trial step after a step from ``before [N, d]``. ``factors [N]`` clip the own gradients."""
        vectors = before, late.trial.to(before.dtype) * factors[:, None], late.trial
        for row, optimizer in enumerate(self.instances):
            rows = slice(None) if self._stacked else row
            parameters = self._parameters if self._stacked else dict(self._replicas.module(row).named_parameters())
            views = {parameters[param.name]: [param.of(each[rows]) for each in vectors] for param in self.params}
            write_trial_steps(optimizer, {p: TrialTensors(x, g, 1.0, step) for p, (x, g, step) in views.items()})

    def step_alone(self, row: int, update: int, warm_up: float) -> None:
        if self._stacked is not None:
            self._split()
        self._set_rates(self._single[row], update, warm_up)
        self._single[row].step()

    def _step_all(self, optimizer: Optimizer, gradients: Tensor) -> None:
        expanded = gradients.expand(len(self._replicas), -1)
        for name, gradient in self._replicas.layout.named(expanded):
            self._parameters[name].grad = gradient
        self._set_rates(optimizer, int(self.updates[0]))
        optimizer.step()

    def _set_rates(self, optimizer: Optimizer, update: int, warm_up: float | None = None) -> None:
        if self._multiplier is not None or warm_up is not None:
            share = (warm_up or 1.0) * (1.0 if self._multiplier is None else self._multiplier(update))
            for group, peak in zip(optimizer.param_groups, self._peaks, strict=True):
                group["lr"] = peak * share

    def _stack(self, optimizer: Optimizer) -> Optimizer:
        """Replaces the template's parameters in ``optimizer`` by all workers' stacked parameters, in the same groups."""
        names = {id(p): name for name, p in self._replicas.template.named_parameters()}
        self._parameters = {name: nn.Parameter(rows) for name, rows in self._replicas.layout.named(self._replicas.x)}
        for group in optimizer.param_groups:
            group["params"] = [self._parameters[names[id(p)]] for p in group["params"] if p.requires_grad]
        for parameter in [p for p in optimizer.state if p.requires_grad]:  # Adagrad of torch 2.9 makes its state only when built
            stacked, state = self._parameters[names[id(parameter)]], optimizer.state.pop(parameter)
            optimizer.state[stacked] = {
                entry: value if entry == "step" else value.expand_as(stacked).clone() for entry, value in state.items()
            }
        return optimizer

    def _build_single(self) -> list[Optimizer]:
        return [self._build(self._replicas.module(worker)) for worker in range(len(self._replicas))]

    def _split(self) -> None:
        """Replaces the common optimizer by one for each worker, each with its part of the state."""
        assert self._stacked is not None
        states = {name: self._stacked.state[p] for name, p in self._parameters.items()}
        self._single = self._build_single()
        for worker, optimizer in enumerate(self._single):
            parameters = dict(self._replicas.module(worker).named_parameters())
            for name, state in states.items():
                optimizer.state[parameters[name]] = {entry: _row(value, worker) for entry, value in state.items()}
        self._stacked = None


def _is_elementwise(optimizer: Optimizer) -> bool:
    """Whether one call can step all workers. Fused kernels cannot: on a CPU they round a tensor's last entries differently."""
    return type(optimizer) in ELEMENTWISE and not any(group.get("fused") for group in optimizer.param_groups)


def _row(value: Any, worker: int) -> Any:
    """Returns one worker's part of an entry of the stacked state; a count, which all workers share, is copied."""
    if not isinstance(value, Tensor):
        return value
    return value[worker] if value.ndim else value.clone()
