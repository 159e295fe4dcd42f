"""Differential privacy for a site: ``attach(..., privacy=Privacy(...))``, or the same argument of ``federate``.

Opacus samples, clips and adds the noise. Deltas, compression and error feedback only process its result, and so cost no ε. This
module keeps the budget, makes the random numbers secret, and refuses what would send anything else about the site's data.

A site must be in a private run, in which sites see only means of each other's updates. That is access control, and by itself no
differential privacy.
"""

import math
import os
import random
import secrets
from bisect import bisect
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.elastic_runs.privacy.batches import ONE_BATCH, BatchParts
from disttrain.elastic_runs.privacy.budget import MOST_NOISE, Budget, Mechanism
from disttrain.elastic_runs.privacy.losses import watch_losses
from disttrain.hub.store.joining import JoinLine
from disttrain.integrations.request import Request

TWISTER_WORDS = slice(24, 24 + 624 * 8)
"""The bytes of a CPU generator's state that hold the Mersenne Twister's words."""
NEEDS_A_LOADER = "Privacy() needs the loader that Opacus's make_private returns, with Poisson sampling in one process"


class Privacy:
    """The differential-privacy budget of one site, whose model, optimizer and loader come from Opacus's ``make_private``.

    ::

        privacy = disttrain.Privacy(loader, epsilon=3.0, delta=1e-5, file="privacy.json")
        exchange = disttrain.attach(model, optimizer, "thin_link", steps=1000, join=line, privacy=privacy)

    Its hooks run inside ``optimizer.step()``, in the loop's thread. A step beyond the budget raises a UserError, so end the loop
    once ``exchange.should_stop`` is true.

    For :func:`federate`, give no loader. It calls Opacus itself, with the least noise at which the budget lasts for the run.

    Args:
        loader: the loader from ``make_private``. The loop must take a new batch from it in every step.
        epsilon: the limit on ε, for all steps that ``file`` ever counts.
        delta: the δ at which ε is computed.
        file: keeps the count of steps across restarts and runs. Use one file for each data set.
        max_grad_norm: without a loader, the norm to which each sample's gradient is clipped. Default: 1.
    """

    def __init__(
        self,
        loader: Any = None,
        *,
        epsilon: float,
        delta: float,
        file: str | os.PathLike[str],
        max_grad_norm: float | None = None,
    ) -> None:
        self._loader = loader
        self._sampler: Any = getattr(loader, "batch_sampler", None)
        if loader is not None and not _is_opacus(self._sampler, "UniformWithReplacementSampler"):
            raise UserError(NEEDS_A_LOADER)
        if max_grad_norm is not None and (loader is not None or not _is_between(0, max_grad_norm, math.inf)):
            raise UserError("Privacy(max_grad_norm=...) must be above 0. With a loader, give it to Opacus's make_private instead")
        self._max_grad_norm = max_grad_norm or 1.0
        if not (_is_between(0, epsilon, math.inf) and _is_between(0, delta, 1)):
            raise UserError(
                f"Privacy() needs a finite epsilon above 0 and a delta between 0 and 1, got {epsilon!r} and {delta!r}"
            )
        self._budget = Budget(Path(file).expanduser().resolve(), epsilon, delta)
        self._optimizer: Any = None
        self._parts = BatchParts()
        self._discards_batch = False  # whether a part of the present batch was skipped or has failed, so that all are dropped
        self._may_step = False
        self._secret_seed: int | None = None

    @property
    def spent(self) -> float:
        """The ε of all steps so far, also of those before a restart."""
        return self._budget.spent

    @property
    def is_used_up(self) -> bool:
        return not self._budget.allows(self._mechanism)

    @property
    def _mechanism(self) -> Mechanism:
        return float(self._optimizer.noise_multiplier), float(self._sampler.sample_rate)

    def guard(self, model: Any, optimizer: Any, request: Request) -> tuple[nn.Module, Optimizer]:
        """Checks the loop, and hooks the optimizer's steps permanently. Returns model and optimizer without Opacus's wrappers."""
        if self._sampler is None:
            raise UserError(f"attach(privacy=...): {NEEDS_A_LOADER}")
        if problem := next(_problems_of_the_loop(model, optimizer), "") or next(_problems_of_the_run(request), ""):
            raise UserError(f"attach(privacy=...): {problem}")
        if optimizer is not self._optimizer:
            self._follow(optimizer)
            watch_losses(optimizer.original_optimizer)
            getattr(model, "_module", model).register_forward_pre_hook(self._undo_a_seed)
            if not optimizer.secure_mode:
                self._loader.generator = make_secret(torch.Generator())  # it seeds the loader's worker processes
        self._budget.check(self._mechanism)
        self._renew_generators()
        return getattr(model, "_module", model), optimizer.original_optimizer

    def for_steps(self, module: nn.Module, rows: int, batch_size: int, steps: int) -> tuple[Any, Any]:
        """Returns an optimizer of Opacus that only makes noisy gradients, and a sampler, for at most so many ``steps``."""
        from opacus.optimizers import DPOptimizer
        from opacus.utils.uniform_sampler import UniformWithReplacementSampler

        if self._sampler is not None:
            raise UserError("federate() calls Opacus itself: give it a plain model and data, and a new Privacy without a loader")
        rate = min(1.0, batch_size / rows)
        noise = self._budget.least_noise(rate, steps) if steps > 0 else MOST_NOISE
        inner = torch.optim.SGD([each for each in module.parameters() if each.requires_grad], lr=0.0)
        optimizer = DPOptimizer(inner, noise_multiplier=noise, max_grad_norm=self._max_grad_norm, expected_batch_size=rate * rows)
        if problem := next(_problems_of_the_loop(module, optimizer), ""):
            raise UserError(f"federate(privacy=...): {problem}")
        self._sampler = UniformWithReplacementSampler(num_samples=rows, sample_rate=rate)
        self._follow(optimizer)
        self._renew_generators()
        logger.info(f"gradients are clipped to {self._max_grad_norm:g}, with a noise multiplier of {noise:g} for {steps:,} steps")
        self.begin(steps)
        return optimizer, self._sampler

    def begin(self, steps_left: int) -> None:
        """Reseeds secretly, and logs the budget. Call it after the site has joined the run, which sets known seeds."""
        self._reseed()
        logger.info(f"privacy budget: {self}")
        allowed = bisect(range(1, steps_left + 1), False, key=lambda steps: not self._budget.allows(self._mechanism, steps))
        if allowed < steps_left:
            logger.warning(f"the privacy budget allows {allowed:,} of the run's remaining {steps_left:,} steps, and this site "
                           "then leaves. To stay to the end, raise noise_multiplier: make_private_with_epsilon() of "
                           'PrivacyEngine(accountant="rdp") computes one that fits')  # fmt: skip

    def __str__(self) -> str:
        budget = self._budget
        return f"ε = {budget.spent:.3g} of {budget.epsilon:g} is spent, at δ = {budget.delta:g}; {budget.file} keeps the count"

    def _follow(self, optimizer: Any) -> None:
        if self._optimizer is not None or "pre_step" in vars(optimizer):
            raise UserError("a Privacy and its optimizer stay together: make both anew, with the same file")
        if optimizer._step_skip_queue or optimizer._is_last_step_skipped:
            raise UserError("attach(privacy=...): BatchMemoryManager has begun to divide batches already: call attach() first")
        self._optimizer = optimizer
        optimizer.signal_skip_step = self._parts.note_signal
        _after_each_draw(self._sampler, self._reseed)
        optimizer.pre_step = partial(self._pre_step, optimizer.pre_step)  # Opacus's own hook comes only after the noise
        optimizer.original_optimizer.register_step_pre_hook(self._refuse_other_steps)

    def _pre_step(self, clip_and_add_noise: Callable[[], bool], closure: object = None) -> bool:
        """Replaces Opacus's ``pre_step``. Returns whether the inner optimizer steps, which it does not in the middle of a batch.

        Opacus's ``BatchMemoryManager`` may divide a batch into parts, each with its own ``optimizer.step()``. ``part`` is "last"
        for the final one, "earlier" for the others, and None without a new part, as when batches are not divided.

        A batch is one step, whether it is trained or skipped. If one part is left out, all are: which rows are in a part depends
        on the other rows, so one more row could change the sum of the remaining parts by far more than the clipping norm.
        """
        optimizer, part = self._optimizer, self._parts.take()
        is_skipped = all(getattr(parameter, "grad_sample", None) is None for parameter in optimizer.params)
        if part is None and self._parts.is_in_a_batch and not is_skipped:
            raise UserError(f"{ONE_BATCH}, and a divided one is not complete: take its other parts before any other batch")
        self._discards_batch |= is_skipped and part is not None
        if self._discards_batch:
            optimizer._is_last_step_skipped = False  # or zero_grad() would keep the sum of the earlier parts
        if is_skipped or self._discards_batch:
            optimizer.zero_grad(set_to_none=True)
        else:
            self._discards_batch = True  # in case the loop catches an error, and goes on
            self._train(clip_and_add_noise, is_last=part != "earlier")
            self._discards_batch = False
        self._discards_batch &= self._parts.is_in_a_batch
        self._may_step = part != "earlier"
        return self._may_step

    def _train(self, clip_and_add_noise: Callable[[], bool], is_last: bool) -> None:
        """Adds the clipped gradients to the batch's sum. After its last part, adds the noise and counts the step."""
        if problem := next(_problems_of_the_weights(self._optimizer), ""):
            raise UserError(f"privacy=...: {problem}")
        self._clean_gradients()
        self._renew_generators()
        self._optimizer._step_skip_queue = [not is_last]
        with torch.autocast(self._optimizer.params[0].device.type, enabled=False):  # the noise gets the dtype of the sum
            clip_and_add_noise()
        if is_last:
            self._budget.spend(self._mechanism)

    def _clean_gradients(self) -> None:
        """Zeroes the non-finite entries of the per-sample gradients, and casts the gradients to their parameters' dtype.

        A NaN would pass the clipping and cancel the step, which reveals that its sample was drawn. Autocast leaves gradients in
        16 bits, whose norms are too coarse to clip by.
        """
        optimizer = self._optimizer
        if optimizer.accumulated_iterations > 1:
            raise UserError(f"{ONE_BATCH}: divide a large one by Opacus's BatchMemoryManager")
        for parameter, gradients in zip(optimizer.params, optimizer.grad_samples, strict=True):
            # Setting .data keeps the tensor's `_processed` flag, by which Opacus refuses to use a gradient twice.
            gradients.data = gradients.to(parameter.dtype).nan_to_num_(0.0, 0.0, 0.0)

    def _refuse_other_steps(self, *_: Any) -> None:
        if not self._may_step:
            raise UserError("this step has no noise: call step() of the optimizer that Opacus's make_private has returned")
        self._may_step = False

    def _reseed(self) -> None:
        """Gives the script's generators secret states, for dropout and augmentation.

        With a known seed, one more sample shifts the random numbers of the others, and so changes their gradients. The sum could
        then change by more than the clipping norm, which is the bound that ε relies on.
        """
        torch.manual_seed(secrets.randbits(63))
        self._secret_seed = make_secret(torch.default_generator).initial_seed()
        random.seed()
        np.random.seed()

    def _undo_a_seed(self, *_: Any) -> None:
        """Runs before each pass, because a script may set a seed after it has drawn its batch."""
        if torch.is_grad_enabled() and torch.initial_seed() != self._secret_seed:
            self._reseed()

    def _renew_generators(self) -> None:
        if not self._optimizer.secure_mode:  # otherwise Opacus has a cryptographic one
            self._optimizer.generator = make_secret(torch.Generator(self._optimizer.params[0].device))
            self._sampler.generator = make_secret(torch.Generator())


def make_secret(generator: torch.Generator) -> torch.Generator:
    """Gives a generator a state from the operating system. On a CPU only 32 bits of a seed count, and one could try them all."""
    generator.manual_seed(secrets.randbits(64))
    if generator.device.type == "cpu":
        state = generator.get_state()
        words = state[TWISTER_WORDS]
        words.copy_(torch.frombuffer(bytearray(secrets.token_bytes(len(words))), dtype=torch.uint8))
        generator.set_state(state)
    return generator


def _after_each_draw(sampler: Any, callback: Callable[[], None]) -> None:
    """Lets a sampler call ``callback`` before the rows of each batch are loaded. Python looks for ``__iter__`` in the class."""
    kind = type(sampler)

    def draw(self: Any) -> Iterator[Any]:
        for batch in kind.__iter__(self):
            callback()
            yield batch

    sampler.__class__ = type(kind.__name__, (kind,), {"__iter__": draw, "__module__": kind.__module__})


def guarded(model: Any, optimizer: Any, request: Request, privacy: object) -> tuple[Any, Any]:
    """Returns the model and the optimizer that a strategy is to follow."""
    if isinstance(privacy, Privacy):
        return privacy.guard(model, optimizer, request)
    if privacy is not None or type(optimizer).__module__.startswith("opacus."):
        raise UserError("for Opacus, give attach() privacy=disttrain.Privacy(loader, epsilon=..., delta=..., file=...)")
    return model, optimizer


def _problems_of_the_loop(model: Any, optimizer: Any) -> Iterator[str]:
    if not isinstance(model, nn.Module) or (dist.is_initialized() and dist.get_world_size() > 1):
        yield "it supports only a loop of your own, in one process: use no Trainer and no torchrun"
    elif not _is_opacus(optimizer, "DPOptimizer", "DPPerLayerOptimizer"):
        yield f"it needs the optimizer of Opacus's make_private, with flat or per_layer clipping, not {type(optimizer).__name__}"
    else:
        yield from _problems_of_the_weights(optimizer)
        noised = set(map(id, optimizer.params))
        for name, parameter in model.named_parameters():
            if parameter.requires_grad and id(parameter) not in noised:
                yield f"{name} would be sent without noise: give it to the optimizer, or freeze it"
        for name, layer in model.named_modules():
            if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None:
                yield f"{name} changes the rows that the data look up, without noise: remove its max_norm"


def _problems_of_the_weights(optimizer: Any) -> Iterator[str]:
    for parameter in optimizer.params:
        if parameter.dtype.itemsize < torch.float32.itemsize:
            yield (f"trained weights in {parameter.dtype} would get their noise in that dtype, which is too coarse for ε to "
                   "hold: keep them in float32, and compute under torch.autocast")  # fmt: skip


def _problems_of_the_run(request: Request) -> Iterator[str]:
    if request.samples is not None:
        yield "samples=... would send the size of this site's data: remove it"
    if request.scaler is not None:
        yield "a GradScaler skips steps by the gradients before their noise: compute in bfloat16 or float32"
    if request.strategy.name == "auto":
        yield "auto sends the times of steps, which depend on their samples: use thin_link on all sites"
    if request.line is None or not JoinLine.parse(request.line).is_private:
        yield ("only a private run keeps the module's buffers, which get no noise, from being sent: join=LINE needs an "
               "invitation to such a run (`disttrain new-run --private`)")  # fmt: skip


def _is_opacus(thing: object, *names: str) -> bool:
    return type(thing).__module__.startswith("opacus.") and type(thing).__name__ in names


def _is_between(low: float, number: object, high: float) -> bool:
    return isinstance(number, int | float) and low < number < high
