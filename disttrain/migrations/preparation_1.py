"""An unfinished folder of tokens whose recipe has format 1. That version took the bytes of some files for their text."""

from pathlib import Path
from typing import Any

from disttrain.core.errors import UserError
from disttrain.tasks.data.opening import opened
from disttrain.tasks.data.preparation import PreparationProgress
from disttrain.tasks.data.rows import kind_of


def refuse_misread(folder: Path, recipe: dict[str, Any], progress: PreparationProgress) -> None:
    """Raises a UserError if the folder has tokens already that today's code would not make."""
    for name in list(recipe["inputs"])[: progress.file + bool(progress.place)]:
        if _was_misread(Path(name), recipe["field"]):
            raise UserError(f"{folder} was begun by a release that took the bytes of {name} for its text: remove it and "
                            "begin again")  # fmt: skip


def _was_misread(path: Path, field: str) -> bool:
    """Whether version 1 made tokens of a file's compressed bytes, of its UTF-16, or of the source of its JSON or CSV."""
    if path.is_dir() or path.suffix.lower() in (".jsonl", ".ndjson", ".parquet"):
        return False
    with opened(path) as content:
        return content.stream is not content.file or not content.is_utf8 or bool(field and kind_of(path))
