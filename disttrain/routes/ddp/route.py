"""The route through DDP's communication hook, by which a strategy reduces gradients during backward.

A strategy that compresses gradients does so in the background. ``strategy.gradients`` is its ``Lane`` for that: a communicator
with a queue of jobs, which run in a thread or on a side stream. It is None if torch's plain all-reduce will do.

This file must not have ``from __future__ import annotations``: DDP checks the hook's annotations, and refuses strings.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from weakref import proxy

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.admission import admit
from disttrain.core.complex_pairs import as_reals, shape_as_reals
from disttrain.core.cuda_graphs import refuse_a_captured_pass
from disttrain.core.errors import UserError, ending_with_the_message, users_mistakes
from disttrain.core.memory_formats import is_permuted
from disttrain.routes.base import BaselineTraffic, RouteSetup, StrategyRoute, TrainingLoop
from disttrain.routes.ddp.earlier_means import EarlierMeans, Subtracted
from disttrain.routes.ddp.inner import InnerDDP, check_ddp, ignored_by, refuse_the_python_reducer
from disttrain.routes.ddp.own_hooks import OwnHook, is_power_sgd, sent_bytes
from disttrain.routes.ddp.saved_buckets import SavedBuckets
from disttrain.routes.gradient_jobs import GradientJobs
from disttrain.routes.handshake import connect
from disttrain.routes.parameters import (
    ExtraParameters,
    describe_the_model,
    has_sparse_gradients,
    lay_out_in_place,
    trained_parameters,
)
from disttrain.routes.refusals import refuse_other_accelerators, refuse_what_needs_an_optimizer
from disttrain.strategies.base import Strategy
from disttrain.strategies.compressed import Compressed
from disttrain.strategies.roles import DelegatesGradients, rounds_of
from disttrain.worlds.torch_world import TorchWorld
from disttrain.worlds.traffic import all_reduce_wire_bytes, timed_event
from disttrain.worlds.world import Lane

PASSES_TO_LASTING_BUCKETS = 4
"""DDP lays its buckets out anew after its first pass, and later with ``static_graph``."""
UNKNOWN_TO_DDP = (
    "the new optimizer has parameters that were frozen or missing when DDP was built, so their gradients were not averaged: "
    "add them to the first optimizer by add_param_group(), or build DDP while they require gradients"
)


def begin(ddp: DistributedDataParallel, setup: RouteSetup, undo: ExitStack) -> "DDPRoute":
    """Returns the route for a DDP. Torch allows only one hook, and removes none, so the caller registers its ``reduce``."""
    strategy = setup.strategy
    if strategy is None:
        refuse_what_needs_an_optimizer(setup.config)
        check_ddp(ddp)
        admit(ddp.module, ignored_by(ddp), keeps_its_memory=True)
        trained = trained_parameters(ddp.module, ddp)
        world, seed = connect(ddp.process_group, next(iter(trained.values())).device, setup)
        with users_mistakes(f"strategy {setup.config.name}: "):
            strategy = setup.config.build()
            x, layout = lay_out_in_place(trained)
            describe_the_model(strategy, ddp.module, ddp, layout)
            strategy.begin(x, layout, world, seed)
            check_for_gradients(ddp.module, ddp, strategy)
    return DDPRoute(strategy, ddp, undo)


class _OpenPass(NamedTuple):
    """A backward pass whose last job has not started yet. ``done`` completes when all its gradients are means."""

    jobs: GradientJobs
    done: torch.futures.Future[Tensor]


class DDPRoute(StrategyRoute):
    """Reduces each bucket of gradients that DDP hands over during backward. The buckets have the same order on every worker.

    For each bucket, the hook starts torch's all-reduce, or passes the gradients on to the strategy's lane, which works while
    backward computes the next ones. A strategy may fuse buckets, so with a lane all futures complete with the last job.
    The exposed communication time runs from the last bucket's call, when this worker has nothing left to compute, to the arrival
    of the last mean.

    With its option ``skip_all_reduce_unused_params``, DDP may leave out any unused bucket, also the last. So a pass may then end
    with backward.

    Threads, between which there is no lock:

    - :meth:`reduce` and ``_reduce_others`` run in the thread that computes backward, which on a GPU is one of autograd's.
    - ``_on_arrival`` runs in the thread that completes a bucket's future, such as the lane's or the process group's.
    - All other public methods run in the loop's thread, outside backward.
    """

    world: TorchWorld
    baseline: BaselineTraffic
    called = False
    """Whether DDP has handed over a bucket since :meth:`was_called`."""
    exchanges = 0
    """The backward passes whose gradients were exchanged."""

    def __init__(self, strategy: Strategy, ddp: DistributedDataParallel, undo: ExitStack) -> None:
        assert isinstance(strategy.world, TorchWorld)
        refuse_the_python_reducer(ddp)
        parameters = dict(ddp.module.named_parameters())
        self._has_replica_groups = rounds_of(strategy).group_size > 1  # as local SGD may, with gradients averaged inside each
        if strategy.gradients is not None or isinstance(strategy, DelegatesGradients) or self._has_replica_groups:
            refuse_other_accelerators(parameters[strategy.layout.params[0].name].device)
        super().__init__(strategy, undo)
        self.baseline = BaselineTraffic()
        self._programs_hook: OwnHook | None = None
        self._is_static = ddp.static_graph
        self._inner = InnerDDP(proxy(ddp))  # its reducer holds this object, where Python's collector sees no cycle
        self._skips_buckets = self._inner.skips_unused_buckets
        self._saved_buckets = SavedBuckets()
        self._earlier = EarlierMeans(partial(_has_overflowed, strategy), undo)
        self._lay_out(parameters)
        self._loop: TrainingLoop | None = None
        self._pass: _OpenPass | None = None
        self._known: list[Tensor] = []  # the parameters that DDP reduces or was told to ignore
        self._others: ExtraParameters | None = None  # the optimizer's other parameters, known after the first pass
        self._last_called: float | None = None  # when the last bucket came; None while backward has buckets to fill
        self._idle_since: torch.cuda.Event | None = None  # the same point on a GPU, whose time the host does not see
        self._exposed = 0.0

    def _lay_out(self, parameters: Mapping[str, Tensor]) -> None:
        """Looks up each parameter in the strategy's layout."""
        self._params = {id(parameters[param.name]): param for param in self.strategy.layout.params}
        self._numbers = {key: number for number, key in enumerate(self._params)}
        if self.strategy.gradients is not None or isinstance(self.strategy, DelegatesGradients):  # it may round gradients
            self._earlier.watch(parameters[param.name] for param in self.strategy.layout.params)

    def bind(self, loop: TrainingLoop) -> None:
        """From now on, also reduces the gradients of the optimizer's parameters that DDP does not know, as one more bucket.

        DDP knows only the parameters that were trained when the module was wrapped. Any others would drift apart on the workers.
        """
        self._loop = loop
        self._earlier.register_optimizer(loop.optimizer)
        self._known += loop.weights.ignored
        self.on_new_parameters()

    def on_new_optimizer(self) -> None:
        """Raises a UserError if the optimizer has parameters whose gradients the last pass has left out."""
        assert self._loop is not None
        optimizer = self._loop.optimizer
        self._earlier.register_optimizer(optimizer)
        if self._others is None:
            return
        reduced = {id(parameter) for parameter in self._others.trained()}
        self._others = ExtraParameters(optimizer, self._known)
        if self.called and any(each.grad is not None and id(each) not in reduced for each in self._others.trained()):
            raise UserError(UNKNOWN_TO_DDP)

    def on_new_parameters(self) -> None:
        if self._loop is not None:
            self._lay_out(self._loop.weights.parameters)

    def compare_with(self, hook: OwnHook) -> None:
        """Takes the program's own communication ``hook`` for the baseline, in place of DDP's all-reduce."""
        self._programs_hook = hook
        self.baseline.name = hook.call.__name__
        self.baseline.is_estimate = is_power_sgd(hook)

    def state(self) -> dict[str, Any]:
        return {"buckets": self._saved_buckets.numbers} if self._saved_buckets.numbers else {}

    def restore(self, saved: dict[str, Any]) -> None:
        self._saved_buckets.numbers = saved.get("buckets", [])

    def _own_factor(self) -> Tensor | None:
        """Returns the factor in this worker's gradients, such as its loss scale, if other workers may have another one."""
        return None if self._loop is None else self._loop.own_loss_factor(self.world.device)

    def __reduce__(self) -> Any:
        """Lets a DDP module be copied and pickled: torch gives the copy no hook, and only wants to remember one."""
        return SimpleNamespace, (), {"reduce": None}

    # Unlike torch.compiler.disable, this decorator imports the compiler only when it is first called.
    # DDP requires the name `bucket`. State must not be keyed by its index: buckets are rebuilt after the first backward.
    @_disable_dynamo
    def reduce(self, _: None, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
        """Starts to average a bucket, and returns a future of its mean. This is the hook that DDP calls."""
        if self.strategy.gradients is not None:  # a CUDA graph would replay the pass without the strategy
            refuse_a_captured_pass()
        self._count(bucket)
        is_last = bucket.is_last()
        on_gpu = self.world.device.type == "cuda"
        self._last_called = time.perf_counter() if is_last and not on_gpu else None  # from then on, this worker only waits
        self._idle_since = timed_event(self.world.device) if is_last and on_gpu else None
        self._exposed = 0.0

        buffer = bucket.buffer()
        parameters = bucket.parameters()
        factor = self._own_factor()
        if factor is not None:
            buffer.div_(factor)
        if self.strategy.gradients is None:
            self._weigh(buffer)
            future = self._start_mean(bucket).then(partial(self._on_arrival, factor, Subtracted(), buffer))
        else:
            self._begin_the_pass(self.strategy.gradients, parameters, factor)
            gradients = gradients_in(bucket)
            subtracted = self._earlier.subtract_from(parameters, gradients)
            self._weigh(buffer)
            future = self._hand_over(parameters, gradients).then(partial(self._on_arrival, factor, subtracted, buffer))
            if self._may_skip_the_last_bucket and not is_last and torch._C._current_graph_task_id() >= 0:
                # DDP queues its wait for the buckets after its last call of the hook, so this runs before.
                Variable._execution_engine.queue_callback(partial(self._end_without_the_last_bucket, self.exchanges))

        if self._loop is not None and self._others is None:  # the first pass shows which parameters DDP knows
            self._known += parameters
            if is_last:
                self._others = ExtraParameters(self._loop.optimizer, self._known)
        if is_last:
            self._after_last_bucket()
        return future

    def _count(self, bucket: Any) -> None:
        """Notes a bucket, and adds what the program would have sent for it to the baseline."""
        buffer = bucket.buffer()
        hook = self._programs_hook
        num_bytes = buffer.numel() * buffer.element_size() if hook is None else sent_bytes(hook, bucket, self.exchanges)
        self.baseline.num_bytes += all_reduce_wire_bytes(num_bytes, self.world.size)
        self.baseline.cast_bytes += all_reduce_wire_bytes(2 * buffer.numel(), self.world.size)
        self.called = True
        if bucket.is_last():
            self.exchanges += 1

    def _begin_the_pass(self, lane: Lane, parameters: Sequence[Tensor], factor: Tensor | None) -> None:
        """Opens a pass on the strategy's ``lane``, if these ``parameters`` are the pass's first."""
        if self._pass is not None:
            if not self._pass.jobs.has_any([self._params.get(id(parameter)) for parameter in parameters]):
                return
            self._earlier.end_exchange()  # a gradient comes twice, so an earlier pass has failed
        self._earlier.begin_exchange(self._averaging_world, factor, self._inner.is_in_join)
        self._pass = _OpenPass(GradientJobs(self.strategy, lane), _new_future(parameters[0].device))

    def _after_last_bucket(self) -> None:
        """Ends the pass, after it has added the gradients that DDP does not know."""
        others = [] if self._others is None else [p for p in self._others.trained() if p.requires_grad]
        if not others:
            self._end_the_pass()
        elif torch._C._current_graph_task_id() < 0:  # outside backward: a worker in join() answers with zeros
            self._reduce_others(others, has_data=False)
        else:  # their gradients may not be complete yet, so this runs at the end of backward
            Variable._execution_engine.queue_callback(partial(self._reduce_others, others, has_data=True))

    def check_join(self) -> None:
        """Raises a UserError if DDP's ``join()`` expects another divisor than a strategy's mean has."""
        if self._inner.is_in_join and not self._inner.join_divides_by_all:
            with ending_with_the_message():
                raise UserError(
                    "under a strategy, join() divides by the number of all workers: remove divide_by_initial_world_size"
                )

    def was_called(self) -> bool:
        """Ends the step's exchange; returns whether there was one."""
        called = self.called
        self.called = False
        if self._idle_since is not None:  # counts the GPU's wait for the means as exposed
            self.world.traffic.stall(self._idle_since, timed_event(self.world.device))
            self._idle_since = None
        return called

    def _on_arrival(
        self, factor: Tensor | None, subtracted: Subtracted, mean: Tensor, future: torch.futures.Future[Tensor]
    ) -> Tensor:
        """Counts the exposed time, and returns a bucket's ``mean``, with what was ``subtracted`` and this worker's ``factor``."""
        if self._last_called is not None:  # self._exposed is the part of the wait that was counted for earlier buckets
            waited = time.perf_counter() - self._last_called
            self.world.traffic.expose(waited - self._exposed)
            self._exposed = waited
        future.value()  # raises what went wrong
        subtracted.add_back()
        if factor is None:
            return mean
        if factor.is_cuda:  # a callback's stream may still wait for nccl when backward has freed the factor
            factor.record_stream(torch.cuda.current_stream(factor.device))
        return mean.mul_(factor)

    @property
    def _averaging_world(self) -> TorchWorld:
        """The workers over which torch averages this step's gradients: its replica group if local SGD has one, else all."""
        if not self._has_replica_groups:
            return self.world
        # `rows` lists a group's members in this process, so only this worker's own group has any.
        own_groups = (group for group in rounds_of(self.strategy).gradient_lanes if len(group.rows))
        lane = next(own_groups, self.world)
        assert isinstance(lane, TorchWorld)
        return lane

    def _weigh(self, gradients: Tensor) -> None:
        """Multiplies this worker's gradients by their weight in the mean, which follows from its share of the batch."""
        weights = self.strategy.context.gradient_weights
        if weights is not None:
            gradients.mul_(float(weights))

    @property
    def _may_skip_the_last_bucket(self) -> bool:
        """A static graph always skips the same buckets. With reentrant checkpointing, it has many ends of backward."""
        return self._skips_buckets and not (self._is_static and self.exchanges >= PASSES_TO_LASTING_BUCKETS)

    @_disable_dynamo
    def _end_without_the_last_bucket(self, exchanges_before: int) -> None:
        if self.exchanges == exchanges_before:
            self._end_the_pass()

    def _start_mean(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Starts torch's own all-reduce.

        With more than two workers, the rounding of a sum depends on the buckets. So the early passes record DDP's buckets, and
        the first pass of a resumed run uses the recorded ones: see :class:`SavedBuckets`.
        """
        world = self._averaging_world
        buffer = bucket.buffer()
        earlier_passes = self.exchanges - 1 if bucket.is_last() else self.exchanges
        if earlier_passes >= PASSES_TO_LASTING_BUCKETS or world.size <= 2 or buffer.is_sparse:
            return world.start_mean_(buffer)
        numbers = [self._numbers.get(id(parameter), -1) for parameter in bucket.parameters()]  # -1: not in the vector
        if earlier_passes > 0:
            self._saved_buckets.note(numbers, bucket.is_last())
            return world.start_mean_(buffer)
        saved_buckets = self._saved_buckets.divide(numbers, flat_gradients_in(bucket))
        if saved_buckets is None:
            return world.start_mean_(buffer)
        for gradients in saved_buckets:  # this is the first pass of a resumed run
            mean = world.start_mean_(torch.cat(gradients)).wait()
            torch._foreach_copy_(gradients, mean.split([len(gradient) for gradient in gradients]))
        done = _new_future(buffer.device)
        done.set_result(buffer)
        return done

    def _hand_over(self, parameters: Sequence[Tensor], gradients: Sequence[Tensor]) -> torch.futures.Future[Tensor]:
        """Adds gradients to this pass's jobs. Returns a future that completes when all of the pass's gradients are means."""
        assert self._pass is not None
        jobs, done = self._pass
        jobs.add([self._params.get(id(parameter)) for parameter in parameters], gradients)
        return done

    def _end_the_pass(self) -> None:
        """Starts the strategy's last job, with which all buckets' futures complete."""
        if self._pass is not None:
            jobs, done = self._pass
            self._pass = None
            self._earlier.end_exchange()
            jobs.finish().as_torch_future().add_done_callback(partial(_copy_outcome, done))

    @_disable_dynamo
    @torch.no_grad()
    def _reduce_others(self, parameters: list[nn.Parameter], has_data: bool) -> None:
        """Reduces gradients that are in none of DDP's buckets. A parameter that no worker has used keeps ``grad=None``."""
        lane = self.strategy.gradients
        chosen = self._agree_on_others(parameters, has_data)
        if not chosen:
            self._end_the_pass()
            return
        gradients = [torch.zeros_like(p) if gradient is None else gradient.to_dense() for p, gradient in chosen]
        factor = self._own_factor()
        rows = [as_reals(gradient.resolve_conj()).reshape(-1) for gradient in gradients]
        flat = torch.cat(rows)
        views = flat.split([len(row) for row in rows])
        means = [view.view(shape_as_reals(p)) for view, (p, _) in zip(views, chosen, strict=True)]

        if factor is not None:
            flat.div_(factor)
        subtracted = self._earlier.subtract_from([p for p, _ in chosen], means)
        self._weigh(flat)
        if lane is None:
            flat.copy_(self._averaging_world.mean(flat[None])[0])
        else:
            done = self._hand_over([p for p, _ in chosen], means)
            self._end_the_pass()
            done.wait()
        subtracted.add_back()
        if factor is not None:
            flat.mul_(factor)

        for (parameter, gradient), mean in zip(chosen, means, strict=True):
            if has_data and (gradient is not None or mean.any()):
                parameter.grad = torch.empty_like(parameter)
                as_reals(parameter.grad).copy_(mean)

    def _agree_on_others(self, parameters: list[nn.Parameter], has_data: bool) -> list[tuple[nn.Parameter, Tensor | None]]:
        """Returns the parameters that all workers will exchange, each with this worker's gradient. This is a collective."""
        lane = self.strategy.gradients
        own = [parameter.grad if has_data else None for parameter in parameters]
        used_here = torch.tensor([[float(gradient is not None) for gradient in own]], device="cpu")
        fractions_of_workers = (lane or self._averaging_world).mean(used_here)[0].tolist()
        chosen = []
        for parameter, gradient, fraction in zip(parameters, own, fractions_of_workers, strict=True):
            # A strategy's step is complete only when it has seen all of its parameters, used or not.
            is_expected = lane is not None and id(parameter) in self._params
            if fraction > 0 or is_expected:
                chosen.append((parameter, gradient))
        return chosen


def _has_overflowed(strategy: Strategy) -> bool:
    """The strategy would read this flag from a GPU before the pass's first job anyway."""
    return isinstance(strategy, Compressed) and not strategy.before_step()


def _new_future(device: torch.device) -> torch.futures.Future[Tensor]:
    return torch.futures.Future(devices=[device] if device.type == "cuda" else [])


def _copy_outcome(done: torch.futures.Future[Tensor], last_job: torch.futures.Future[Tensor]) -> None:
    try:
        result = last_job.value()
    except Exception as error:  # what is raised here would only be logged, and DDP would wait for ever
        done.set_exception(error)  # type: ignore[arg-type]
    else:
        done.set_result(result)


def gradients_in(bucket: dist.GradBucket) -> list[Tensor]:  # type: ignore[name-defined]
    """Returns views of the bucket's buffer in the shapes of its parameters. The caller overwrites them by the means.

    DDP stores a gradient with its parameter's strides, and a complex one as pairs of reals. ``GradBucket.gradients()`` ignores
    both. A view need not be contiguous: ``reshape`` then gives a copy in logical order, and ``view`` fails.
    """
    parameters = bucket.parameters()
    if all(parameter.is_contiguous() and not parameter.is_complex() for parameter in parameters):
        flats = bucket.buffer().split([parameter.numel() for parameter in parameters])
        return [flat.view(parameter.shape) for flat, parameter in zip(flats, parameters, strict=True)]
    views = []
    for flat, parameter in zip(flat_gradients_in(bucket), parameters, strict=True):
        real = as_reals(parameter)
        if is_permuted(real):
            views.append(flat.as_strided(real.shape, real.stride()))
        else:
            views.append(flat.view(real.shape))
    return views


def flat_gradients_in(bucket: dist.GradBucket) -> list[Tensor]:  # type: ignore[name-defined]
    """Returns each parameter's part of the bucket's buffer, flat."""
    sizes = [as_reals(parameter).numel() for parameter in bucket.parameters()]
    reals = as_reals(bucket.buffer()).view(-1)  # in torch 2.9, the buffer of complex gradients is itself complex
    return list(reals.split(sizes))


def check_for_gradients(module: nn.Module, ddp: DistributedDataParallel | None, strategy: Strategy) -> None:
    """Raises a ValueError if some of the module's gradients cannot pass through a strategy that has begun."""
    if ddp is not None and InnerDDP(ddp).delayed_parameters:
        raise ValueError("DDP's delay_all_reduce_named_params sends gradients that no strategy sees: remove that option")
    if strategy.gradients is not None and has_sparse_gradients(module):
        raise ValueError("this strategy cannot exchange sparse gradients: build embeddings with sparse=False, or use ddp")
