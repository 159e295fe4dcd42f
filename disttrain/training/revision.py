"""Fixes the commit of a model on Hugging Face when a run starts. Worker 0 chooses for all, and a resumed run keeps its own."""

from pathlib import Path
from typing import Any

from disttrain.config import RunConfig, load_config
from disttrain.errors import UserError
from disttrain.recording.output import RunFolder
from disttrain.training.meeting import Meeting


def check_files(config: RunConfig) -> None:
    """Fetches the model's files and checks them and the data's, before workers start or wait for each other."""
    folder = None if config.run.directory is None else RunFolder(Path(config.run.directory))
    with_commit(config, folder).check_data()


def with_commit(config: RunConfig, folder: RunFolder | None) -> RunConfig:
    """Gives the model the commit of the run in ``folder``, if there is one, or else the newest."""
    if folder is None or not folder.config.is_file() or getattr(config.model, "path", None) is None:
        return config.pinned()
    return config.pinned(load_config(folder.config).config)


def settle_model(config: RunConfig, meeting: Meeting) -> RunConfig:
    """Gives a pretrained model worker 0's commit."""
    if getattr(config.model, "path", None) is None:
        return config
    facts: dict[str, Any] = {"revisions": {}, "obstacle": ""}
    try:
        if meeting.world.rank == 0:
            model = with_commit(config, meeting.folder if meeting.resumes else None).model
            facts["revisions"] = model.model_dump(include={"revision", "base_revision"})
    except UserError as error:
        facts["obstacle"] = str(error)
    first = meeting.world.exchange_facts(facts)[0]  # not by told_alike: an elastic run keeps one answer for each set of keys
    if first["obstacle"]:
        raise UserError(first["obstacle"])
    return config.model_copy(update={"model": config.model.model_copy(update=first["revisions"])})
