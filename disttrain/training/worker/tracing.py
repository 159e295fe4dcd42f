"""Records a timeline of some steps on every worker, and joins them into trace.json."""

from collections.abc import Callable, Sequence

from disttrain.config.schema import RecordingConfig
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.trace import join_parts, write_part
from disttrain.worlds import World
from disttrain.worlds.trace import Trace


class Tracing:
    """Traces a window of steps. Does nothing unless ``recording.trace`` is set. A failed trace never ends a run.

    The ``token`` is equal on all workers, and different in every start.
    """

    def __init__(self, config: RecordingConfig, world: World, folder: RunFolder, token: str, warn: Callable[[str], None]) -> None:
        self._world, self._folder, self._warn = world, folder, warn
        self._directory = folder.path / f".trace-{token}"
        self._trace = Trace(config.trace_from, config.trace_steps) if config.trace and world.shard_group.is_leader else None

    def begin(self, step: int) -> None:
        """Starts the trace after ``step``. Earlier work, such as connecting and restoring, is not traced."""
        self._world.traffic.trace = self._trace
        if self._trace is not None:
            self._trace.begin(step)

    def end_step(self, step: int) -> None:
        if self._trace is not None:
            self._trace.end_step(step)

    def write_part(self) -> None:
        """Writes this worker's part, if it made steps in the window. A run resumed beyond the window keeps the earlier trace."""
        self._world.traffic.trace = None
        if self._trace is not None and self._trace.spans:
            try:
                write_part(self._directory, self._world.rank, self._trace)
            except OSError as error:
                self._warn(f"the trace of worker {self._world.rank} is lost: {error}")

    def join(self, ranks: Sequence[int]) -> None:
        if self._trace is None or not self._trace.spans:
            return
        try:
            if missing := join_parts(self._directory, ranks, self._folder):
                self._warn(f"trace.json lacks worker {', '.join(map(str, missing))}")
        except (OSError, ValueError) as error:
            self._warn(f"trace.json is not written: {error}")
        if self._trace.dropped:
            self._warn(f"trace.json lacks the last {self._trace.dropped:,} spans of worker {self._world.rank}: trace fewer steps")
