"""The command ``disttrain``. Its subcommands are the functions with the mark ``command``; their parameters are the options.

Torch takes seconds to import, so every command imports what it needs itself: ``--help`` and mistakes come at once.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import App, Parameter, Token
from cyclopts.validators import Number

from disttrain import __version__
from disttrain.errors import AlreadyReported, UserError, users_mistakes
from disttrain.import_path import preload
from disttrain.launch.claimed import claimed_folder, exit_code_of, with_directory
from disttrain.process.shutdown import DONE, FAILED, STOPPED, USERS_MISTAKE, StopRequest

if TYPE_CHECKING:
    from disttrain.config import LoadedConfig
    from disttrain.recording.output import RunFolder
    from disttrain.simulation.in_process import InProcessRun


def _own_or_example(kind: type, tokens: Sequence[Token]) -> str:
    from disttrain.templates import own_or_example

    return own_or_example(tokens[0].value)


def _in_home(kind: type, tokens: Sequence[Token]) -> Path:
    """Expands the ``~`` of ``--output=~/a``, which shells leave alone."""
    return Path(os.path.expanduser(tokens[0].value))


Config = Annotated[str, Parameter(name="CONFIG", help="A YAML file.", converter=_own_or_example)]
Output = Annotated[Path, Parameter(converter=_in_home)]
OptionalOutput = Annotated[Path | None, Parameter(converter=_in_home)]
Overrides = Annotated[str, Parameter(name="a.b=c", help="Settings that replace the file's.")]
Workers = Annotated[int, Parameter(validator=Number(gte=1), help="The number of workers.")]
Restarts = Annotated[int, Parameter(validator=Number(gte=0), help="Restarts after failures.")]
Step = Annotated[int, Parameter(validator=Number(gte=0))]
Gradients = Literal["vmap", "loop"]
Buffers = Literal["local", "average", "recalibrate"]
Run = Annotated[Path, Parameter(name="RUN", help="Folders of runs.", required=True)]

app = App("disttrain", help="Train PyTorch models data-parallel over any network.", version=__version__)
app.default_parameter = Parameter(negative=())
app.command(data := App("data", help="Make files of tokens."))
app.command(config := App("config", help="Look at a config."))


def main(arguments: Sequence[str] | None = None) -> None:
    sys.exit(exit_code_of(app, arguments))


@app.command
def init(name: Annotated[str, Parameter(name="NAME")], /) -> None:
    """Write a config or script to start from into this folder, with a small example of data. Overwrites nothing.

    Args:
        name: quickstart: a small language model, from scratch. finetune: LoRA on a model from the hub, with conversations.
            preference: DPO on such a model. trainer: a TRL script. configs: a folder with a config for each strategy and
            optimizer. launchers: a folder with files for Slurm, Kubernetes, MPI and Ray.
    """
    from disttrain.templates import write_template

    write_template(name, Path())


@app.command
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
) -> int:
    """Train over worker processes of this host. For several hosts, see --elastic, or start it on each of them by torchrun.

    `torchrun OPTIONS -m disttrain train CONFIG` makes this command one of torchrun's workers.

    In place of a config, takes a Python script of your own, with its arguments.

    Args:
        elastic: Go on when workers are lost, and let others join, here or on other hosts. Prints the command by which they do.
        hub: Where an elastic run keeps its rounds: the address that `disttrain hub` has printed, s3://BUCKET/FOLDER, or a folder
            that all hosts share. Default: this host serves a hub itself.
        listen: Where this host serves that hub: one of its addresses, such as 10.0.0.1, 10.0.0.1:4242 or [2001:db8::1]:4242.
        min_workers: An elastic run waits while it has fewer workers.
        stop_with_first_host: If an elastic run loses this host, the others save and stop. Otherwise they go on.
    """
    by_torchrun = "TORCHELASTIC_RUN_ID" in os.environ
    one_of_several = os.environ.get("WORLD_SIZE", "1") != "1"  # also in a pod, or with variables that are set by hand
    if (by_torchrun or one_of_several) and (workers, max_restarts, elastic) == (1, 0, False) and not path.endswith(".py"):
        from disttrain.launch.worker import main as be_a_worker

        be_a_worker([path, *overrides])
    if by_torchrun and one_of_several:
        raise UserError("torchrun starts the workers itself: leave out --workers, --max-restarts and --elastic, and give a "
                        "script to torchrun directly")  # fmt: skip
    preload("disttrain.config")
    from disttrain.launch import elastic as elastic_run, supervision

    terms = elastic_run.Terms(listen, min_workers, stop_with_first_host, hub)
    if not elastic and terms != elastic_run.Terms():
        raise UserError("--hub, --listen, --min-workers and --stop-with-first-host are for elastic runs: add --elastic")
    if hub is not None and listen != elastic_run.Terms().listen:
        raise UserError("--listen is for a hub that this host serves, and --hub names another one: leave out one of them")
    if path.endswith(".py"):
        if elastic:
            raise UserError("--elastic takes a config: in a script, pass join=LINE to attach() or Run.from_config()")
        return supervision.train([path, *overrides], _scripts_folder(path, overrides), workers, max_restarts)
    loaded = _checked(path, overrides, workers)
    if elastic:
        with users_mistakes("--elastic: strategy: "):
            loaded.config.strategy.check_elastic()
    with claimed_folder(loaded) as folder:
        command = ["-m", "disttrain.launch.worker", path, *with_directory(overrides, loaded, folder)]
        if elastic:
            return _reported(elastic_run.train(command, folder.path, loaded.config, workers, terms, max_restarts))
        return _reported(supervision.train(command, folder.path, workers, max_restarts))


@app.command
def join(
    line: Annotated[str, Parameter(name="LINE")],
    /,
    *overrides: Overrides,
    workers: Workers = 1,
    max_restarts: Restarts = 0,
    yes: bool = False,
) -> int:
    """Join an elastic run, with worker processes of this host. Its first host prints the whole command.

    The config comes from there. Ctrl-C leaves the run, and the others go on.

    Args:
        yes: Run the code that the run's config names, without asking.
    """
    from disttrain.launch.joining import join

    return _reported(join(line, workers, overrides, max_restarts, yes))


@app.command
def hub(
    *, listen: str = "127.0.0.1:4242", folder: OptionalOutput = None, max_disk: str = "100GB", behind: str | None = None
) -> None:
    """Serve a hub, through which the hosts of elastic runs exchange their rounds. Prints its address, for --hub.

    Any host that all can reach will do. The hub needs no GPU, and cannot read what it keeps. Started again with the same folder,
    it has the same address, and its runs go on.

    Args:
        listen: An address of this host and a port. 0.0.0.0:4242 or [::]:4242 lets other hosts in.
        folder: Where it keeps its objects, its secret and its certificate. Default: runs/hub.
        max_disk: The most that its objects may take.
        behind: The URL of a reverse proxy that ends TLS, such as https://example.org/hub. The hub then speaks plain HTTP.
    """
    from disttrain.elastic.store.serving import serve
    from disttrain.quantities import parse_size

    with users_mistakes("--max-disk: "):
        max_disk_bytes = parse_size(max_disk)
    serve(listen, folder or Path("runs/hub"), max_disk_bytes, behind)


@app.command
def new_run(hub: Annotated[str, Parameter(name="HUB")], /) -> None:
    """Make an empty run on a hub, in a bucket or in a shared folder, and print the line by which scripts join it.

    The line holds the run's secret. Wherever it is asked for, env:NAME or @FILE may stand in its place.

    Args:
        hub: The address that `disttrain hub` prints, s3://BUCKET/PATH, or a folder. Or env:NAME or @FILE that holds one.
    """
    from disttrain.elastic.store.joining import new_line

    print(new_line(hub).text())


@app.command
def status(line: Annotated[str, Parameter(name="LINE")], /) -> None:
    """Say how far an elastic run is, who trains in it, and who is lost. Works from any host, and does not join the run.

    Args:
        line: The line by which the run is joined, or env:NAME or @FILE that holds it.
    """
    from disttrain.elastic.protocol.status import status
    from disttrain.elastic.store.joining import JoinLine, open_store

    print(status(open_store(JoinLine.parse(line))))


def _scripts_folder(path: str, arguments: Sequence[str]) -> Path:
    from disttrain.recording.output import unused_directory

    if not Path(path).is_file():
        raise UserError(f"{path} does not exist")
    given = [each.removeprefix("run.directory=") for each in arguments if each.startswith("run.directory=")]
    return Path(os.path.expanduser(given[-1])) if given else unused_directory(Path(path).stem)


@app.command
def emulate(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Workers,
    bandwidth: str,
    step_time: str | None = None,
    speeds: str | None = None,
    events: str | None = None,
    max_restarts: Restarts = 0,
) -> int:
    """Train over worker processes of this host, each in a network namespace of its own, joined by links of the given bandwidth.

    Linux and root only. Bandwidth is emulated; latency and loss are not. Leaves nothing behind, however it ends.

    In place of a config, takes a Python script of your own, with its arguments. Its process group has to use gloo.

    Args:
        bandwidth: Of each worker's link, such as 100mbit. 100mbit/10mbit: to and from it. With commas: one for each worker.
        step_time: Emulate compute too: a step takes so long, such as 50ms. Only for configs.
        speeds: Each worker's speed, such as 3,1. --step-time is the fastest one's, with an equal share of the batch.
        events: A YAML file of what happens during the run.
    """
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # or torch warns of each address that no name server knows
    preload("disttrain.emulation.command")
    from disttrain.emulation.command import Emulation, check_config, check_options, command_of, settings
    from disttrain.emulation.network import check_machine, isolated
    from disttrain.recording.output import RunFolder

    links, timeline = check_options(workers, bandwidth, events)
    if path.endswith(".py"):
        if step_time is not None or speeds is not None:
            option = "--speeds" if step_time is None else "--step-time"
            raise UserError(f"{option} takes a config: what a script computes in its own loop is not emulated")
        check_machine()
        folder = RunFolder(_scripts_folder(path, overrides))
        return isolated(Emulation([path, *overrides], folder, links, timeline, max_restarts).run)
    overrides = (*overrides, *settings(step_time, _speeds(speeds, workers)))
    loaded = _checked(path, overrides, workers)
    check_config(loaded.config)
    check_machine()
    with claimed_folder(loaded) as folder:
        command = command_of(loaded, with_directory(overrides, loaded, folder))
        compute = "real" if loaded.config.launch.emulated_step_time is None else "emulated"
        return _reported(isolated(Emulation(command, folder, links, timeline, max_restarts, compute).run))


def _speeds(text: str | None, workers: int) -> list[float]:
    from disttrain.quantities import parse_speeds

    with users_mistakes("--speeds: "):
        return [] if text is None else parse_speeds(text, workers)


def _checked(path: str, overrides: Sequence[str], workers: int) -> LoadedConfig:
    """The config, after all checks that are possible before a worker process starts."""
    from disttrain.config import load_config
    from disttrain.training.revision import check_files

    loaded = load_config(path, overrides)
    loaded.config.check_world(workers)
    check_files(loaded.config)
    return loaded


def _reported(code: int) -> int:
    """Returns the workers' exit code, unless it is that of a user's mistake: then the run folder has to be removed."""
    if code == USERS_MISTAKE:
        raise AlreadyReported
    return code


@app.command
def plan(
    path: Config,
    /,
    *overrides: Overrides,
    workers: Workers = 2,
    link: str | None = None,
    latency: str | None = None,
    step_time: str | None = None,
    speeds: str | None = None,
) -> None:
    """Say which strategy suits a link, what it costs in time, bytes and memory, and whether it beats one machine. Does not train.

    Measures a step of the config's model in this process. With --step-time it loads no weights, and also takes a model's name on
    the Hugging Face hub, or its folder, in place of a config.

    Args:
        link: The bandwidth of each worker's link, such as 10mbit. 100mbit/20mbit: to and from it. With commas: one for each
            worker. Default: strategy.link, else 100mbit.
        latency: The time that a message takes from one worker to another, such as 20ms. Default: none.
        step_time: How long the fastest worker takes for a step with an equal share of the batch, such as 150ms.
        speeds: Each worker's speed, compared with the others', such as 3,1. Default: all are equal.
    """
    preload("disttrain.planning")
    from disttrain.planning.command import load_subject, plan

    plan(load_subject(path, overrides, step_time), workers, link, latency, step_time, speeds)


@app.command
def simulate(
    path: Config, /, *overrides: Overrides, workers: Workers, gradients: Gradients | None = None, speeds: str | None = None
) -> int:
    """Train many workers in this process, as rows of tensors: the same config, data, strategy and result as so many processes.

    Args:
        gradients: How gradients are computed. Default: chosen by the model's size.
        speeds: Each worker's speed, such as 3,1. They get the shares of the batch that fit these.
    """
    preload("disttrain.config")
    from disttrain.config import load_config
    from disttrain.simulation.run import Simulation, check

    shares = [] if speeds is None else [f"training.shares={_speeds(speeds, workers)}"]
    loaded = load_config(path, [*overrides, *shares])
    check(loaded, workers)
    return _run_here(loaded, lambda folder, stop_request: Simulation(loaded, workers, folder, stop_request, gradients))


@app.command
def federated(path: Config, /, *overrides: Overrides, workers: Workers | None = None) -> int:
    """Train one model on the data of many clients, a few of which take part in each round, in this process or on Ray actors.

    Args:
        workers: Start so many processes, each of which is a client. Only for runs without a server.
    """
    from disttrain.config import load_config
    from disttrain.simulation.federated import FederatedRun, check

    loaded = load_config(path, [*overrides, *([f"federated.clients={workers}"] if workers else [])])
    check(loaded, workers is not None)
    return _run_here(loaded, lambda folder, stop_request: FederatedRun(loaded, folder, stop_request, workers is not None))


def _run_here(loaded: LoadedConfig, make: Callable[[RunFolder, StopRequest], InProcessRun]) -> int:
    from disttrain.federated.rounds import EngineFailed
    from disttrain.simulation.in_process import Diverged

    loaded.print_notices()
    stop_request = StopRequest().listen()
    with claimed_folder(loaded) as folder:
        run = make(folder, stop_request)
        try:
            run.run()
        except (Diverged, EngineFailed) as error:
            print(f"disttrain: {error}", file=sys.stderr)
            return FAILED
        finally:
            run.close()
    return STOPPED if stop_request and not run.completed else DONE


@app.command
def merge(*runs: Run, output: OptionalOutput = None, step: Step | None = None, buffers: Buffers | None = None) -> None:
    """Merge saved models into their mean, and say what each of them and the mean are worth on the run's validation data.

    Of one run, the live models of its workers are merged, as its newest checkpoint has them. Of several runs, their results are,
    each one's model.safetensors. Writes model.safetensors, merge.json and config.yaml. Computes on the CPU.

    Args:
        output: The folder to write. Default: RUN/merged of one run, else runs/merged.
        step: The step of one run's checkpoint. Default: the newest that is whole.
        buffers: What becomes of running statistics. Default: the run's strategy.buffers.
    """
    from disttrain.merging import merge_runs

    merge_runs(runs, output, step, buffers)


@app.command
def export(run: Annotated[Path, Parameter(name="RUN")], /, *, output: OptionalOutput = None, adapter: bool = False) -> None:
    """Write a run's language model and its tokenizer as a folder that Hugging Face's transformers loads.

    AutoModelForCausalLM.from_pretrained takes the folder. It holds no code, and disttrain is not needed there. LoRA's
    adapters are merged into the weights, which are float32.

    Args:
        run: The folder of a run, or weights in it, such as best.safetensors.
        output: The folder to write. Default: RUN/transformers, or RUN/adapter.
        adapter: Write a LoRA run's adapter alone, for peft. It is small, and names its base.
    """
    from disttrain.exporting import export_run

    export_run(run, output, adapter)


@app.command
def report(*runs: Run, output: OptionalOutput = None) -> None:
    """Write one HTML page about runs, side by side: their losses, where the time went, and what differs in their configs.

    The page opens offline. A run that still goes on is shown as far as it is.

    Args:
        output: The file to write. Default: RUN/report.html of one run, else runs/report.html.
    """
    from disttrain.recording.report import report_on

    print(report_on(runs, output))


@app.command
def doctor(*, json: bool = False) -> int:
    """Look at what training and its options need, and say for each thing missing the command that mends it.

    Exits with 0 when training can run. Under torchrun or mpirun, also measures latency and bandwidth between ranks, on every
    network interface.

    Args:
        json: Print one JSON object.
    """
    from disttrain.doctor import doctor

    return doctor(json)


@data.command
def prepare(
    *paths: Annotated[str, Parameter(name="PATH", required=True)],
    output: Output,
    tokenizer: str = "bytes",
    separator: str | None = None,
    suffixes: str = ".txt,.md,.rst,.jsonl,.ndjson,.parquet",
    field: str = "text",
) -> int:
    """Turn text into files of tokens that data.name=prepared reads from disk.

    Needs little memory and says how far it is. Given again after an interruption, it goes on where it was.

    Args:
        paths: Files (text, JSON, CSV, Parquet; compressed or not), folders, or data sets of Hugging Face by folder or name.
        output: The folder to write.
        tokenizer: A tokenizer.json, a folder with one, a name on the Hugging Face hub, or bytes.
        separator: Put after each document. Default: a zero byte, or the token that ends a text.
        suffixes: What is taken from folders, compressed or not. The command names the files that it skips.
        field: The field or column with the text. "" reads JSON and CSV as plain text.
    """
    from disttrain.data.preparation import prepare

    endings = tuple(suffixes.lower().split(","))
    if not all(each.startswith(".") and len(each) > 1 for each in endings):
        raise UserError(f"--suffixes must be endings with a dot, such as .txt,.py, got {suffixes!r}")
    return prepare(paths, output, StopRequest().listen().__bool__, tokenizer, separator, endings, field)


@config.command
def show(path: Config, /, *overrides: Overrides) -> None:
    """Print the resolved config, each value with where it comes from. The output is a config file again."""
    preload("disttrain.config")
    from disttrain.config import load_config, show

    print(show(load_config(path, overrides)), end="")


if __name__ == "__main__":
    main()
