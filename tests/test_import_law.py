"""Imports point down, and only the rooms at the network's edge know torch.distributed."""

import ast
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "disttrain"
KNOW_TORCH_DISTRIBUTED = (
    "worlds/", "process/", "launch/", "integrations/", "driver/"
)  # fmt: skip
ORDER = [  # from the top to the bottom; a room imports from its own and lower lines only
    {"legacy"},  # no other room imports it
    {"__main__"},
    {"cli"},
    {"templates"},
    {"doctor", "selftest"},
    {"emulation"},
    {"launch"},
    {"run", "consortium", "coordinating", "merging", "exporting", "evaluating", "integrations", "planning"},
    {"simulation"},
    {"training"},
    {"checkpoint"},
    {"config"},
    {"driver"},
    {"balance"},
    {"strategies", "federated"},
    {"models", "objectives"},
    {"compression", "topology", "optim", "data"},
    {"recording", "huggingface_files"},
    {"process", "frozen"},
    {"worlds"},
    {"elastic"},
    {"parameters", "random", "consensus", "products"},
    {"versions"},
    {"component"},
    {"import_path", "batching", "quantities", "wrapping"},
    {"errors", "log", "forwarding", "disk", "waits"},
]
HEIGHT = {name: -level for level, names in enumerate(ORDER) for name in names}


def imports(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_only_worlds_launch_and_attach_import_torch_distributed():
    for path in PACKAGE.rglob("*.py"):
        place = path.relative_to(PACKAGE).as_posix()
        if not place.startswith(KNOW_TORCH_DISTRIBUTED):
            assert not [name for name in imports(path) if name.startswith("torch.distributed")], place


def test_imports_point_down():
    for path in PACKAGE.rglob("*.py"):
        own = path.relative_to(PACKAGE).parts[0].removesuffix(".py")
        for name in imports(path):
            if name.startswith("disttrain.") and own != "__init__" and name != "disttrain.__version__":
                room = name.split(".")[1]
                assert room == own or HEIGHT[room] < HEIGHT[own], f"{own} imports {room}"


def test_a_store_knows_nothing_of_rounds():
    for path in (PACKAGE / "elastic" / "store").glob("*.py"):
        assert not [name for name in imports(path) if name.startswith("disttrain.elastic.protocol")], path.name


def test_no_two_files_import_each_other():
    """A circle of two; imports for types alone, and inside functions, count too."""
    files = {".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}
    uses = {}
    for name, path in files.items():
        names = {part for used in imports(path) for part in (used, used.rpartition(".")[0])}
        uses[name] = names & files.keys()
    assert not [(one, other) for one, its in uses.items() for other in its if one < other and one in uses[other]]


def test_what_runs_inside_a_users_loop_names_the_device_of_every_new_tensor():
    """A script may have called ``torch.set_default_device("cuda")``."""
    factories = {"tensor", "zeros", "ones", "empty", "full", "arange", "rand", "randn", "randint", "randperm", "eye", "linspace"}
    rooms = ("driver", "worlds", "strategies", "balance", "compression", "topology", "integrations", "training", "checkpoint")
    for path in [PACKAGE / "run.py", *(path for room in (*rooms, "optim") for path in (PACKAGE / room).rglob("*.py"))]:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in {f"torch.{name}" for name in factories}:
                assert {"device", None} & {each.arg for each in node.keywords}, f"{path}:{node.lineno}"


def test_every_folder_of_tests_is_a_package():
    """Otherwise two files of one name pass one by one, and cannot be collected together."""
    folders = {path.parent for path in Path(__file__).parent.rglob("test_*.py")}
    assert not [folder for folder in folders if not (folder / "__init__.py").is_file()]
