"""The starter files that ``disttrain init`` writes, so that nobody needs a checkout to begin.

Begin with ``TEMPLATES`` below, which lists them. The files themselves are in `files/`, and `example_data.py` generates the small
data sets that go with them.
"""

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from disttrain.config.templates.example_data import conversations, conversations_of, pairs
from disttrain.core.errors import UserError, did_you_mean
from disttrain.core.log import logger, write_line

FILES = Path(__file__).with_name("files")


class StarterTemplate(NamedTuple):
    source: str
    """The file or folder below :data:`FILES`. The copy is named after the last part of this path."""
    next_command: str
    data: tuple[str, ...] = ()


SITE_FILES = ("east.jsonl", "north.jsonl", "south.jsonl")
TEMPLATES = {
    "quickstart": StarterTemplate("configs/quickstart.yaml", "disttrain train quickstart.yaml --workers 2"),
    "finetune": StarterTemplate("finetune.yaml", "disttrain train finetune.yaml --workers 2", ("conversations.jsonl.gz",)),
    "preference": StarterTemplate("preference.yaml", "disttrain train preference.yaml --workers 2", ("pairs.jsonl.gz",)),
    "trainer": StarterTemplate(
        "trainer.py", "torchrun --nproc-per-node 2 --master-port 29400 trainer.py", ("conversations.jsonl.gz",)
    ),
    "federated": StarterTemplate("study.yaml", "disttrain federated study.yaml", SITE_FILES),
    "configs": StarterTemplate("configs", "disttrain train configs/quickstart.yaml --workers 2 strategy.name=quantized"),
    "launchers": StarterTemplate("launchers", "edit the file for your cluster; its first lines say how to start it"),
}
DATA: dict[str, Callable[[], bytes]] = {"conversations.jsonl.gz": conversations, "pairs.jsonl.gz": pairs}
DATA |= {name: partial(conversations_of, site, len(SITE_FILES)) for site, name in enumerate(SITE_FILES)}


def write_template(name: str, folder: Path) -> None:
    """Writes a template and its example data into ``folder``. An existing data file is kept."""
    if name not in TEMPLATES:
        raise UserError(f"there is no template {name!r}; {did_you_mean(name, TEMPLATES)}there are: {', '.join(TEMPLATES)}")
    template = TEMPLATES[name]
    source = FILES / template.source
    target = folder / source.name
    if os.path.lexists(target):
        raise UserError(f"{target} exists already, and is not overwritten: rename it, or go to another folder")
    try:
        _copy(source, target)
        write_line(f"written {target}")
        for file in template.data:
            _write_data(folder / file)
    except PermissionError as error:
        raise UserError(f"{error.filename} cannot be written: go to a folder of your own") from None
    write_line(f"next: {template.next_command}")


def _copy(source: Path, target: Path) -> None:
    """Copies contents alone: an installed package's files may be read-only."""
    if source.is_file():
        target.write_bytes(source.read_bytes())
    elif source.name != "__pycache__":
        target.mkdir()
        for inner in source.iterdir():
            _copy(inner, target / inner.name)


def _write_data(path: Path) -> None:
    if os.path.lexists(path):
        write_line(f"kept {path}, which exists already")
    else:
        path.write_bytes(DATA[path.name]())
        write_line(f"written {path}, a small example of data")


def own_or_example(path: str) -> str:
    """Returns ``path``, or the installed example of that name if the working folder has no ``configs/``.

    So the docs' commands, which name files such as ``configs/ddp.yaml``, work without a checkout.
    """
    example = FILES / path
    if not path.startswith("configs/") or os.path.lexists("configs") or not example.is_file():
        return path
    if os.environ.get("LOCAL_RANK", "0") == "0":
        logger.info(f"note: there is no folder configs here, so {path} is the example that comes with disttrain")
    return str(example)
