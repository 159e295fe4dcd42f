"""Finds the files of a model or tokenizer: in a folder, or by name on Hugging Face.

Only the files that are needed are fetched, all of one commit: no pickles, no code, no other formats. They are kept in the cache
of ``huggingface_hub``, which other programs share. A commit whose files are cached needs no network. A branch needs the network
to find its newest commit. Offline, a branch resolves to the same commit as last time.
"""

import json
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.core.disk import write_atomically
from disttrain.core.errors import UserError, needs_extra
from disttrain.core.log import bars_on_the_screen, logger

DESCRIPTION = ("config.json", "generation_config.json", "adapter_config.json")
"""The config files, which this module calls a model's *description*."""
TOKENIZER = (
    "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "vocab.json", "vocab.txt",
    "merges.txt", "*.model", "chat_template.jinja", "chat_template.json", "additional_chat_templates/*.jinja",
)  # fmt: skip
WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "model*-of-*.safetensors", "adapter_model.safetensors")
METADATA_TIMEOUT_SECONDS = 20.0
"""The timeout for resolving a name to a commit. ``HF_HUB_ETAG_TIMEOUT`` is for the files, and may be hours."""
_unanswered: set[tuple[str, str]] = set()
"""Names and revisions that were resolved from the cache, as Hugging Face did not answer. This process does not ask again."""


class Source(NamedTuple):
    """A folder or a name on Hugging Face. A name may have a ``revision``: a branch, tag or commit. None means main."""

    name: str
    revision: str | None = None


class Files(NamedTuple):
    folder: Path
    revision: str | None
    """The commit on Hugging Face; None for a folder of the user's."""


class _Commit(NamedTuple):
    sha: str
    names: list[str]
    """All files of the commit, fetched or not."""


def tokenizer_files(source: str, revision: str | None = None) -> Files:
    """Returns a folder with the tokenizer of ``source``, if it has one, and the model's description. No weights are fetched."""
    return _files(source, revision, DESCRIPTION + TOKENIZER)


def model_files(source: str, revision: str | None = None) -> Files:
    """Returns a folder with the description, tokenizer and weights of ``source``. A name on Hugging Face must have weights."""
    return _files(source, revision, DESCRIPTION + TOKENIZER + WEIGHTS)


def is_name(source: str) -> bool:
    """Whether ``source`` stands for a repository on Hugging Face. A folder that exists comes first."""
    return re.fullmatch(r"(\w[\w.-]{0,95}/)?\w[\w.-]{0,95}", source, re.ASCII) is not None and not Path(source).exists()


def is_commit(revision: str | None) -> bool:
    return re.fullmatch("[0-9a-f]{40}", revision or "") is not None


def import_extra(module: str, what: str) -> Any:
    """Imports a module of the extra ``hf``. If it is absent, raises a UserError that says that ``what`` needs the extra."""
    try:
        return import_module(module)
    except ImportError:
        raise needs_extra("hf", what) from None


def _files(source: str, revision: str | None, patterns: Sequence[str]) -> Files:
    if not is_name(source):
        return Files(_local_folder(source), None)
    client, wanted = _client(source), revision or "main"
    if not isinstance(wanted, str) or not re.fullmatch(r"\w[^\\:]*", wanted) or ".." in wanted:  # it names a file in the cache
        raise UserError(f"{str(wanted)[:100]!r} is no branch, tag or commit of {source}: correct the revision")
    commit = _listed_commit(client, source, wanted) if is_commit(wanted) else None
    if commit is None and (source, wanted) in _unanswered:
        commit = _cached_commit(client, source, wanted, patterns)
    commit = commit or _newest_commit(client, source, wanted, patterns)
    needed = _matching(commit.names, patterns)
    if _lacks_weights(commit.names, patterns):
        raise UserError(f"{source} on Hugging Face has no weights as safetensors, and pickled ones are not loaded: convert them")
    if not needed:
        raise UserError(f"{source} on Hugging Face has no config.json and no tokenizer: use a model for transformers")
    folder = _repository(client, source) / "snapshots" / commit.sha
    for name in needed:
        if not (folder / name).is_file():
            with _client_errors(client, source, wanted):
                _download(client, source, name, commit.sha)
    if not is_commit(wanted):
        _write(_repository(client, source) / "refs" / wanted, commit.sha)
    return Files(folder, commit.sha)


def _download(client: Any, source: str, name: str, sha: str) -> None:
    """Downloads one file. The client shows progress on a terminal only, so a host's first worker also logs files of weights."""
    if name.endswith(".safetensors") and os.environ.get("LOCAL_RANK", "0") == "0":
        logger.info("downloading %s of %s from Hugging Face", name, source)
    with bars_on_the_screen():
        client.hf_hub_download(source, name, revision=sha)


def _local_folder(source: str) -> Path:
    folder = Path(os.path.expanduser(source))
    if not folder.exists():
        raise UserError(f"{source} is neither a folder nor a name on Hugging Face, such as owner/model")
    if not folder.is_dir():
        raise UserError(f"{source} is a file: give its folder")
    return folder


def _client(source: str) -> Any:
    """Imports ``huggingface_hub``. If that is not installed, the error goes on from ``what`` with "needs the packages ..."."""
    what = f"{source} is not a local folder, and fetching it from Hugging Face"
    import_extra("huggingface_hub.constants", what)
    import_extra("huggingface_hub.errors", what)
    return import_extra("huggingface_hub", what)


def _matching(names: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """Returns the names that fit a pattern, weights last. A star does not reach into folders."""
    return [name for each in patterns for name in sorted(names) if fnmatchcase(name, each) and name.count("/") == each.count("/")]


def _lacks_weights(names: Sequence[str], patterns: Sequence[str]) -> bool:
    return WEIGHTS[0] in patterns and not _matching(names, WEIGHTS)


def _newest_commit(client: Any, source: str, revision: str, patterns: Sequence[str]) -> _Commit:
    """Asks Hugging Face for the commit of a revision. Without an answer, falls back to the cache if that has the files."""
    with _client_errors(client, source, revision):
        try:
            info = client.HfApi().model_info(source, revision=revision, timeout=METADATA_TIMEOUT_SECONDS)
        except (client.errors.RepositoryNotFoundError, client.errors.RevisionNotFoundError, client.errors.HFValidationError):
            raise
        except Exception:  # any network failure; its type depends on the HTTP library that the client's version uses
            if (cached := _cached_commit(client, source, revision, patterns)) is None:
                raise
            if not is_commit(revision):
                logger.info("Hugging Face does not answer, so %s is commit %s, from the cache", source, cached.sha[:8])
            _unanswered.update({(source, revision), (source, cached.sha)})
            return cached
    if not is_commit(info.sha):
        raise UserError(f"{client.constants.ENDPOINT} names no commit for {source}: check HF_ENDPOINT")
    commit = _Commit(info.sha, [file.rfilename for file in info.siblings or ()])
    _write(_listing_file(client, source, commit.sha), json.dumps(commit.names))
    return commit


def _cached_commit(client: Any, source: str, revision: str, patterns: Sequence[str]) -> _Commit | None:
    """Returns the commit to which a revision resolved last time, if the cache has its files that match ``patterns``."""
    repository, sha = _repository(client, source), revision
    with suppress(OSError):
        sha = (repository / "refs" / revision).read_text().strip()
    folder = repository / "snapshots" / sha
    present = [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()]
    commit = _listed_commit(client, source, sha) or _Commit(sha, present)  # another program has fetched it
    needed = _matching(commit.names, patterns)
    return commit if needed and set(needed) <= set(present) and not _lacks_weights(present, patterns) else None


def _listed_commit(client: Any, source: str, sha: str) -> _Commit | None:
    """Returns a commit with the names of its files, if an earlier call has saved them in :func:`_listing_file`."""
    try:
        return _Commit(sha, json.loads(_listing_file(client, source, sha).read_text()))
    except (OSError, ValueError):
        return None


def _repository(client: Any, source: str) -> Path:
    return Path(client.constants.HF_HUB_CACHE).expanduser() / f"models--{source.replace('/', '--')}"


def _listing_file(client: Any, source: str, sha: str) -> Path:
    """The file that lists a commit's files. The cache alone cannot tell a missing file from one that never existed."""
    return Path(client.constants.HF_ASSETS_CACHE).expanduser() / "disttrain" / source.replace("/", "--") / f"{sha}.json"


def _write(path: Path, text: str) -> None:
    """Replaces a file of the cache, which several workers may do at once. Errors are ignored, as a cache may be read-only."""
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, text)


@contextmanager
def _client_errors(client: Any, source: str, revision: str) -> Iterator[None]:
    """Turns what Hugging Face's client raises into a UserError with the cause and its fix."""
    errors, endpoint = client.errors, client.constants.ENDPOINT
    log_in = "log in with `hf auth login`, or set HF_TOKEN"
    try:
        yield
    except errors.GatedRepoError:
        raise UserError(f"{source} is gated: ask for access at {endpoint}/{source}, then {log_in}") from None
    except errors.RevisionNotFoundError:
        raise UserError(f"{source} on Hugging Face has no branch, tag or commit {revision!r}: correct the revision") from None
    except Exception as error:
        if _means_unknown(client, error):
            raise UserError(f"{source} is neither a folder here nor a model on Hugging Face: check its spelling. If it is "
                            f"private, {log_in}") from None  # fmt: skip
        raise UserError(
            f"{source} is not a folder, nor whole in Hugging Face's cache, and {_cause_and_cure(client, error)}"
        ) from error


def _means_unknown(client: Any, error: Exception) -> bool:
    """Whether there is no such repository. Anonymous users get status 401 then, which the client interprets over HTTPS only."""
    if isinstance(error, client.errors.RepositoryNotFoundError | client.errors.HFValidationError):
        return True
    return _status(client, error) == 401 and "credentials" not in str(error)


def _status(client: Any, error: BaseException) -> int | None:
    """The HTTP status of an error, if there was an answer. Before 1.0, the client raises HTTP errors without one, too."""
    response = error.response if isinstance(error, client.errors.HfHubHTTPError) else None
    return None if response is None else response.status_code


def _cause_and_cure(client: Any, error: BaseException) -> str:
    endpoint, or_folder = client.constants.ENDPOINT, "or give a folder with its files"
    if isinstance(error, client.errors.LocalEntryNotFoundError) and error.__cause__ is not None:
        error = error.__cause__
    if isinstance(error, client.errors.OfflineModeIsEnabled):
        return f"HF_HUB_OFFLINE forbids downloads: unset it, {or_folder}"
    if status := _status(client, error):
        fix = "check your token with `hf auth whoami`" if status in (401, 403) else "try again later"
        return f"{endpoint} answers with HTTP status {status}: {fix}, {or_folder}"
    if type(error) in (OSError, PermissionError):
        return f"it cannot be saved there ({error}): make room, or set HF_HOME to another folder"
    return f"{endpoint} cannot be reached ({error or type(error).__name__}): check the network, {or_folder}"
