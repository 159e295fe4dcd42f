"""Trains with workers that are Ray actors in a placement group, on this machine or on a cluster.

    python -m disttrain.launch.ray_cluster --workers 2 CONFIG [a.b=c ...]

Ray finds the machines and starts the processes. Training is the same as under torchrun: tensors travel by gloo or nccl, never
through Ray, and an actor receives its rank by a call instead of the environment. Every wait for Ray ends after
``launch.timeout``. The actors and a local Ray always end with this process.
"""

import json
import os
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, NoReturn

from cyclopts import App, Parameter
from cyclopts.validators import Number

from disttrain.config import load_config
from disttrain.config.templates import own_or_example
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.launch.exit_codes import claimed_folder, exit_code_of, raise_on_user_error, with_directory
from disttrain.launch.supervision import (
    GRACE_SECONDS,
    SAVE_SECONDS,
    STOP_SECONDS,
    Ending,
    ending_of,
    log_stems,
    start_until_final,
)
from disttrain.worlds.process.rank_info import RankInfo, others, refuse_torchrun
from disttrain.worlds.process.ray_cluster import ActorLost, joined, missing, result_of
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest, WorkerOutcome, leave
from disttrain.worlds.process.start import threads_asked_for

DRIVER = "Ray's driver (ray_cluster.py of `disttrain init launchers`)"

app = App("ray_cluster.py", version_flags=(), default_parameter=Parameter(negative=()))


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Trains on the workers of a Ray cluster, and exits.

    Args:
        arguments: The command line: options, a config and overrides. Default: ``sys.argv[1:]``.
    """
    leave(exit_code_of(app, arguments))


@app.default
def train(
    config: Annotated[str, Parameter(name="CONFIG")],
    /,
    *overrides: Annotated[str, Parameter(name="a.b=c")],
    workers: Annotated[int, Parameter(validator=Number(gte=1))],
    address: str | None = None,
    max_restarts: Annotated[int, Parameter(validator=Number(gte=0))] = 0,
    spread: bool = False,
) -> int:
    """Train over workers that are Ray actors.

    Args:
        config: A YAML file.
        overrides: Settings that replace the file's.
        workers: The number of actors.
        address: HOST:PORT of a Ray cluster, or auto for the one of this machine. Default: a Ray of its own, on this machine.
        max_restarts: Restarts after failures.
        spread: One worker per node. Default: as few nodes as can be.
    """
    check()
    config = own_or_example(config)
    loaded = load_config(config, overrides)
    loaded.config.check_world(loaded.config.workers_of(workers))
    if address is None:  # on a cluster, this machine need not have the data
        loaded.config.check_data()
    launch = loaded.config.launch
    stop = StopRequest().listen()  # a Ray that is interrupted while it starts would leave processes behind
    cpus = reserved_cpus(launch.threads)
    if address is not None and not launch.threads:
        logger.info(f"every worker reserves and uses {cpus} of the cluster's CPUs; launch.threads sets that number")
    with claimed_folder(loaded) as folder:
        with joined(address, "--address", launch.timeout, workers * cpus, show_output=True) as cluster:
            resources = {"CPU": cpus}
            if launch.device != "cpu" and cluster.gpus >= workers:
                resources["GPU"] = 1
            arguments = [str(Path(config).absolute()), *with_directory(overrides, loaded, folder)]
            job = RayJob(arguments, workers, resources, spread, launch.timeout, folder.path.absolute(), stop, address is not None)
            code = start_until_final(job.start, folder.path, max_restarts)
        return raise_on_user_error(code)


def reserved_cpus(threads: int | None) -> int:
    """The CPUs that Ray reserves for each worker: ``launch.threads``, else the user's OMP_NUM_THREADS, else one."""
    return threads or threads_asked_for() or 1


def check() -> None:
    """Raises a UserError if Ray is missing, or if another launcher has started this process as one of several ranks."""
    refuse_torchrun(os.environ, f"{DRIVER}, which starts the workers itself,")
    if by := ", ".join(others(os.environ).values()):
        raise UserError(f"{by} started several processes, and {DRIVER} is to be started once")
    if fault := missing(DRIVER):
        raise UserError(fault)


@dataclass(frozen=True)
class RayPlacement:
    """The node on which Ray has placed an actor: its id, its IP address, and the ids of the actor's GPUs."""

    node: str
    address: str
    gpus: tuple[str, ...]


class RayWorker:
    """The Ray actor that runs one worker.

    Ray calls its methods in two threads (``max_concurrency=2``), so ``stop`` can run while ``train`` blocks. They share only the
    flag in ``_stop_request``, which ``stop`` sets and the training loop polls. No lock is needed.
    """

    def __init__(self) -> None:
        self._stop_request = StopRequest()
        self._store: Any = None

    def place(self) -> RayPlacement:
        """Returns where this actor runs. The first reply also shows that the actor has started."""
        import ray

        node = ray.get_runtime_context().get_node_id()
        return RayPlacement(node, ray.util.get_node_ip_address(), tuple(map(str, ray.get_gpu_ids())))

    def open_store(self, one_host: bool) -> int:
        """Starts the TCPStore for the workers' rendezvous, and returns its port. The driver calls this on rank 0 only."""
        from disttrain.worlds.process.key_value_stores import serve_store

        self._store = serve_store(one_host)
        return int(self._store.port)

    def stop(self, signal: str) -> None:
        """Asks the worker to save and stop, at the next step where all workers can."""
        self._stop_request.signal = signal

    def train(
        self, arguments: Sequence[str], info: RankInfo, variables: Mapping[str, str], logs: str, work: str
    ) -> WorkerOutcome:
        """Trains from the config to the summary.

        ``arguments`` are CONFIG and overrides. Relative paths start at ``work``. Output goes to files in ``logs``, except worker
        0's standard output, which goes to the terminal.
        """
        os.environ.pop("OMP_NUM_THREADS", None)  # set by Ray; ``variables`` has the user's value, if there is one
        os.environ |= variables  # before torch.distributed or CUDA reads them
        os.chdir(work)
        _redirect(Path(logs), info.rank)
        from disttrain.launch import worker

        return worker.work(arguments, self._stop_request, info)


def _redirect(logs: Path, rank: int) -> None:
    """Sends standard error to ``rankN.log`` and standard output to ``rankN.out``. Ray shows worker 0's standard output."""
    logs.mkdir(parents=True, exist_ok=True)
    stem = log_stems(logs, [rank])[rank]
    for stream, suffix in ((sys.stderr, "log"), (sys.stdout, "out")):
        if rank or suffix == "log":
            stream.flush()
            with open(f"{stem}.{suffix}", "wb") as file:
                os.dup2(file.fileno(), stream.fileno())


POLL_SECONDS = 0.5


@dataclass(frozen=True)
class RayJob:
    """The driver's side of a run: starts one actor for each rank, and supervises the actors from the main thread."""

    arguments: list[str]
    """CONFIG and overrides."""
    size: int
    resources: dict[str, int]
    """The CPUs, and perhaps the GPU, that Ray reserves for each worker."""
    spread: bool
    """Whether each worker gets a node of its own. Otherwise Ray uses as few nodes as possible."""
    timeout: float
    """Seconds in which Ray must reserve the resources, and actors must answer."""
    folder: Path
    stop: StopRequest
    on_cluster: bool = False
    """Whether other jobs may share the nodes. Ray enforces no CPU limit, so a worker then gets one thread per reserved CPU."""

    def start(self, restarts: int) -> Ending:
        """Starts all workers, and supervises them until they have ended. Raises a UserError if Ray lacks the resources."""
        import ray
        from ray.util import placement_group, remove_placement_group

        group = placement_group([self.resources] * self.size, strategy="STRICT_SPREAD" if self.spread else "PACK")
        actors: list[Any] = []
        try:
            self._wait_for([group.ready()])
            actors = self._start_actors(group)
            return self._watch(actors, self._start_training(actors, restarts))
        except TimeoutError as error:
            if self.stop:
                return Ending(FAILED, f"stopped by {self.stop.signal} before there was anything to save")
            if not actors:
                raise self._no_resources_error() from None
            return Ending(FAILED, str(error), final=False)
        except ActorLost as error:
            return Ending(FAILED, f"a worker failed before training began: {error}", final=False)
        finally:
            for actor in actors:
                ray.kill(actor)
            remove_placement_group(group)

    def _wait_for(self, calls: list[Any]) -> list[Any]:
        """The results of the calls. Raises a TimeoutError on a stop request, and after the deadline."""
        import ray

        waiting, deadline = calls, time.monotonic() + self.timeout
        while waiting:
            if self.stop or time.monotonic() > deadline:
                raise TimeoutError(f"Ray's actors did not answer within {self.timeout:g} s (launch.timeout)")
            _, waiting = ray.wait(waiting, num_returns=len(waiting), timeout=POLL_SECONDS)
        return [result_of(call) for call in calls]

    def _no_resources_error(self) -> UserError:
        import ray

        there = [f"{amount:g} {name}" for name, amount in ray.cluster_resources().items() if name in ("CPU", "GPU")]
        nodes = [node["NodeID"] for node in ray.nodes() if node["Alive"]]
        asked = " and ".join(f"{amount} {name}" for name, amount in self.resources.items())
        where = "each on a node of its own" if self.spread else "on any nodes"
        return UserError(
            f"Ray found no resources within {self.timeout:g} s (launch.timeout) for {self.size} workers of {asked}, {where}: "
            f"nodes: {len(nodes)}, with {' and '.join(there)} in all; ask for less"
        )

    def _start_actors(self, group: Any) -> list[Any]:
        """Starts the actors, with Ray's own restarts and retries disabled: a restarted actor would not know its job."""
        import ray
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        places = [PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=index) for index in range(self.size)]
        cpus, gpus = self.resources["CPU"], self.resources.get("GPU", 0)
        worker = ray.remote(num_cpus=cpus, num_gpus=gpus, max_concurrency=2, max_restarts=0, max_task_retries=0)(RayWorker)
        return [worker.options(scheduling_strategy=place).remote() for place in places]

    def _start_training(self, actors: list[Any], restarts: int) -> list[Any]:
        """Sorts the actors by rank and starts training on each; returns the calls, by rank."""
        places: list[RayPlacement] = self._wait_for([actor.place.remote() for actor in actors])
        order = in_rank_order(places)
        actors[:], places = [actors[index] for index in order], [places[index] for index in order]
        infos = ranks(places, restarts)
        (port,) = self._wait_for([actors[0].open_store.remote(infos[0].one_host)])
        logs, work = str(self.folder / "logs"), os.getcwd()
        threads = self.resources["CPU"] if self.on_cluster else None
        return [
            actor.train.remote(self.arguments, info, variables(info, places, port, threads), logs, work)
            for actor, info in zip(actors, infos, strict=True)
        ]

    def _watch(self, actors: list[Any], calls: list[Any]) -> Ending:
        """Waits until all workers have ended. After a failure or a stop request, the wait is limited to a grace period."""
        import ray

        outcomes: dict[int, WorkerOutcome] = {}
        waiting, deadline, stop_sent = calls, float("inf"), False
        while waiting and time.monotonic() < deadline:
            if self.stop and not stop_sent:
                stop_sent, deadline = True, min(deadline, time.monotonic() + SAVE_SECONDS)
                for actor in actors:
                    actor.stop.remote(str(self.stop.signal))
            ready, waiting = ray.wait(waiting, num_returns=1, timeout=POLL_SECONDS)
            for call in ready:
                try:
                    outcome = result_of(call)
                except ActorLost as error:
                    outcome = WorkerOutcome(FAILED, "died", str(error))
                outcomes[calls.index(call)] = outcome
                if outcome.code != DONE:
                    deadline = min(deadline, time.monotonic() + (STOP_SECONDS if outcome.code == STOPPED else GRACE_SECONDS))
        return self._ending(outcomes)

    def _ending(self, outcomes: dict[int, WorkerOutcome]) -> Ending:
        """Returns how the run ended. Copies the failure reports of workers on other machines into the local run folder."""
        failures = {rank: outcome for rank, outcome in outcomes.items() if outcome.code not in (DONE, STOPPED)}
        for rank, outcome in failures.items():
            path = self.folder / f"failure.rank{rank}.json"
            if not path.exists():
                path.write_text(json.dumps({"rank": rank, **asdict(outcome)}, indent=1))
        if failures:
            ending = ending_of({rank: outcome.code for rank, outcome in failures.items()}, self.folder)
            return Ending(ending.code, ending.reason, final=True) if self.stop else ending
        name = self.stop.signal
        if len(outcomes) < self.size:
            return Ending(FAILED, f"stopped by {name} before the workers could save")
        if all(outcome.code == DONE for outcome in outcomes.values()):
            return Ending(DONE)
        return Ending(STOPPED, f"stopped by {name} and saved" if name else "")


def in_rank_order(places: list[RayPlacement]) -> list[int]:
    """The actors' positions, sorted by rank: a node's actors stay together, and nodes keep the order in which they appear."""
    nodes = [place.node for place in places]
    return sorted(range(len(places)), key=lambda index: (nodes.index(nodes[index]), index))


def ranks(places: list[RayPlacement], restarts: int = 0) -> list[RankInfo]:
    nodes = [place.node for place in places]
    return [
        RankInfo(rank, len(nodes), nodes[:rank].count(node), nodes.count(node), "ray", restarts)
        for rank, node in enumerate(nodes)
    ]


def variables(info: RankInfo, places: list[RayPlacement], port: int, threads: int | None = None) -> dict[str, str]:
    """The environment variables that torch reads: ranks, rendezvous, the number of threads, and the GPUs of this node.

    Ray shows each actor only its own GPU. nccl needs to see the neighbours' GPUs too, and disttrain selects one by local rank.
    """
    node = places[info.rank].node
    gpus = [gpu for place in places if place.node == node for gpu in place.gpus]
    environment = info.variables("127.0.0.1" if info.one_host else places[0].address, port)
    if gpus:
        environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    if threads:
        environment["OMP_NUM_THREADS"] = str(threads)
    elif "OMP_NUM_THREADS" in os.environ:
        environment["OMP_NUM_THREADS"] = os.environ["OMP_NUM_THREADS"]
    return environment


if __name__ == "__main__":  # by its real name, so that Ray's actors import the classes instead of receiving copies
    import_module("disttrain.launch.ray_cluster").main()
