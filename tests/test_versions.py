"""The versions that messages call tested are those that the tests run and the manual names."""

import re
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import torch
from packaging.requirements import Requirement
from packaging.version import Version
from torch.distributed.fsdp import FSDPModule

from disttrain.core.errors import UserError
from disttrain.core.library_versions import NEWEST_TORCH, OLDEST_TORCH, refuse_an_older
from disttrain.core.locks import file_lock
from disttrain.hub.private.keys import identity_of
from disttrain.routes.deepspeed import support
from disttrain.routes.fsdp2 import check_fsdp
from tests import newest
from tests.floors import floors

ROOT = Path(__file__).parents[1]


def text_of(name):
    return " ".join((ROOT / name).read_text().split())


def is_tested(version):
    return Version(OLDEST_TORCH).release <= Version(version).release[:2] <= Version(NEWEST_TORCH).release


def test_the_oldest_torch_is_the_floor_and_the_manual_names_all_tested_versions():
    pinned = re.search(r"torch==(\d+\.\d+)", text_of("constraints.txt"))[1]
    assert floors()["torch"] == OLDEST_TORCH
    assert is_tested(pinned)
    manual = text_of("docs/install.md")
    assert f"needs torch {OLDEST_TORCH} or newer" in manual
    assert f"tested with torch {OLDEST_TORCH} to {NEWEST_TORCH}. CI tests only torch {pinned};" in manual


def test_the_torch_that_runs_the_tests_is_among_the_tested():
    assert is_tested(torch.__version__), "once all other tests pass, raise NEWEST_TORCH in core/library_versions.py"


def test_the_manual_names_the_tested_versions_of_deepspeed():
    assert f"tested with DeepSpeed {support.OLDEST} and {support.NEWEST}," in text_of("docs/sharding.md")


def checked(monkeypatch, offered, settings=""):
    answers = {"index": f"torch ({offered})\nAvailable versions: {offered}, 2.8.0+cpu, 2.8.0\n", "config": settings}
    monkeypatch.setattr(newest, "pip", lambda command, *_: answers[command])
    newest.main()


def test_the_newest_torch_passes_whatever_its_build(monkeypatch, capsys):
    checked(monkeypatch, f"{Version(torch.__version__).public}+other")
    assert "is the newest" in capsys.readouterr().out


def test_an_older_torch_fails_with_the_constraint_that_caps_it(monkeypatch, tmp_path):
    path = tmp_path / "caps.txt"
    path.write_text("# caps\n--pre\ntorchvision<=0.29\ntorch<=98  # for now\n")
    with pytest.raises(SystemExit, match=r"its index offers 99\.0:\n- \S+caps.txt has the constraint torch<=98 .* global\.const"):
        checked(monkeypatch, "99.0", f"global.cert='a'\nglobal.constraint='{path}'\n")


def test_a_package_that_holds_torch_back_is_named():
    requirements = {"vision 1": ["torch==2.14.1"], "other 2": ["torch>=2", "torch<2; extra == 'old'", "torchao<1"]}
    assert [each.partition(":")[0] for each in newest.causes(Version("2.16"), "", requirements)] == [
        "vision 1 requires torch==2.14.1"
    ]


PINS_OF_RECIPES = {
    "torch": "2.6.0", "tokenizers": "0.21.1", "numpy": "1.26.4",  # open-r1
    "cryptography": "46.0.3", "cyclopts": "4.5.0", "filelock": "3.20.3", "rich": "13.9.4",   # open-instruct
    "pydantic": "2.12.3", "fsspec": "2025.3.0",  # LLaMA-Factory
}  # fmt: skip


def test_installing_replaces_no_package_of_a_recipe():
    needed = [Requirement(each) for each in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]]
    assert {clause.operator for each in needed for clause in each.specifier} == {">="}
    assert not [each for each in needed if each.name in PINS_OF_RECIPES and PINS_OF_RECIPES[each.name] not in each.specifier]


def shard(_):
    check_fsdp(type("Sharded", (FSDPModule, torch.nn.Module), {"__new__": torch.nn.Module.__new__})())


@pytest.mark.parametrize(
    ("use", "said"),
    [
        (shard, "a model that FSDP2 shards needs torch 2.9 or newer, and this Python has 2.6.0: use DDP or"),
        (file_lock, "needs filelock 3.30 or newer, and this Python has 3.20.3: run .* install 'filelock>=3.30'"),
        (lambda _: identity_of(None, "run"), "a private run needs cryptography 47 or newer"),
    ],
)
def test_a_feature_that_needs_a_newer_library_says_so(monkeypatch, tmp_path, use, said):
    monkeypatch.setattr(metadata, "version", PINS_OF_RECIPES.get)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    refuse_an_older.cache_clear()
    with pytest.raises(UserError, match=said):
        use(tmp_path / "lock")
