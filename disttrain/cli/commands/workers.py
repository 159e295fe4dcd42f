"""The commands that start worker processes on this host: ``train``, ``attach``, ``profile``, ``join`` and ``emulate``."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from disttrain.cli.commands.options import Config, Overrides, Restarts, Workers, speeds_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.import_path import preload
from disttrain.launch.exit_codes import claimed_folder, raise_on_user_error, with_directory

if TYPE_CHECKING:
    from disttrain.config import LoadedConfig


def train(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Workers = 1,
    max_restarts: Restarts = 0,
    elastic: bool = False,
    hub: str | None = None,
    listen: str = "127.0.0.1",
    min_workers: Workers = 1,
    stop_with_first_host: bool = False,
    name: str | None = None,
) -> int:
    """Train over worker processes of this host. For several hosts, see --elastic, or start it on each of them by torchrun.

    `torchrun OPTIONS -m disttrain train CONFIG` makes this command one of torchrun's workers.

    In place of a config, takes a Python script of your own, with its arguments.

    Args:
        elastic: Go on when workers are lost, and let others join, here or on other hosts. Prints the command by which they do.
        hub: Where an elastic run keeps its rounds: the address that `disttrain hub` has printed, s3://BUCKET/FOLDER, or a folder
            that all hosts share. Or a line from `disttrain new-run` whose run nobody has begun. Default: this host serves a hub
            itself.
        listen: Where this host serves that hub: one of its addresses, such as 10.0.0.1, 10.0.0.1:4242 or [2001:db8::1]:4242.
        min_workers: An elastic run waits while it has fewer workers.
        stop_with_first_host: If an elastic run loses this host, the others save and stop. Otherwise they go on, unless the
            hub is lost with it.
        name: The name under which an elastic run knows this host. Default: its working folder and its own name.
    """
    by_torchrun = "TORCHELASTIC_RUN_ID" in os.environ
    one_of_several = os.environ.get("WORLD_SIZE", "1") != "1"  # also in a pod, or with variables that are set by hand
    if (by_torchrun or one_of_several) and (workers, max_restarts, elastic) == (1, 0, False) and not path.endswith(".py"):
        from disttrain.launch.worker import main as be_a_worker

        be_a_worker([path, *overrides])
    if by_torchrun and one_of_several:
        raise UserError("torchrun starts the workers itself: leave out --workers, --max-restarts and --elastic, and give a "
                        "script to torchrun directly")  # fmt: skip
    preload("disttrain.config.load")
    from disttrain.hub.site_names import check_name
    from disttrain.launch import elastic as elastic_run, supervision

    check_name(name)
    options = elastic_run.ElasticOptions(listen, min_workers, stop_with_first_host, hub, name)
    if not elastic and options != elastic_run.ElasticOptions():
        raise UserError("--hub, --listen, --name, --min-workers and --stop-with-first-host are for elastic runs: add --elastic")
    if hub is not None and listen != elastic_run.ElasticOptions().listen:
        raise UserError("--listen is for a hub that this host serves, and --hub names another one: leave out one of them")
    if path.endswith(".py"):
        if elastic:
            raise UserError("--elastic takes a config: in a script, pass join=LINE to attach() or Run.from_config()")
        return supervision.train([path, *overrides], _scripts_folder(path, overrides), workers, max_restarts, is_sharded=None)
    loaded = _checked(path, overrides, workers)
    if elastic:
        with users_mistakes("--elastic: strategy: "):
            loaded.config.strategy.check_elastic()
        if loaded.config.training.sharding == "full":
            raise UserError("training.sharding=full divides one model among fixed hosts: with --elastic, set it to fsdp")
    with claimed_folder(loaded) as folder:
        command = [*supervision.WORKER, path, *with_directory(overrides, loaded, folder)]
        if elastic:
            return raise_on_user_error(elastic_run.train(command, folder.path, loaded.config, workers, options, max_restarts))
        is_sharded = None if loaded.config.shards_in_groups else loaded.config.is_sharded
        return raise_on_user_error(supervision.train(command, folder.path, workers, max_restarts, is_sharded))


def attach(
    *command: Annotated[str, Parameter(name="[a.b=c ...] COMMAND ...")], join: str | None = None, name: str | None = None
) -> int:
    """Run a command as it is, and give a strategy to its Trainer, or to its models in DDP, FSDP2 or DeepSpeed.

    The command is a launcher such as torchrun, a program such as trl or llamafactory-cli, a .py file, or -m MODULE. Before it
    come settings of the sections strategy and optimizer, and variables such as NNODES=2. The default strategy is quantized, or
    auto with --join. A Trainer of transformers, TRL or Lightning takes any strategy. Any other loop takes those that average
    gradients in every step, and can get cosmos, muon or soap inside its own AdamW. So does a Trainer with DeepSpeed.

    The run ends with its bytes beside those of the program's own exchange. The exit code is the command's.

    For example: disttrain attach strategy.name=quantized torchrun --nproc-per-node 2 train.py

    Args:
        join: The line of an elastic run, from `disttrain new-run` or `invite`, or env:NAME or @FILE that holds it. The command is
            then one site of that run.
        name: The name under which that run knows this host. Default: its working folder and its own name.
    """
    from disttrain.programs.attaching.command import run

    return run(command, join, name)


def profile(*command: Annotated[str, Parameter(name="COMMAND ...")], json: bool = False) -> int:
    """Time a few dozen steps of a command, stop it, and report whether the network slows it, and what compression would gain.

    The command is the one with which you train, on every host. Its model must be in DDP, FSDP2 or DeepSpeed, also through
    Accelerate, Fabric or a Trainer. Its steps are true training steps. It changes no older file, and its new files are
    removed. The trial ends before the program saves weights, and trackers stay offline. It needs Linux 5.9 or later.
    The command's own output goes to stderr. With optimizer.name=cosmos before the command, it also shows what that optimizer
    adds to a step.

    For example: disttrain profile torchrun --nproc-per-node 8 train.py

    Args:
        json: Print the figures as one JSON object.
    """
    from disttrain.programs.profiling.command import profile

    return profile(command, json)


def join(
    line: Annotated[str, Parameter(name="LINE")],
    /,
    *overrides: Overrides,
    workers: Workers = 1,
    max_restarts: Restarts = 0,
    yes: bool = False,
    name: str | None = None,
    alone: bool = False,
) -> int:
    """Join an elastic run, with worker processes of this host. Its first host prints the whole command.

    The config comes from there. Ctrl-C leaves the run, and the others go on.

    A site of a federated run gives the line of its invitation, and names its data: "data.paths=[ours.jsonl]".

    Args:
        yes: Run the code that the run's config names, without asking.
        name: The name under which the run knows this host, and under which it comes back. Default: its working folder and its own
            name.
        alone: After a federated run, also train on this site's data alone, and show both validation losses.
    """
    from disttrain.hub.site_names import check_name
    from disttrain.launch.joining import join

    check_name(name)
    return join(line, workers, overrides, max_restarts, yes, name, alone)


def emulate(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Workers,
    bandwidth: str,
    hosts: Workers | None = None,
    step_time: str | None = None,
    speeds: str | None = None,
    events: str | None = None,
    max_restarts: Restarts = 0,
) -> int:
    """Train on emulated hosts of this machine, each in a network namespace of its own, joined by links of the given bandwidth.

    Linux and root only. Bandwidth is emulated; latency and loss are not. It removes its network, however it ends. If there are
    more workers than GPUs, a script's workers share them, and so do a config's with launch.device=cuda.

    In place of a config, takes a Python script of your own, whose arguments follow --. It may use nccl or gloo.
    Only the first worker prints to the terminal; the others' output is in runs/NAME/logs. To give the script a strategy, write
    disttrain attach before the whole command.

    Args:
        bandwidth: Of each host's link, such as 100mbit. 100mbit/10mbit: to and from it. With commas: one for each host.
        hosts: Divide the workers among so many hosts. Default: each worker is a host.
        step_time: Emulate compute too: a step takes so long, such as 50ms. Only for configs.
        speeds: Each worker's speed, such as 3,1. --step-time is the fastest one's, with an equal share of the batch.
        events: A YAML file of what happens during the run.
    """
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # or torch warns of each address that no name server knows
    preload("disttrain.cli.emulation.command")
    from disttrain.cli.emulation.command import Emulation, check_config, check_options, settings
    from disttrain.cli.emulation.hosts import ImitatedHosts, visible_gpus
    from disttrain.cli.emulation.network import check_machine, isolated
    from disttrain.launch.supervision import WORKER
    from disttrain.recording.run_folder import RunFolder

    imitated = ImitatedHosts(workers, hosts or workers, visible_gpus())
    links, timeline = check_options(imitated, bandwidth, events)
    if path.endswith(".py"):
        if step_time is not None or speeds is not None:
            option = "--speeds" if step_time is None else "--step-time"
            raise UserError(f"{option} takes a config: what a script computes in its own loop is not emulated")
        for setting in (each for each in overrides if each.startswith(("strategy.", "optimizer.")) and "--" not in sys.argv):
            raise UserError(f"{setting} is a setting of a config, and {path} is a script: write `disttrain attach {setting}` "
                            "before this whole command. If it is the script's own argument, put it after --")  # fmt: skip
        check_machine()
        folder = RunFolder(_scripts_folder(path, overrides))
        return isolated(Emulation([path, *overrides], folder, imitated, links, timeline, max_restarts).run)
    overrides = (*overrides, *settings(step_time, speeds_of(speeds, workers)))
    loaded = _checked(path, overrides, workers, imitated.count)
    check_config(loaded.config)
    check_machine()
    with claimed_folder(loaded) as folder:
        command = [*WORKER, str(loaded.path), *with_directory(overrides, loaded, folder)]
        compute = "real" if loaded.config.launch.emulated_step_time is None else "emulated"
        return raise_on_user_error(isolated(Emulation(command, folder, imitated, links, timeline, max_restarts, compute).run))


def _scripts_folder(path: str, arguments: Sequence[str]) -> Path:
    from disttrain.recording.run_folder import fault_of_directory, unused_directory

    if not Path(path).is_file():
        raise UserError(f"{path} does not exist")
    given = [each.removeprefix("run.directory=") for each in arguments if each.startswith("run.directory=")]
    if not given:
        return unused_directory(Path(path).stem)
    if fault := fault_of_directory(given[-1]):
        raise UserError(f"run.directory={given[-1]} {fault}")
    return Path(os.path.expanduser(given[-1]))


def _checked(path: str, overrides: Sequence[str], workers: int, hosts: int = 1) -> LoadedConfig:
    """Loads the config, and makes all checks that are possible before a worker process starts."""
    from disttrain.config import load_config
    from disttrain.training.worker.resolving import check_files

    loaded = load_config(path, overrides)
    loaded.config.check_world(loaded.config.workers_of(workers, hosts))
    check_files(loaded.config)
    return loaded
