"""The commands that model many machines on one: ``plan``, ``compare``, ``simulate`` and ``federated`` (or real sites)."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter
from cyclopts.validators import Number

from disttrain.cli.commands.options import Config, Folders, Gradients, OptionalOutput, Overrides, Workers, speeds_of
from disttrain.core.errors import UserError
from disttrain.core.import_path import preload
from disttrain.core.log import logger
from disttrain.launch.exit_codes import claimed_folder
from disttrain.launch.not_a_config import refusing_other_tools_files
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest

if TYPE_CHECKING:
    from disttrain.config import LoadedConfig
    from disttrain.recording.run_folder import RunFolder
    from disttrain.simulation.in_process import InProcessRun


def plan(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Workers = 2,
    link: str | None = None,
    latency: str | None = None,
    step_time: str | None = None,
    speeds: str | None = None,
    memory: str | None = None,
    devices: int | None = None,
    zero: Annotated[int | None, Parameter(validator=Number(gte=1, lte=3))] = None,
) -> None:
    """Say which strategy suits a link, what it costs in time, bytes and memory, and whether it beats one machine. Does not train.

    Measures a step of the config's model in this process. With --step-time it loads no weights, and also takes a model's name on
    Hugging Face, or its folder, in place of a config.

    Args:
        link: The bandwidth of each worker's link, such as 10mbit. 100mbit/20mbit: to and from it. With commas: one for each
            worker. Default: strategy.link, else 100mbit.
        latency: The time that a message takes from one worker to another, such as 20ms. Default: none.
        step_time: How long the fastest worker takes for a step with an equal share of the batch, such as 150ms.
        speeds: Each worker's speed, compared with the others', such as 3,1. Default: all are equal.
        memory: The memory of a worker's GPU, such as 24GB, to be told whether the run fits. With launch.device=cpu, its host's.
        devices: The GPUs of each host; --workers, --link and --speeds then describe hosts. Without it, --workers counts GPUs:
            those of a single host under training.sharding=fsdp, and hosts of strategy.group_size if that is set.
        zero: Plans for a program that trains under this stage of DeepSpeed's ZeRO. It needs --devices.
    """
    preload("disttrain.cli.planning")
    from disttrain.cli.planning.command import load_config_or_model, plan

    if zero is not None:
        overrides = (*overrides, "training.sharding=full")
    with refusing_other_tools_files("plan", path):
        loaded = load_config_or_model(path, overrides, step_time)
    plan(loaded, workers, link, latency, step_time, speeds, memory, devices, zero)


def compare(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Annotated[int, Parameter(validator=Number(gte=2), help="The number of workers, each on a host of its own.")] = 2,
    link: str | None = None,
    latency: str | None = None,
    step_time: str | None = None,
    row: Annotated[tuple[str, ...] | None, Parameter(negative_iterable=())] = None,
    steps: Annotated[int | None, Parameter(validator=Number(gte=2))] = None,
    keep_rate: bool = False,
    seeds: Annotated[int, Parameter(validator=Number(gte=1, lte=100))] = 1,
    budget: str | None = None,
    jobs: Annotated[int | None, Parameter(validator=Number(gte=1))] = None,
    ray: str | None = None,
    output: OptionalOutput = None,
    json: bool = False,
) -> int:
    """Train the config's model briefly with several strategies and optimizers, and say which reaches DDP's loss first on a link.

    Workers are simulated, on a GPU if there is one, and times are predicted. Prints a table, draws a page, and writes the winner
    as a config. After Ctrl-C, the same command continues.

    Args:
        link: The bandwidth of each worker's link, such as 10mbit. Default: strategy.link, else 100mbit.
        latency: The time that a message takes from one worker to another, such as 20ms. Default: none.
        step_time: How long a real worker takes for a step, such as 150ms. Default: it is measured here.
        row: A strategy, an optimizer or both, with any settings, such as 'gossip cosmos period=8'. Give it once for each row.
            alone and ddp are always rows. Default: quantized, ef21, econtrol, co2, gossip, cosmos, fedamd, auto, average_once,
            and the config's own strategy.
        steps: The steps of each training. Default: the config's, but at most 256.
        keep_rate: Keep the config's learning rate. Default: each row also tries half and twice that, and continues in the
            better direction.
        seeds: The seeds whose mean loss the table shows.
        budget: The longest time that the command may take, such as 10min. It shortens the trainings, and then omits the search.
        jobs: The trainings that run side by side. Default: one for each GPU, or else as many as cores and memory allow.
        ray: Train on the Ray cluster at HOST:PORT. auto: on the one of this machine. local: start one here.
        output: The folder to write. Trainings that it has are not repeated. Default: runs/NAME-compare.
        json: Print all figures as one JSON object.
    """
    began = time.monotonic()
    preload("disttrain.cli.comparing.command")
    from disttrain.cli.comparing.command import CompareOptions, compare
    from disttrain.config import load_config

    options = CompareOptions(
        workers, link, latency, step_time, row or (), steps, keep_rate, seeds, budget, jobs, ray, output, json
    )
    with refusing_other_tools_files("compare", path):
        loaded = load_config(path, overrides)
    return compare(loaded, options, began)


def simulate(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Workers | None = None,
    gradients: Gradients | None = None,
    speeds: str | None = None,
    repeat: Folders = None,
) -> int:
    """Train many workers in this process, as rows of tensors: the same config, data, strategy and result as so many processes.

    Args:
        gradients: How gradients are computed. Default: chosen by the model's size.
        speeds: Each worker's speed, such as 3,1. They get the shares of the batch that fit these.
        repeat: The folder of a finished elastic run, once for each of its hosts. The workers are that run's, and their rounds
            are as late as they were there.
    """
    if repeat and (workers or gradients or speeds):
        raise UserError("--repeat takes the workers as they were in the run: remove --workers, --gradients and --speeds")
    if repeat:
        return _repeat(path, overrides, repeat)
    if workers is None:
        raise UserError("say how many workers to simulate, such as --workers 4")
    preload("disttrain.config.load")
    from disttrain.config import load_config
    from disttrain.simulation.run import Simulation, check

    shares = [] if speeds is None else [f"training.shares={speeds_of(speeds, workers)}"]
    loaded = load_config(path, [*overrides, *shares])
    check(loaded, workers)
    return _run_here(loaded, lambda folder, stop_request: Simulation(loaded, workers, folder, stop_request, gradients))


def _repeat(path: str, overrides: Sequence[str], folders: Sequence[Path]) -> int:
    preload("disttrain.config.load")
    from disttrain.config import load_config
    from disttrain.simulation.repeat import RecordedTiming, ReplayRun
    from disttrain.simulation.run import check

    recording, loaded = RecordedTiming(folders), load_config(path, list(overrides))
    check(loaded, recording.founders, may_use_gpu=False)
    return _run_here(loaded, lambda folder, stop_request: ReplayRun(loaded, recording, folder, stop_request))


def federated(
    path: Config, /, *overrides: Overrides, workers: Workers | None = None, hub: str | None = None, repeat: OptionalOutput = None
) -> int:
    """Train one model on data that stay with their owners. With --hub these are real sites, and otherwise they are simulated.

    Args:
        workers: Start so many processes, each of which is a client. Only for runs without a server. Under torchrun they are
            divided among its processes, and the default is one for each.
        hub: The address that `disttrain hub` has printed. This process then owns a private run there, and needs no data. It
            prints the line OWNER, for `disttrain invite`. Given again, the command continues its run.
        repeat: The owner's folder of a real run. Each simulated round has the sites that have counted there.
    """
    from disttrain.config import load_config
    from disttrain.training.federated.simulated.run import FederatedRun, check, site_paths
    from disttrain.training.federated.simulated.sites import SitesRun

    if hub is not None:
        from disttrain.training.federated.consortium.owner_command import own

        if workers or repeat:
            raise UserError("--workers and --repeat are for simulations, and --hub is for real sites: leave out one of them")
        return own(load_config(path, overrides), hub)
    if os.environ.get("WORLD_SIZE", "1") != "1" and _has_no_server(path, overrides):
        if repeat is not None:
            raise UserError("--repeat simulates a run that had a server, in one process: remove it, or start without a launcher")
        return _between_hosts(path, overrides, workers)
    loaded = load_config(path, [*overrides, *([f"federated.clients={workers}"] if workers else [])])
    check(loaded, workers is not None)
    if site_paths(loaded.config):
        return _run_here(loaded, lambda folder, stop_request: SitesRun(loaded, folder, stop_request, repeat))
    if repeat is not None:
        raise UserError("--repeat needs the sites' data: give data.paths one entry for each site, and remove partition")
    return _run_here(loaded, lambda folder, stop_request: FederatedRun(loaded, folder, stop_request, workers is not None))


def _has_no_server(path: str, overrides: Sequence[str]) -> bool:
    from disttrain.config import load_config

    section = load_config(path, overrides).config.federated
    return section is not None and section.decentralized is not None


def _between_hosts(path: str, overrides: Sequence[str], workers: int | None) -> int:
    from disttrain.training.federated.simulated.member_start import config_of_process
    from disttrain.training.federated.simulated.run import FederatedRun, check
    from disttrain.worlds.process.rank_info import RankInfo

    info = RankInfo.from_environment()
    check(loaded := config_of_process(path, overrides, workers, info), processes=True)
    return _run_here(loaded, lambda folder, stop: FederatedRun(loaded, folder, stop, True, info), is_one_of_several=True)


def _run_here(
    loaded: LoadedConfig, make: Callable[[RunFolder, StopRequest], InProcessRun], is_one_of_several: bool = False
) -> int:
    from disttrain.federated.rounds import EngineFailed
    from disttrain.simulation.in_process import Diverged

    loaded.print_notices()
    if os.environ.get("WORLD_SIZE", "1") != "1" and not is_one_of_several:
        logger.warning("this command simulates everything in one process, so each of the launcher's processes makes a "
              "whole run of its own: start only one")  # fmt: skip
    stop_request = StopRequest().listen()
    with claimed_folder(loaded) as folder:
        run = make(folder, stop_request)
        try:
            run.run()
        except (Diverged, EngineFailed) as error:
            logger.error(error)
            return FAILED
        finally:
            run.close()
    return STOPPED if stop_request and not run.completed else DONE
