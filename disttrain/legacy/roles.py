"""A strategy of an earlier release had all roles in its one base class. `members.py` gives it their defaults."""

from disttrain.strategies.roles import ForwardOnly, Rounds


def give(cls: type) -> None:
    """Lets the driver find what a user's strategy may define or set."""
    Rounds.register(cls)
    if any(vars(each).get("forward_only") is True for each in cls.__mro__):
        ForwardOnly.register(cls)
