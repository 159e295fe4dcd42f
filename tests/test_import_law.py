"""The core imports no add-on, imports point down, and only the packages at the network's edge know torch.distributed."""

import ast
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.packages import ADD_ONS, CORE, ORDER, ORDER_OF_FOLDERS, REST

PACKAGE = Path(__file__).parents[1] / "disttrain"
A_USERS_PROGRAM = PACKAGE / "cli/selftest/programs.py"
"""The doctor runs it. It uses the libraries as a user does, and imports nothing of ours."""
KNOW_TORCH_DISTRIBUTED = (
    "worlds/",
    "routes/",
    "driver/",
    "integrations/",
    "elastic_runs/sites/",
    "elastic_runs/privacy/",
    "programs/trainers/",
    "programs/unedited/",
    "cli/link_speed.py",
    "launch/",
)
INNER_NAMES = (
    "torch.distributed.fsdp._",
    "torch.distributed._composable",
    "torch.nn.parallel.distributed._",
    "deepspeed",
    "disttrain.core.inner_names.InnerName",
    "disttrain.routes.ddp.inner",
    "disttrain.routes.fsdp2.inner",
)
"""The private modules of DDP and FSDP2, all of DeepSpeed, and our views of their objects."""
ASKED_FOR_BY_AN_ARGUMENT = {
    "integrations/attach.py": {"elastic_runs"},  # join=, privacy=
    "integrations/choice.py": {"config"},  # a YAML file as the strategy
}
"""The only imports that point up. Each stands inside the branch for its argument; `test_core_alone.py` runs the others."""
HEIGHT = {name: -level for level, names in enumerate(ORDER) for name in names}


def module_of(path):
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)


def package_of(module):
    return next((name for name in HEIGHT if f"{module}.".startswith(f"disttrain.{name}.")), None)


def depth_in(package, module):
    """Returns the index of a module's folder in its package's order."""
    order = ORDER_OF_FOLDERS[package]
    folder = f"{module}.".removeprefix(f"disttrain.{package}.").partition(".")[0]
    return order.index(folder if folder in order else REST)


def imports(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_only_worlds_launch_and_attach_import_torch_distributed():
    for path in PACKAGE.rglob("*.py"):
        place = path.relative_to(PACKAGE).as_posix()
        if not place.startswith(KNOW_TORCH_DISTRIBUTED) and path != A_USERS_PROGRAM:
            assert not [name for name in imports(path) if name.startswith("torch.distributed")], place


def test_only_routes_import_inner_names_of_ddp_fsdp2_and_deepspeed():
    found = {path: [name for name in imports(path) if name.startswith(INNER_NAMES)] for path in PACKAGE.rglob("*.py")}
    users = {path.relative_to(PACKAGE).parts[0] for path, names in found.items() if names and path != A_USERS_PROGRAM}
    assert users == {"routes"}


def test_routes_load_no_driver():
    modules = ", ".join(module_of(path).removesuffix(".__init__") for path in (PACKAGE / "routes").rglob("*.py"))
    program = f"import sys, {modules}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], cwd=PACKAGE.parent, text=True).split()
    assert {package_of(name) for name in loaded} == {None, "routes", "strategies", "compression", "optim", "worlds", "core"}


def test_the_tree_has_few_packages_and_levels():
    assert len(HEIGHT) <= 20
    assert len(ORDER) <= 12


def test_imports_point_down():
    upward = set()
    for path in PACKAGE.rglob("*.py"):
        own = package_of(module_of(path))
        for other in filter(None, map(package_of, imports(path))) if own else ():
            if other in ASKED_FOR_BY_AN_ARGUMENT.get(path.relative_to(PACKAGE).as_posix(), ()):
                continue
            if other != own and HEIGHT[other] >= HEIGHT[own]:
                upward.add(f"{path.relative_to(PACKAGE)} imports {other}")
    assert not upward, "\n".join(sorted(upward))


def test_imports_point_down_among_the_folders_of_a_package():
    upward = set()
    for package, order in ORDER_OF_FOLDERS.items():
        room = PACKAGE.joinpath(*package.split("."))
        assert all((room / folder / "__init__.py").is_file() for folder in order if folder != REST), package
        for path in room.rglob("*.py"):
            own_depth = depth_in(package, module_of(path))
            for name in imports(path):
                if name.startswith(f"disttrain.{package}.") and depth_in(package, name) < own_depth:
                    upward.add(f"{path.relative_to(PACKAGE)} imports {name}")
    assert not upward, "\n".join(sorted(upward))


def test_every_package_is_wholly_in_the_core_or_wholly_an_add_on():
    packages = {path.parent.name for path in PACKAGE.glob("*/__init__.py")}
    assert packages == CORE | ADD_ONS
    assert not CORE & ADD_ONS
    assert {path.name for path in PACKAGE.glob("*.py")} == {"__init__.py", "__main__.py", "testing.py"}


def test_the_commands_and_the_pages_of_a_run_load_without_torch():
    modules = "disttrain.cli.commands, disttrain.launch.worker, disttrain.recording.report, disttrain.recording.status.server"
    program = f"import sys, {modules}; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], cwd=PACKAGE.parent, check=True)


def test_no_class_name_stands_twice():
    trees = [ast.parse(path.read_text()) for path in PACKAGE.rglob("*.py") if "variants" not in path.relative_to(PACKAGE).parts]
    names = Counter(node.name for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef))
    assert not [name for name, count in names.items() if count > 1]


def test_a_store_knows_nothing_of_rounds():
    for path in (PACKAGE / "hub" / "store").glob("*.py"):
        assert not [name for name in imports(path) if name.startswith("disttrain.hub.protocol")], path.name


def test_local_updates_know_nothing_of_the_strategies_that_build_on_them():
    above = ("disttrain.strategies.auto", "disttrain.strategies.thin_link")
    for path in (PACKAGE / "strategies" / "local_updates").glob("*.py"):
        assert not [name for name in imports(path) if name.startswith(above)], path.name


def test_no_two_files_import_each_other():
    """A circle of two; imports for types alone, and inside functions, count too."""
    files = {module_of(path): path for path in PACKAGE.rglob("*.py")}
    uses = {}
    for name, path in files.items():
        names = {part for used in imports(path) for part in (used, used.rpartition(".")[0])}
        uses[name] = names & files.keys()
    assert not [(one, other) for one, its in uses.items() for other in its if one < other and one in uses[other]]


def test_what_runs_inside_a_users_loop_names_the_device_of_every_new_tensor():
    """A script may have called ``torch.set_default_device("cuda")``."""
    factories = {"tensor", "zeros", "ones", "empty", "full", "arange", "rand", "randn", "randint", "randperm", "eye", "linspace"}
    of_elastic_runs = ("elastic_runs", "hub/averaging")
    of_add_ons = ("programs/trainers", "programs/unedited", "training/federated/federating", *of_elastic_runs)
    of_training = ("training/builtin_loop", "training/checkpoint", "training/script", "training/worker")
    folders = ("driver", "routes", "worlds", "strategies", "compression", "optim", "integrations", *of_add_ons, *of_training)
    outside_loops = {*PACKAGE.glob("worlds/process/*"), *PACKAGE.glob("compression/checks/*")}
    for path in {path for each in folders for path in (PACKAGE / each).rglob("*.py")} - outside_loops:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in {f"torch.{name}" for name in factories}:
                assert {"device", None} & {each.arg for each in node.keywords}, f"{path}:{node.lineno}"


def test_every_folder_of_tests_is_a_package():
    """Otherwise two files of one name pass one by one, and cannot be collected together."""
    folders = {path.parent for path in Path(__file__).parent.rglob("test_*.py")}
    assert not [folder for folder in folders if not (folder / "__init__.py").is_file()]


def test_nothing_imports_from_a_file_of_tests():
    """Helpers that several files share live in a module of their own."""
    for path in Path(__file__).parent.rglob("*.py"):
        assert not [name for name in imports(path) if name.startswith("tests.") and ".test_" in name], path


def test_the_package_imports_neither_scipy_nor_scikit_learn():
    """Only the extra `dev` installs them. Templates are the user's programs."""
    for path in PACKAGE.rglob("*.py"):
        if "templates/files/" not in path.as_posix():
            assert not {name.partition(".")[0] for name in imports(path)} & {"scipy", "sklearn"}, path
