"""``disttrain federated --hub`` and ``disttrain join`` of its sites. Given again, each finds its folder and continues."""

import json
import secrets
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import torch

from disttrain.config import LoadedConfig, RunConfig, dump, load_config
from disttrain.consortium import terms
from disttrain.consortium.owner import Owner
from disttrain.consortium.site import Site
from disttrain.disk import write_atomically
from disttrain.elastic.names import FOLDER, Claim
from disttrain.elastic.private.owning import admitting
from disttrain.elastic.protocol import entering, rules
from disttrain.elastic.protocol.connection import Cancelled, Patience, as_user_errors
from disttrain.elastic.protocol.run_state import RunState, new_spec
from disttrain.elastic.store.joining import JoinLine, new_private_line, open_store
from disttrain.elastic.store.lines import parse_hub
from disttrain.errors import UserError
from disttrain.process.shutdown import DONE, FAILED, STOPPED, StopRequest
from disttrain.process.start import be_deterministic, num_gpus, start_cpu
from disttrain.recording.output import RunFolder, read_object, unused_directory
from disttrain.simulation.in_process import Diverged
from disttrain.versions import FEDERATED_STATE

IDENTITY = "federated.json"
"""Says whose folder this is. It has no secret, since people pass run folders on."""
SECONDS_BETWEEN_LOOKS = 0.2
"""A signal's handler cannot wake a thread."""


def own(loaded: LoadedConfig, hub: str) -> int:
    """Is the owner of a new run on a hub, or of the unfinished one in its folder; returns the exit code."""
    terms.check(loaded)
    loaded.print_notices()
    config, folder, line = _owners_run(loaded.config, hub)
    start_cpu(config.launch.threads, 1)
    store, patience = open_store(line), Patience.from_timeout(config.launch.timeout)
    spec = new_spec(0, config=terms.for_sites(config))
    with store, _locked(folder), closing(RunState.open(store, patience, spec)) as run_state, admitting(store):
        if changed := terms.differences(config, run_state.spec.config):
            raise UserError(f"{folder.path} has an unfinished run with other settings ({'; '.join(changed)}): restore them to "
                            "continue it, or begin another with a new run.directory")  # fmt: skip
        write_atomically(folder.config, dump(config))
        print(f"OWNER={shlex.quote(line.text())}", flush=True)
        print('disttrain: keep that line secret. Invite each site with: disttrain invite "$OWNER" NAME', file=sys.stderr)
        code = _until_the_end(run_state, Owner(config, folder, run_state).run, "the sites wait")
        if run_state.is_over and not run_state.connection.given_up:
            _note(folder, _identity(folder) | {"is_over": True})
        return code


def _owners_run(config: RunConfig, hub: str) -> tuple[RunConfig, RunFolder, JoinLine]:
    target = parse_hub(hub)
    identity = {"hub": str(getattr(target, "place", target)), "is_over": False}
    if (folder := _earlier_folder(config, str(config.run.name), identity)) is not None:
        print(f"disttrain: continuing the run in {folder.path}; for a new one, name another run.directory", file=sys.stderr)
        earlier = load_config(folder.config).config if folder.config.is_file() else None
        return config.pinned(earlier), folder, _kept_line(folder)
    config = config.pinned()
    config.model.check()
    line = new_private_line(hub)
    _keep(line)
    return config, _new_folder(config, str(config.run.name), identity | {"run": line.run}), line


def _file_of_the_line(run: object) -> Path:
    return Path(FOLDER, "owner", str(run))


def _keep(line: JoinLine) -> None:
    path = _file_of_the_line(line.run)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        Path(FOLDER, ".gitignore").write_text("*\n")
        write_atomically(path, line.text() + "\n", permissions=0o600)
    except OSError as error:
        raise UserError(f"the owner's line cannot be kept in {path.parent}: {error.strerror}; work in another folder") from None


def _kept_line(folder: RunFolder) -> JoinLine:
    if not (path := _file_of_the_line(_identity(folder).get("run"))).is_file():
        raise UserError(f"the run in {folder.path} needs its line OWNER: work in the folder where it began, or write that line "
                        f"into {path}")  # fmt: skip
    return JoinLine.parse(f"@{path}")


def take_part(line: JoinLine, run_state: RunState, overrides: Sequence[str], also_alone: bool) -> int:
    """Is a site of the run; returns the exit code. The user has approved the code that its config names."""
    name = run_state.connection.store.site_name
    if name is None:
        raise UserError("a site joins a federated run by a line of its own, which `disttrain invite OWNER NAME` prints")
    config = terms.at_a_site(run_state.spec.config, overrides)
    config.check_data()
    device = _start_device(config)
    run_state.set_patience(Patience.from_timeout(config.launch.timeout))
    run_state.connection.speaks = True
    identity, stem = {"run": line.run, "site": name}, f"{config.run.name}-{name}"
    folder = _earlier_folder(config, stem, identity) or _new_folder(config, stem, identity)
    with _locked(folder), as_user_errors():
        site = Site(config, folder, run_state, name, device)
        write_atomically(folder.config, dump(config))
        claim = entering.take_name(run_state, name)
        run_state.closing.callback(claim.release)
        run_state.worker = worker = entering.enrol(run_state, claim, name, secrets.token_hex(8))
        try:
            return _until_the_end(run_state, lambda: site.run(worker, also_alone), "the others go on")
        except Exception:
            run_state.post_briefly("gone", worker, rules.FAILED)
            raise


def _start_device(config: RunConfig) -> torch.device:
    start_cpu(config.launch.threads, 1)
    if config.training.deterministic:
        be_deterministic()
    if config.launch.device == "cuda" and not num_gpus():
        raise UserError("launch.device=cuda, but torch finds no GPU here: see `disttrain doctor`")
    return torch.device("cuda", 0) if config.launch.device != "cpu" and num_gpus() else torch.device("cpu")


def _until_the_end(run_state: RunState, run: Callable[[], bool], meanwhile: str) -> int:
    """Everything is saved at all times, so a signal only has to give up the connection."""
    connection, stop = run_state.connection, StopRequest(f"leaving the run; {meanwhile}").listen()

    def leave_on_request() -> None:
        while not connection.wait_for(lambda: stop, SECONDS_BETWEEN_LOOKS):
            pass
        if run_state.worker is not None:
            run_state.post_briefly("gone", run_state.worker, rules.LEFT)
        connection.give_up("this process has left the run")

    connection.spawn(leave_on_request)
    try:
        return DONE if run() else STOPPED
    except Cancelled as error:
        if not stop and connection.is_in_touch:  # the hub has refused it
            raise UserError(str(error)) from None
        print(f"disttrain: {error}. The same command continues it", file=sys.stderr)
        return STOPPED
    except Diverged as error:
        print(f"disttrain: {error}", file=sys.stderr)
        return FAILED


# --- folders -----------------------------------------------------------------------------------------------------------------


def _earlier_folder(config: RunConfig, name: str, identity: Mapping[str, Any]) -> RunFolder | None:
    given = config.run.directory
    numbered = (path for path in Path("runs").glob(f"{name}-*") if path.name.removeprefix(f"{name}-").isdigit())
    for folder in map(RunFolder, [Path(given)] if given else [Path("runs", name), *sorted(numbered)]):
        if identity.items() <= _identity(folder).items():
            return folder
    if given and any(Path(given, each).exists() for each in (IDENTITY, "config.yaml")):
        raise UserError(f"run.directory={given} holds another run, or one that is over: name another directory")
    return None


def _new_folder(config: RunConfig, name: str, identity: Mapping[str, Any]) -> RunFolder:
    folder = RunFolder(Path(config.run.directory or unused_directory(name)))
    folder.claim(resume=False)
    _note(folder, identity)
    return folder


def _identity(folder: RunFolder) -> dict[str, Any]:
    return FEDERATED_STATE.upgraded(read_object(folder.path / IDENTITY), folder.path / IDENTITY)


def _note(folder: RunFolder, identity: Mapping[str, Any]) -> None:
    write_atomically(folder.path / IDENTITY, json.dumps({**identity, **FEDERATED_STATE.stamp}), permissions=0o600)


@contextmanager
def _locked(folder: RunFolder) -> Iterator[None]:
    try:
        claim = Claim("", folder.checkpoints / "lock")
    except BlockingIOError:
        raise UserError(f"another process has the run in {folder.path}: end it first") from None
    try:
        yield
    finally:
        claim.release()
