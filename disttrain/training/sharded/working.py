"""Runs disttrain's own loop in a sharded worker."""

from collections.abc import Callable

from disttrain.config import RunConfig
from disttrain.process.rank_info import RankInfo
from disttrain.process.shutdown import StopRequest
from disttrain.training.session import Session
from disttrain.training.settling import settle
from disttrain.training.sharded.compute import ShardedCompute
from disttrain.training.sharded.process import WorkerProcess
from disttrain.training.sharded.session import ShardedSession


def work_sharded(config: RunConfig, info: RankInfo, stop_request: StopRequest, train: Callable[[Session], int]) -> int:
    """Calls ``train`` in the worker's first process, while the others do their tasks. Returns its exit code in all."""
    process = WorkerProcess(config, info, stop_request)
    compute = ShardedCompute(process)

    def lead() -> int:
        session = ShardedSession(process, stop_request, settle)
        session.compute = compute
        return train(session)

    code = process.crew.agreed(process.crew.lead(lead))
    process.attached.detach()
    return int(code)
