import os
from unittest.mock import patch

import pytest

from tests.tasks.models.pretrained import hub as hub, run_a_trainer, save_model


@pytest.fixture(scope="session")
def base(tmp_path_factory):
    """The folder of a tiny pretrained model. Do not change it."""
    pytest.importorskip("peft")
    return save_model(tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="session")
def trainers(base, tmp_path_factory):
    """The folders of two Trainers on that model, "adapter" and "whole". Do not change them."""
    with patch.dict(os.environ):  # in which a Trainer leaves its settings
        return {kind: run_a_trainer(base, tmp_path_factory.mktemp(kind), kind == "adapter") for kind in ("adapter", "whole")}
