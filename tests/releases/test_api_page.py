"""docs/api.md is true: its names exist, and its examples run."""

import ast
import importlib
import inspect
import json
import re
from pathlib import Path

import pytest
import torch

import disttrain
from docs import write_api
from tests.releases import surface
from tests.releases.processes import succeed
from tests.releases.stable import PAGE, stable_names

STABLE = stable_names()


def example(title, language="python"):
    section = PAGE.read_text(encoding="utf-8").partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    return re.search(f"```{language}\n(.*?)```", section, re.DOTALL)[1]


def test_every_item_of_the_page_is_read():
    assert {"disttrain:Run.prepare", "disttrain:Handle.traffic.wire_bytes", "disttrain.launch.mpi:main"} <= {*STABLE}
    assert (STABLE["disttrain:Run"], STABLE["disttrain:Privacy"]) == (False, True)
    template = write_api.TEMPLATE.read_text(encoding="utf-8")
    assert len([name for name in STABLE if "." not in name.partition(":")[2]]) == template.count(":::")


def test_the_page_is_current():
    page = write_api.api()
    assert "def prepare_gloo(group: ProcessGroup | None = None) -> None" in page
    assert not re.search(r"::|:(class|func|meth|attr|data):|^(Args|Attributes|Returns|Raises):", page, re.MULTILINE)
    assert PAGE.read_text(encoding="utf-8") == page, "write it again: make reference"


def test_the_signatures_on_the_page_have_the_parameters_that_calls_take():
    shown = re.findall(r"`([\w.]+)`\n\n```python\n(?:@.*\n)*(?:def|class) (\w+\([^`]*)\n```", PAGE.read_text(encoding="utf-8"))
    assert len(shown) > 80
    for heading, signature in shown:
        (name,) = [each for each in STABLE if heading in (each.replace(":", "."), each.partition(":")[2])]
        arguments = ast.parse(f"def {signature}: ...").body[0].args
        taken = inspect.signature(surface.resolve(name)).parameters
        assert {each.arg for each in ast.walk(arguments) if isinstance(each, ast.arg)} == taken.keys() - {"self"}, name
        defaults = [each for each in [*arguments.defaults, *arguments.kw_defaults] if each is not None]
        assert len(defaults) == sum(each.default is not each.empty for each in taken.values()), name


def test_a_stable_name_without_a_docstring_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(write_api, "TEMPLATE", tmp_path / "api.template")
    write_api.TEMPLATE.write_text("::: disttrain.Handle\n    members: finish finnish\n")
    with pytest.raises(ValueError, match=r"Handle\.finnish` is stable, so it must exist and have a docstring"):
        write_api.api()


def test_every_name_exists(look_up):
    assert not {*STABLE} - look_up(STABLE).keys()


def test_stable_classes_and_functions_have_docstrings():
    things = {name: surface.resolve(name) for name in STABLE if "." not in name.partition(":")[2]}
    things = {name: each for name, each in things.items() if inspect.isclass(each) or inspect.isfunction(each)}
    docstrings = {name: inspect.getdoc(each) or "" for name, each in things.items()}
    made_up = {name for name, text in docstrings.items() if text.startswith(f"{things[name].__name__}(")}  # by a dataclass
    assert not made_up | {name for name, text in docstrings.items() if not text}


def test_the_package_offers_its_stable_names_and_no_others():
    assert {name for name in STABLE if re.fullmatch(r"disttrain:[^_.]\w*", name)} == {f"disttrain:{x}" for x in disttrain.__all__}


def test_all_lists_what_a_package_offers():
    root = Path(disttrain.__file__).parent
    files = [file for file in root.rglob("__init__.py") if "\n__all__ = " in file.read_text(encoding="utf-8")]
    assert len(files) >= 12
    for file in files:
        package = importlib.import_module(".".join(file.parent.relative_to(root.parent).parts))
        imports = [node for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))) if isinstance(node, ast.ImportFrom)]
        offered = {alias.name for node in imports for alias in node.names if alias.asname == alias.name}
        assert offered <= set(package.__all__), package.__name__


@pytest.mark.multiprocess
def test_the_examples_of_attach_and_its_handle_end_with_one_trained_model(server, tmp_path):
    saving = "torch.save(trained.weight.data, f'{torch.distributed.get_rank()}.pt')\ntorch.distributed.barrier()\n"
    (tmp_path / "example.py").write_text(example("`attach`") + example("The handle") + saving)
    output = succeed(server, tmp_path, ["example.py"], 2)
    assert output.count("step 40: the shared weights are") == len(re.findall(r"sent [1-9]\d* bytes in", output)) == 2
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in (0, 1))
    assert torch.equal(first, second)
    assert (first - 1).abs().max() < 0.45  # they begin below 0.5
    assert (tmp_path / "exchange-1.pt").exists()


@pytest.mark.multiprocess
def test_the_example_of_run_trains_and_writes_its_folder(server, tmp_path):
    (tmp_path / "run.yaml").write_text(example("`Run`", "yaml"))
    (tmp_path / "example.py").write_text(example("`Run`"))
    output = succeed(server, tmp_path, ["example.py", "run.directory=done", "recording.report=false"], 2)
    assert re.findall(r"worker (\d) of 2 has written \S*done", output) == ["0"]
    losses = [json.loads(line)["loss"] for line in (tmp_path / "done/metrics.jsonl").read_text().splitlines()]
    assert losses[-1] < losses[0] / 2


def test_the_example_of_the_optimizers_learns():
    names = {}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        exec(example("Optimizers"), names)
    assert names["loss"] < 1  # it begins near 4
