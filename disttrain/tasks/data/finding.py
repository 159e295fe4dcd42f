"""Finds the files that a config or a command names: files, folders, patterns, and data sets of Hugging Face's ``datasets``."""

import glob
import os
import re
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.opening import suffix_of, without_compression
from disttrain.tasks.data.rows import KINDS, is_saved
from disttrain.tasks.huggingface_files import import_extra

TEXT_SUFFIXES = (".md", ".rst", ".txt")
ROW_SUFFIXES = tuple(KINDS)
DATA_SET_NAME = re.compile(r"(?P<name>(?P<owner>\w[\w.-]*)/\w[\w.-]*)(?:(?::(?P<subset>[\w.-]+))?:(?P<split>[\w.]+))?", re.ASCII)
NAMED_AT_MOST = 5
HELD_OUT_NAME = re.compile(r"(^|[/_.-])(test|validation|valid|val|dev|eval)[/_.-]", re.IGNORECASE)


class Document(NamedTuple):
    name: str
    """The path relative to the searched folder, with forward slashes and without .gz or the like: the same on every machine."""
    path: Path
    source: str
    """The top-level folder below the searched one that contains the file, or the file itself if there is none."""


def documents_at(
    paths: Sequence[str],
    suffixes: Collection[str],
    otherwise: Collection[str] = (),
    notes: Notes | None = None,
    mixes_splits: bool = True,
) -> list[Document]:
    """Finds the documents that ``paths`` name, each once. A data set that ``datasets`` has saved is one document.

    A file that is named is taken whatever its suffix. From a folder, files are taken that end in one of ``suffixes`` (lower
    case) or, if there are none, in one of ``otherwise``. They may be compressed. ``notes`` counts the skipped files, except
    hidden ones. Without ``mixes_splits``, a folder is refused if only some of its files are named like held-out data.
    """
    notes = Notes() if notes is None else notes
    places = {path: _matches(path) for path in paths}
    if missing := [os.path.expanduser(path) for path, found in places.items() if not found and not _is_data_set_name(path)]:
        raise ValueError(f"no such file or folder: {', '.join(missing)} (looked in {Path.cwd()})")
    several = len(paths) > 1 or sum(map(len, places.values())) > 1
    documents: list[Document] = []
    skipped: list[Document] = []
    for path, matches in places.items():
        if not matches:
            documents += _from_huggingface(path)
        for place in matches:
            taken, others = _documents_in(_only_split(place), suffixes, otherwise, several)
            documents += taken
            held_out = [_printable(str(each.path)) for each in taken if each.path != place and _is_held_out(each.name)]
            if 0 < len(held_out) < len(taken) and not mixes_splits:
                raise ValueError(f"{held_out[0]} is named like held-out data, and would be read with the rest of its folder: "
                                 "name the files that you want. In a config, data.mixes_splits=true reads all")  # fmt: skip
            for name in held_out:
                notes.add("file", "named like held-out data, but read like all others", name)
            skipped += others
    found: dict[Path, Document] = {}
    for document in documents:
        found.setdefault(document.path.resolve(), document)
    names = [str(each.path) for each in skipped if each.path.resolve() not in found]
    listed = _printable(", ".join(names[:NAMED_AT_MOST] + ["…"] * (len(names) > NAMED_AT_MOST)))
    if not found:
        fix = f"; to read {listed}, name them" if names else ""
        raise ValueError(f"no file ends in {', '.join(dict.fromkeys([*suffixes, *otherwise]))} in {', '.join(paths)}{fix}")
    if names:
        notes.add("file", f"skipped in folders, and read only if named: {listed}", count=len(names))
    return [each._replace(source=_printable(each.source)) for each in found.values()]


def _is_held_out(name: str) -> bool:
    return suffix_of(name) in ROW_SUFFIXES and HELD_OUT_NAME.search(name) is not None


def _printable(name: str) -> str:
    """Replaces what is not valid text, which the name of a file may have."""
    return name.encode(errors="replace").decode()


def _matches(path: str) -> list[Path]:
    place = Path(path).expanduser()
    return [place] if place.exists() else [Path(each) for each in sorted(glob.glob(str(place), recursive=True))]


def _only_split(path: Path) -> Path:
    """The path of the only split, if ``path`` is a folder of splits saved by `datasets`; else ``path`` itself."""
    if not (path / "dataset_dict.json").is_file():
        return path
    splits = sorted(filter(is_saved, path.iterdir()))
    if len(splits) > 1:
        raise ValueError(
            f"{path} holds the splits {', '.join(each.name for each in splits)}: name one of them, such as {splits[0]}"
        )
    return splits[0] if splits else path


def _documents_in(
    place: Path, suffixes: Collection[str], otherwise: Collection[str], several: bool
) -> tuple[list[Document], list[Document]]:
    """Returns the documents of a file or folder, and the files that are skipped."""
    if place.is_file() or is_saved(place):
        return [Document(without_compression(place.name), place, str(place))], []
    files = find_documents(place, [""], lambda name: name.startswith("."))
    if several:  # two folders may contain entries of the same name
        files = [each._replace(source=f"{place}/{each.source}") for each in files]
    data = [each for each in files if each.name != "README.md"]  # a data set's card does not make its folder one of texts
    if not any(_ends_in(each.path.name, suffixes) for each in data) and any(_ends_in(each.name, otherwise) for each in data):
        suffixes = otherwise
    taken: dict[str, Document] = {}
    for each in files:
        if _ends_in(each.path.name, suffixes):
            taken.setdefault(each.name, each)  # a compressed copy comes after its original
    return list(taken.values()), [each for each in files if taken.get(each.name) != each]


def _ends_in(name: str, suffixes: Collection[str]) -> bool:
    return any(each.lower().endswith(tuple(suffixes)) for each in (name, without_compression(name)))


def find_documents(folder: Path, suffixes: Collection[str], skip: Callable[[str], bool]) -> list[Document]:
    """Finds the files below ``folder`` that end in one of ``suffixes``, sorted by name. Links to folders are not followed.

    ``skip(name)`` decides whether to leave out a file, or a folder and everything below it.
    """
    found = []
    for parent, folders, files in os.walk(folder, onerror=_refuse):
        folders[:] = [name for name in folders if not skip(name)]  # os.walk descends only into the folders left in this list
        above = Path(parent).relative_to(folder).parts
        for name in files:
            if name.lower().endswith(tuple(suffixes)) and not skip(name):
                parts = (*above, name)
                found.append(Document(without_compression("/".join(parts)), Path(parent, name), source=parts[0]))
    return sorted(found)


def _refuse(error: OSError) -> None:
    raise ValueError(f"cannot list {error.filename}: {error.strerror}") from error


def _is_data_set_name(path: str) -> bool:
    """Whether a path that does not exist stands for a data set on Hugging Face, rather than for a file whose name is mistyped."""
    match = DATA_SET_NAME.fullmatch(path)
    return match is not None and not Path(match["owner"]).exists() and suffix_of(path) not in (*TEXT_SUFFIXES, *ROW_SUFFIXES)


def _from_huggingface(path: str) -> list[Document]:
    """Fetches ``owner/name``, ``owner/name:split`` or ``owner/name:subset:split``; returns its files in the cache."""
    match = DATA_SET_NAME.fullmatch(path)
    assert match is not None
    datasets = import_extra("datasets", f"{path} is no file or folder here, and a data set on Hugging Face")
    try:
        table = datasets.load_dataset(match["name"], match["subset"], split=match["split"] or "train", keep_in_memory=False)
    except Exception as error:  # the library's errors have no common base class
        raise ValueError(f"{path} is no file or folder in {Path.cwd()}, and Hugging Face did not give it ({error}). A data set "
                         "there is named as owner/name, owner/name:split or owner/name:subset:split") from error  # fmt: skip
    return [Document(f"{path}/{number}", Path(file["filename"]), path) for number, file in enumerate(table.cache_files)]
