"""Computes blocks of federated clients as Ray tasks, on this machine or a cluster.

Ray's driver process keeps all state, the server's and the clients'. A task gets a block with its clients' states, and returns
their sums and new states, so no state is lost when a process dies. Results are added in the blocks' order, so they are bitwise
identical for any number of processes.

::

    a process dies                Ray computes the block again, at most twice
    a block takes too long        its clients count as lost
    the clients' code raises      the run ends: it would raise again
"""

import functools
import sys
import traceback
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from disttrain.core.errors import UserError
from disttrain.federated.rounds import Block, BlockEngine, BlockResult, EngineFailed
from disttrain.worlds.process.ray_cluster import FETCH_SECONDS, ActorLost, result_of
from disttrain.worlds.process.start import start_cpu

RETRIES = 2
"""How often a block is computed again after its process has died."""


class RayEngine:
    """Runs the engine ``inner`` in Ray's processes, with ``threads`` CPUs each.

    If no block finishes for ``timeout`` seconds, the remaining blocks are cancelled and count as lost.
    """

    def __init__(self, inner: BlockEngine, threads: int = 1, timeout: float = 300.0) -> None:
        self.timeout, self._inner, self._threads = timeout, inner, threads
        self._engine_ref: Any = None

    def run(self, blocks: Sequence[Block]) -> list[BlockResult | None]:
        """Returns the results in the order of the blocks, which must have the same message; None for a block that was lost.

        Raises :class:`EngineFailed` if the clients' code raises, or cannot be sent.
        """
        import ray

        self._engine_ref = self._engine_ref or self._put_engine()
        message, task = ray.put(packed(blocks[0].message)), ray.remote(num_cpus=self._threads, max_retries=RETRIES)(compute)
        parts = [[self._engine_ref, message, ray.put(packed(replace(block, message={})))] for block in blocks]
        calls = waiting = [task.remote(each, self._threads, sys.path) for each in parts]
        done = True
        while waiting and done:
            done, waiting = ray.wait(waiting, timeout=self.timeout)
        for call in waiting:
            ray.cancel(call, force=True)
        return [None if call in waiting else _result(call, block) for call, block in zip(calls, blocks, strict=True)]

    def _put_engine(self) -> Any:
        import ray

        try:
            return ray.put(self._inner)
        except TypeError as error:  # pickle's, over several lines
            reason = str(error).splitlines()[0]
            raise EngineFailed(f"model, objective or data cannot be sent to Ray: {reason}") from None


def _result(call: Any, block: Block) -> BlockResult | None:
    try:
        return result_of(call)
    except ActorLost:
        return None
    except EngineFailed as error:
        who = ", ".join(map(str, block.clients[:4].tolist())) + (", …" if len(block.clients) > 4 else "")
        raise EngineFailed(f"clients' computation failed on Ray: {error}; in the block of client {who}") from None


# --- inside a process of Ray -----------------------------------------------------------------------------------------------


def compute(parts: list[Any], threads: int, search_path: list[str]) -> Any:
    """Computes one block as a Ray task, and returns its packed result.

    An exception of the clients' code becomes an :class:`EngineFailed`, because the driver may be unable to import its class.

    ``parts`` are object references of the engine, the message and the block. They come in a list, so that Ray does not fetch them
    itself. The user's modules must first be importable, through the driver's ``search_path``.
    """
    import ray

    sys.path += [place for place in search_path if place not in sys.path]
    try:
        message, block = ray.get(parts[1:], timeout=FETCH_SECONDS)
        return packed(_engine(parts[0], threads).run([replace(block, message=message)])[0])
    except UserError:
        raise
    except Exception as error:
        raise EngineFailed(_describe(error)) from None


@functools.lru_cache(maxsize=1)
def _engine(engine_ref: Any, threads: int) -> BlockEngine:
    import ray

    start_cpu(threads, 1)
    return ray.get(engine_ref, timeout=FETCH_SECONDS)


def _describe(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    reason = (str(error).strip().splitlines() or [""])[0]
    return f"{type(error).__name__}: {reason} ({Path(frame.filename).name}, line {frame.lineno}, in {frame.name})"


# --- serializing tensors -------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Packed:
    """A tensor that is pickled as its bytes, out of band; unpickling it gives the tensor itself.

    Ray then keeps large tensors in shared memory, once on each machine, where they are read without a copy. So tensors that
    arrive must not be written to, which neither algorithms nor the round loop do.
    """

    tensor: Tensor

    def __reduce__(self) -> tuple[Any, ...]:
        flat = self.tensor.detach().contiguous().view(-1)
        return _unpack, (flat.view(torch.uint8).numpy(), self.tensor.dtype, tuple(self.tensor.shape))


def _unpack(raw: np.ndarray[Any, Any], dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # torch warns that the memory is read-only, which is intended
        return torch.from_numpy(raw).view(dtype).view(shape)


def packed(tree: Any) -> Any:
    return tree_map_only(Tensor, _Packed, tree)
