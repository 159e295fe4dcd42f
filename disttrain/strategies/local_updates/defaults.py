"""The outer step of ``thin_link`` for users who set none. `docs/explanations/local_updates.md` has the measurements."""

from disttrain.strategies.local_updates.outer import OuterStep

PULL = 0.8
GROWTH, MOST_OUTER_LR = 0.35, 2.0
"""The mean of n workers' steps is shorter than each. So the outer learning rate is n^0.35, up to where it can diverge."""


def for_whole_models(senders: float, pulls: bool) -> OuterStep:
    return OuterStep(lr=min(senders**GROWTH, MOST_OUTER_LR)) if pulls else OuterStep(nesterov=True)


def for_fragments(senders: float, pulls: bool, period: int, total_steps: int | None) -> OuterStep:
    return OuterStep(lr=min(senders**GROWTH, MOST_OUTER_LR))
