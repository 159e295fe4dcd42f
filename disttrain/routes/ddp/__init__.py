"""The route for torch's ``DistributedDataParallel``: a communication hook, in which a strategy averages the gradients.

Begin with `route.py`. ``CONTRIBUTING.md`` follows a gradient from there to the network and back. `earlier_means.py` keeps the
mean of a step's earlier passes out of the buckets, `saved_buckets.py` serves a resumed run, and `own_hooks.py` knows torch's
own hooks.

A driver also needs `wrapper.py`, which turns DDP's syncs of gradients and buffers on and off, with `buffer_broadcast.py`.
`join.py` makes DDP's ``join()`` work under strategies that exchange no gradients.

`inner.py` has DDP's private names. Other packages use only the functions below.
"""

from disttrain.routes.ddp.inner import (
    IGNORED,
    build_buckets_anew,
    call_before_every_forward,
    check_ddp,
    ignored_by,
    is_in_join,
    own_hook_of,
    state_without,
    without_the_first_broadcast,
)

__all__ = [
    "IGNORED",
    "build_buckets_anew",
    "call_before_every_forward",
    "check_ddp",
    "ignored_by",
    "is_in_join",
    "own_hook_of",
    "state_without",
    "without_the_first_broadcast",
]
