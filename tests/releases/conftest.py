import shutil
from functools import partial

import pytest

from tests.releases import instances
from tests.releases.archives import HERE, folder_of
from tests.releases.record import set_times


@pytest.fixture
def copy_of(tmp_path):
    """``copy_of(release, *parts)`` is a folder with the release's inputs, the programs, and these of its stored things."""

    def copy(release, *parts):
        for part in ("configs", "text", *parts):
            shutil.copytree(folder_of(release) / part, tmp_path / part)
        shutil.copytree(HERE / "programs", tmp_path / "programs")
        shutil.copy(folder_of(release) / "rows.jsonl", tmp_path)
        set_times(tmp_path)
        return tmp_path

    return copy


@pytest.fixture
def look_up(server):
    """``look_up(names)`` returns the parameters of those that exist today."""
    return partial(instances.look_up, server)
