"""Makes a checkpoint of ``torch.distributed.checkpoint`` one worker's, while the workers train apart.

Torch takes tensors of one name and offset for replicas, and lets any of their processes write each. Under rounds they differ, so
the checkpoint would mix the workers' models and optimizers. Its planner can give all of them to the lowest rank instead. The
checkpoint is then worker 0's, as a loop's ``torch.save`` is, and ``exchange.state_dict()`` has what differs in the others.

Torch has no hook before a save, and scripts import ``save`` by name. So we wrap the functions that are given the planner.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from importlib import import_module
from typing import Any

from disttrain.core.errors import UserError
from disttrain.core.inner_names import View
from disttrain.core.older_torch import HAS_CHECKPOINT_EXECUTORS
from disttrain.core.wrapping import replaced

PACKAGE = "torch.distributed.checkpoint"
_EXECUTORS = (
    "_async_thread_executor._ThreadBasedAsyncCheckpointExecutor.execute_save",
    "_async_process_executor._ProcessBasedAsyncCheckpointExecutor.execute_save",
)
"""async_save() plans later, when the strategy may have finished, or in another process."""
GIVEN_THE_PLANNER = ("state_dict_saver._save_state_dict", *(_EXECUTORS if HAS_CHECKPOINT_EXECUTORS else ("async_save",)))
OTHER_PLANNER = (
    "the workers have different weights until finish(), and a distributed checkpoint by {planner} could mix them: "
    "save after finish(), or use a subclass of torch's DefaultSavePlanner"
)


class _Package(View):
    library = "the distributed checkpoint"


class _Wrapping:
    """Wraps torch's functions for as long as any strategy needs that. A GAN has two, which may finish in either order."""

    def __init__(self) -> None:
        self._users = 0
        self._undo = ExitStack()

    @contextmanager
    def __call__(self) -> Iterator[None]:
        if not self._users:
            package = _Package(import_module(PACKAGE))
            for path in GIVEN_THE_PLANNER:
                owner, _, name = path.rpartition(".")
                holder = package.look_up(owner) if owner else package.inner
                self._undo.enter_context(replaced(holder, name, _with_the_lowest_rank(package.look_up(path))))
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                self._undo.close()


saving_the_first_worker = _Wrapping()
"""Returns a context in which distributed checkpoints take every replicated tensor from the lowest rank."""


def _with_the_lowest_rank(save: Callable[..., Any]) -> Callable[..., Any]:
    default_planner = import_module(PACKAGE).DefaultSavePlanner

    @wraps(save)
    def save_the_lowest_rank(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(save).bind(*args, **kwargs)
        if not call.arguments.get("no_dist"):
            planner = call.arguments.get("planner") or default_planner()
            if not isinstance(planner, default_planner):
                raise UserError(OTHER_PLANNER.format(planner=type(planner).__name__))
            planner.dedup_save_to_lowest_rank = True
            call.arguments["planner"] = planner
        return save(*call.args, **call.kwargs)

    return save_the_lowest_rank
