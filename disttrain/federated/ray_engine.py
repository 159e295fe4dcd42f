"""Blocks as tasks of Ray, on this machine or a cluster.

The driver keeps everything: server, clients' states, which blocks are where. A task gets a block with its clients' states and
gives back its sums and new states, so a process that dies takes nothing with it. Results are added in the blocks' order, so their
bits are those of one process, for any number of processes.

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
    """Computes blocks in processes of Ray, with ``threads`` CPUs each, as ``inner`` would in this one.

    When no block is done for ``timeout`` seconds, those that are left are given up.
    """

    def __init__(self, inner: BlockEngine, threads: int = 1, timeout: float = 300.0) -> None:
        self.timeout, self._inner, self._threads = timeout, inner, threads
        self._job: Any = None

    def run(self, blocks: Sequence[Block]) -> list[BlockResult | None]:
        """The results in the order of the blocks, which have the same message; None where a block was lost.

        Raises :class:`EngineFailed` if the clients' code raises, or cannot be sent.
        """
        import ray

        self._job = self._job or self._sent()
        message, task = ray.put(packed(blocks[0].message)), ray.remote(num_cpus=self._threads, max_retries=RETRIES)(compute)
        parts = [[self._job, message, ray.put(packed(replace(block, message={})))] for block in blocks]
        calls = waiting = [task.remote(each, self._threads, sys.path) for each in parts]
        done = True
        while waiting and done:
            done, waiting = ray.wait(waiting, timeout=self.timeout)
        for call in waiting:
            ray.cancel(call, force=True)
        return [None if call in waiting else _result(call, block) for call, block in zip(calls, blocks, strict=True)]

    def _sent(self) -> Any:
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
    """The packed result of a block. An exception of the clients' code becomes an :class:`EngineFailed`, for the driver may not be
    able to import its own class.

    ``parts`` are references of engine, message and block. Inside a list, Ray does not fetch them before the user's own modules
    can be found, along the driver's ``search_path``.
    """
    import ray

    sys.path += [place for place in search_path if place not in sys.path]
    try:
        message, block = ray.get(parts[1:], timeout=FETCH_SECONDS)
        return packed(_engine(parts[0], threads).run([replace(block, message=message)])[0])
    except UserError:
        raise
    except Exception as error:
        raise EngineFailed(_in_words(error)) from None


@functools.lru_cache(maxsize=1)
def _engine(job: Any, threads: int) -> BlockEngine:
    import ray

    start_cpu(threads, 1)
    return ray.get(job, timeout=FETCH_SECONDS)


def _in_words(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    reason = (str(error).strip().splitlines() or [""])[0]
    return f"{type(error).__name__}: {reason} ({Path(frame.filename).name}, line {frame.lineno}, in {frame.name})"


# --- tensors on their way ------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Packed:
    """A tensor that travels as its bytes, out of band; unpickling it gives the tensor itself.

    Ray then keeps large ones in shared memory, once a machine, where they are read without a copy. So tensors that arrive must
    not be written to, which neither algorithms nor the round loop do.
    """

    tensor: Tensor

    def __reduce__(self) -> tuple[Any, ...]:
        flat = self.tensor.detach().contiguous().view(-1)
        return _unpack, (flat.view(torch.uint8).numpy(), self.tensor.dtype, tuple(self.tensor.shape))


def _unpack(raw: np.ndarray[Any, Any], dtype: torch.dtype, shape: tuple[int, ...]) -> Tensor:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # that the memory is read-only, which is what is wanted
        return torch.from_numpy(raw).view(dtype).view(shape)


def packed(tree: Any) -> Any:
    return tree_map_only(Tensor, _Packed, tree)
