"""Debug checks that a lane's jobs obey the rules of `world.py`.

Nobody may write to a job's arguments until its result is taken, and that result must share no memory with a tensor that is still
in use. Breaking either rule is a data race, which these checks turn into an error.
"""

import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._pytree import tree_leaves, tree_map_only

RELEASE_TIMEOUT_SECONDS = 0.5
"""How long a result's memory may stay alive after its job, before it counts as shared."""


class LaneError(RuntimeError):
    """An algorithm broke a rule of lanes. Only worlds in debug mode check them."""


def check_lent(job: str, lent: list[tuple[Tensor, Tensor]]) -> None:
    """Raises a LaneError if an argument of ``job`` differs from the copy that was made when it was lent."""
    for tensor, copy in lent:
        if not torch.equal(tensor.reshape(-1).view(torch.uint8), copy.reshape(-1).view(torch.uint8)):  # NaN equals itself
            raise LaneError(f"somebody wrote to an argument of {job}, {list(tensor.shape)}, before take(): give the job a copy")


def checked_result(run: Callable[[], Any], job: str) -> Any:
    """Runs a job, and returns a copy of its result, after checking that no other tensor shares its memory.

    It calls ``run`` itself, so that it holds the only reference to the result. A result that was passed in could not be freed:
    while any thread is inside ``torch.compile``, a caller keeps its arguments alive.
    """
    result = run()
    memories = [(list(tensor.shape), StorageWeakRef(tensor.untyped_storage())) for tensor in tensors_in(result)]  # type: ignore[no-untyped-call]
    copy = tree_map_only(Tensor, torch.clone, result)
    del result  # this frees its memory, unless another tensor shares it
    deadline = time.monotonic() + RELEASE_TIMEOUT_SECONDS  # gloo's own thread releases a message a moment after it is complete
    for shape, memory in memories:
        while not memory.expired() and time.monotonic() < deadline:  # type: ignore[no-untyped-call]
            time.sleep(1e-3)
        if not memory.expired():  # type: ignore[no-untyped-call]
            raise LaneError(f"the result {shape} of {job} shares memory with a tensor that lives on: return a copy")
    return copy


def tensors_in(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]
