"""The commands that come before a run: ``init``, ``doctor``, ``data prepare`` and ``config show``."""

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from disttrain.cli.commands.options import Config, Output, Overrides
from disttrain.core.errors import UserError
from disttrain.core.import_path import preload
from disttrain.core.log import logger, write_line
from disttrain.worlds.process.shutdown import StopRequest


def init(name: Annotated[str, Parameter(name="NAME")], /) -> None:
    """Write a config or script to start from into this folder, with a small example of data. Overwrites nothing.

    Args:
        name: quickstart: a small language model, from scratch. finetune: LoRA on a model from Hugging Face, with conversations.
            preference: DPO on such a model. trainer: a TRL script. federated: LoRA between three sites with private data.
            configs: a folder with a config for each strategy and optimizer. launchers: a folder with files for Slurm, Kubernetes,
            MPI, Ray and systemd.
    """
    from disttrain.config.templates import write_template

    write_template(name, Path())


def doctor(*, json: bool = False, gpu: bool = False) -> int:
    """Check what training and its options need, and print the command that fixes each missing thing.

    Exits with 0 when training can run. Under torchrun or mpirun, also measures latency and bandwidth between ranks, on every
    network interface.

    Args:
        json: Print one JSON object.
        gpu: Instead, make short runs on this machine's GPU, compare each with plain torch or the CPU, and time the
            kernels. One GPU is enough. This takes a few minutes.
    """
    if gpu:
        from disttrain.cli.selftest.report import self_test

        return self_test(json)
    from disttrain.cli.doctor import doctor

    return doctor(json)


def prepare(
    *paths: Annotated[str, Parameter(name="PATH", required=True)],
    output: Output,
    tokenizer: str = "bytes",
    separator: str | None = None,
    suffixes: str = ".txt,.md,.rst,.jsonl,.ndjson,.parquet",
    field: str = "text",
) -> int:
    """Turn text into files of tokens that data.name=prepared reads from disk.

    Needs little memory and says how far it is. If you run it again after an interruption, it goes on where it was.

    Args:
        paths: Files (text, JSON, CSV, Parquet; compressed or not), folders, or data sets of Hugging Face by folder or name.
        output: The folder to write.
        tokenizer: A tokenizer.json, a folder with one, a name on Hugging Face, or bytes.
        separator: Put after each document. Default: a zero byte, or the token that ends a text.
        suffixes: The endings of the files to read from folders, compressed or not. The command names the files that it skips.
        field: The field or column with the text. "" reads JSON and CSV as plain text.
    """
    from disttrain.tasks.data.preparation import prepare

    endings = tuple(suffixes.lower().split(","))
    if not all(each.startswith(".") and len(each) > 1 for each in endings):
        raise UserError(f"--suffixes must be endings with a dot, such as .txt,.py, got {suffixes!r}")
    # A StopRequest is true once a signal has asked this process to stop. `prepare` polls it.
    return prepare(paths, output, StopRequest().listen().__bool__, tokenizer, separator, endings, field)


def show(path: Config, /, *overrides: Overrides) -> None:
    """Print the resolved config, each value with where it comes from. The output is a config file again."""
    preload("disttrain.config.load")  # faster than the plain import, as it pauses the garbage collector
    from disttrain.config import load_config, show

    loaded = load_config(path, overrides)
    for notice in loaded.notices:
        logger.info(f"note: {notice}")
    write_line(show(loaded).removesuffix("\n"))
