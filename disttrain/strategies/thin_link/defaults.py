"""The settings of ``thin_link`` for users who give none. `simulations/benchmarks/README.md` has the measurements.

AdamW and Muon make steps of a fixed length, most of which is noise. The mean of n workers' steps is shorter than each of them,
so the outer learning rate is a power of n.

The functions ``for_…`` return the outer step for one kind of run, and share their arguments. ``senders`` is the effective
n of an exchange: 1 / Σw² for the workers' weights w. It is fractional if the weights differ. ``steps`` is the optimizer's kind:
``NORMALISED`` like Adam, or ``ISOTROPIC`` like Muon. *Refined* deltas are sums of steps that each worker has made isotropic
itself (`refined_steps.py`).
"""

from collections.abc import Sequence
from dataclasses import replace

from disttrain.compression import EF14
from disttrain.core.parameters import Layout
from disttrain.strategies.local_updates.outer_step import OuterStep
from disttrain.strategies.optimizer_kind import Steps as Steps

FRAGMENTS = 8
"""The number of parts of the model whose exchanges take turns on the link, under ``auto`` and in long rounds of ``co2``."""
FEEDBACK = EF14(decay=0.95)
"""The error feedback if the whole model is exchanged at once."""
FEEDBACK_IN_FRAGMENTS = EF14(decay=0.5)
"""The error feedback in a run with fragments. In its long rounds, a worker learns again much of what compression has left out. A
lasting error would count that twice."""
MOMENTUM_PULL_SHARE = 0.8
"""The share of the way by which `momentum_pull.py` moves a worker's momentum."""
LR_EXPONENT = 0.35
"""With the momentum pull, n workers have the outer learning rate n^LR_EXPONENT."""
MOST_OUTER_LR = 2.0
"""The limit of that rate, beyond which training can diverge."""
MIN_ROUNDS_FOR_LONG_STEPS = 24
"""A run with fewer rounds has no time to correct long outer steps."""
LR_EXPONENT_IN_FRAGMENTS = 0.27
"""The exponent of n in a run with fragments."""
LR_EXPONENT_IF_ISOTROPIC = 0.6
"""The exponent if the mean is made isotropic (`local_updates/outer_step.py`)."""
MOST_OUTER_LR_IN_FRAGMENTS = 1.8
"""The limit of the outer learning rate in a run with fragments."""
OUTER_MOMENTUM = 0.5
"""The outer momentum in a run with fragments."""
STRIP_WIDTH = 256
"""Wider matrices are made isotropic in strips. Narrower strips would take float64 on a GPU too, which most cards do slowly."""
MANY_SENDERS = 8
"""From about so many senders on, the outer step follows ``LR_AND_MOMENTUM_FOR_MANY``."""
MAX_MEASURED_SENDERS = 32
"""The largest number of senders that was measured. The rate stops growing there."""
LR_AND_MOMENTUM_FOR_MANY = {Steps.NORMALISED: (2.8, 0.4), Steps.ISOTROPIC: (2.3, 0.3)}
"""The outer learning rate of matrices and the momentum, for eight senders."""
LR_EXPONENT_FOR_MANY = 0.18
"""The exponent by which that rate grows with more senders."""
MAX_PERIOD_FOR_ISOTROPIC = 16
"""In longer rounds, the mean of refined deltas gains nothing from the isotropic step."""
FEWEST_STEPS_TO_REFINE = 256
"""Refined steps make less progress at first, and a shorter run ends before they catch up. This holds for ``auto``."""
MOST_REACH = 12
"""Under ``auto`` and ``co2``, the delay grows to cover a slow worker's step that spans at most so many steps of the run."""


def delay_for_skips(spans: Sequence[int], reach: int) -> int:
    """Returns the steps to add to the delay, if each worker's step ``spans`` so many of the run's, up to ``reach``."""
    return max((span for span in spans if span <= reach), default=1) // 2


def for_whole_models(senders: float, pulls: bool) -> OuterStep:
    """Returns the default outer step of a run without fragments. ``pulls``: whether it has the momentum pull."""
    if pulls:
        return OuterStep(lr=min(senders**LR_EXPONENT, MOST_OUTER_LR))
    return OuterStep(nesterov=True)


def has_adapters(layout: Layout) -> bool:
    return any("lora_" in param.name for param in layout.params)


def for_fragments(senders: float, steps: Steps, period: int, total_steps: int | None, adapters: bool) -> OuterStep:
    """Returns the default outer step of a run in fragments.

    Adam's deltas are made isotropic. That shortens them, so their rate is higher. A single sender gets a plain step.

    Unequal senders count as two at least, because signs with a fast decay also shorten the deltas of the one that dominates.
    LoRA's adapters get no momentum: at their best learning rate, it can make a pair of workers worse than one.
    """
    if senders <= 1:
        return OuterStep(nesterov=True)
    has_many_rounds = total_steps is None or total_steps >= MIN_ROUNDS_FOR_LONG_STEPS * period
    if _are_many(senders) and has_many_rounds and not adapters and steps in LR_AND_MOMENTUM_FOR_MANY:
        return _for_many_senders(senders, steps)
    isotropic = has_many_rounds and steps is Steps.NORMALISED
    exponent = LR_EXPONENT_IF_ISOTROPIC if isotropic else LR_EXPONENT_IN_FRAGMENTS
    lr = min(max(senders, 2) ** exponent, MOST_OUTER_LR_IN_FRAGMENTS)
    momentum = OUTER_MOMENTUM if has_many_rounds and not adapters else 0.0
    return OuterStep(lr, momentum, nesterov=True, isotropic=isotropic, strip_width=STRIP_WIDTH if isotropic else None)


def for_refined(senders: float, period: int, total_steps: int | None, adapters: bool) -> OuterStep:
    """Returns the default outer step for Adam's refined deltas. They are about isotropic already, and get Muon's outer step.

    Without a momentum, they tolerate a higher rate.
    """
    if senders <= 1 or _are_many(senders):
        return for_fragments(senders, Steps.NORMALISED, period, total_steps, adapters)
    outer = for_fragments(senders, Steps.ISOTROPIC, period, total_steps, adapters)
    if not outer.momentum:
        return replace(outer, lr=min(max(senders, 2) ** LR_EXPONENT_IF_ISOTROPIC, MOST_OUTER_LR_IN_FRAGMENTS))
    return replace(outer, isotropic=True, strip_width=STRIP_WIDTH) if period <= MAX_PERIOD_FOR_ISOTROPIC else outer


def _are_many(senders: float) -> bool:
    """Eight workers of slightly unequal weights have an effective number between seven and eight, and count as many too."""
    return senders > MANY_SENDERS - 1


def _for_many_senders(senders: float, steps: Steps) -> OuterStep:
    """Returns the default outer step for about eight senders or more.

    The mean of many deltas is far from isotropic, even with Muon. Once it is made isotropic, matrices tolerate a higher rate, but
    vectors do not. Convolutions and stacked matrices are not made isotropic, and keep the rate of few senders.
    """
    lr, momentum = LR_AND_MOMENTUM_FOR_MANY[steps]
    lr *= (min(senders, MAX_MEASURED_SENDERS) / MANY_SENDERS) ** LR_EXPONENT_FOR_MANY
    others = 1.0, MOST_OUTER_LR_IN_FRAGMENTS  # the rates of vectors, and of tensors with more than two axes
    return OuterStep(lr, momentum, nesterov=True, isotropic=True, strip_width=STRIP_WIDTH, other_lrs=others)
