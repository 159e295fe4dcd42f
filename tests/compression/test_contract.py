"""A run refuses a compressor that it cannot work with, when it starts. All others run as if they had not been tried."""

import json
import random

import numpy as np
import pytest
import torch

from disttrain.compression import EF14, NoFeedback, contract
from disttrain.compression.contract import check_contract
from disttrain.core.errors import UserError
from disttrain.federated.config import FederatedConfig
from disttrain.strategies import strategies
from disttrain.training.federated.consortium.replies import ReplyFormat
from tests.compression import own_compressors as own
from tests.compression.drive import begun, step
from tests.compression.vectors import gaussian
from tests.history import ROOT
from tests.releases.processes import python


@pytest.fixture(autouse=True)
def no_earlier_warnings():
    contract._warn_once.cache_clear()


@pytest.mark.parametrize(
    ("compressor", "words"),
    [
        (own.NoHeader(), "begins with 0. A payload's first byte is its status byte"),
        (own.WrongSize(), r"payload_bytes\(4096\) is 4100, but encode\(\) turns \[1, 4096\] into \[1, 4101\]"),
        (own.ReturnsTuple(), "returns a tuple"),
        (own.DecodesTooFew(), r"returns torch.float32 \[1, 4095\]"),
        (own.NoDecode(), "NoDecode must define decode"),
        (own.NoSize(), "must define payload_bytes"),
        (own.NoBound(), "NoBound must define bound"),
        (own.BareBound(), "must return Contraction"),
    ],
)
def test_a_fatal_fault_is_refused_before_the_first_step(compressor, words):
    with pytest.raises(ValueError, match=words):
        begun(2, 40, compressor, EF14())


@pytest.mark.parametrize(
    ("compressor", "reducer", "warning"),
    [
        (own.ConstantHeader(), "gather", None),
        (own.NoBound(), "gather", None),
        (own.ConstantHeader(first=255), "gather", "begins with 255"),
        (own.OnlyMultiplesOfFive(), "gather", "4096 entries raise RuntimeError"),
        (own.WrongSize(), "two_phase", "payload_bytes(4096) is 4100"),
    ],
)
def test_a_fault_that_the_run_can_work_with_gets_at_most_one_warning(compressor, reducer, warning, caplog):
    expected = step(begun(2, 40, own.Signs(), NoFeedback(), reducer), gaussian(2, 40))
    for _ in range(2):
        strategy = begun(2, 40, compressor, NoFeedback(), reducer)
        assert torch.equal(step(strategy, gaussian(2, 40)), expected)
        assert "signs" in strategy.description
    assert [warning in message for message in caplog.messages] == ([True] if warning else [])


def test_the_check_changes_neither_the_global_generators_nor_the_compressor():
    def states():
        return torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist(), np.random.get_state()[2]

    before = states()
    for source in ("torch", "numpy", "python"):
        check_contract(own.DrawsGlobally(source=source))
    assert states() == before
    counting = own.CountsCalls()
    check_contract(counting)
    assert counting._calls == 0


def test_the_check_runs_on_the_cpu_whatever_the_default_device(caplog):
    with torch.device("meta"):
        check_contract(own.DrawsGlobally())
    assert not caplog.messages


@pytest.mark.parametrize("name", [name for name in strategies.names() if "compressor" in strategies[name].model_fields])
def test_configs_ask_for_the_bound(name):
    with pytest.raises(ValueError, match="follows from bits" if name == "quantized" else "must define bound"):
        strategies[name](compressor=own.NoBound())


def test_real_sites_need_the_size_of_a_reply_and_simulated_ones_do_not(caplog):
    config = FederatedConfig(clients=2, cohort=2, up=own.WrongSize())
    config.build()
    assert "payload_bytes" in caplog.text
    with pytest.raises(UserError, match="payload_bytes"):
        ReplyFormat(config, torch.zeros(10))


SIGNS = {"name": "signs"}
TASK = {"imports": ["mine"], "model": {"name": "mlp"}, "data": {"name": "digits"}, "objective": {"name": "classification"}}


def with_strategy(name, **settings):
    return {"strategy": {"name": name, "compressor": SIGNS, **settings}, "training": {"steps": 40, "batch_size": 16}}


def federated(**settings):
    return {"partition": {"name": "iid"}, "federated": {"clients": 2, "cohort": 2, "rounds": 2, **settings}}


def run(server, folder, fault, command, sections):
    imports = f"from disttrain.compression import compressors\nfrom {own.__name__} import {fault}\n"
    path = f"import sys\nsys.path.append({str(ROOT)!r})\n"  # for the workers that the command starts
    (folder / "mine.py").write_text(f"{path}{imports}compressors.register({fault})\n")
    (folder / "run.yaml").write_text(json.dumps(TASK | sections | {"recording": {"report": False}}))
    return python(server, folder, ["-m", "disttrain", *command.split()])


@pytest.mark.parametrize(
    ("fault", "command", "sections"),
    [
        ("NoHeader", "simulate run.yaml --workers 2", with_strategy("econtrol")),
        ("NoHeader", "simulate run.yaml --workers 4", with_strategy("econtrol", group_size=2)),
        ("NoHeader", "simulate run.yaml --workers 2", with_strategy("co2")),
        ("NoBound", "simulate run.yaml --workers 2", with_strategy("econtrol")),
        ("WrongSize", "simulate run.yaml --workers 2", with_strategy("choco")),
        pytest.param("NoHeader", "train run.yaml --workers 2", with_strategy("econtrol"), marks=pytest.mark.slow),
        pytest.param("NoHeader", "train run.yaml --workers 2 --elastic", with_strategy("thin_link"), marks=pytest.mark.slow),
        pytest.param(
            "NoHeader", "train run.yaml --workers 2 training.sharding=fsdp", with_strategy("diloco"), marks=pytest.mark.slow
        ),
        ("DecodesTooFew", "federated run.yaml", federated(up=SIGNS)),
        ("WrongSize", "federated run.yaml", federated(down=SIGNS)),
        ("NoDecode", "federated run.yaml", federated(algorithm={"name": "scafcom", "compressor": SIGNS})),
    ],
)
def test_a_command_ends_with_one_message(server, tmp_path, fault, command, sections):
    code, output = run(server, tmp_path, fault, command, sections)
    assert (code, output.count(f"the compressor {fault}")) == (2, 1), output
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("command", "sections"),
    [("simulate run.yaml --workers 2", with_strategy("choco")), ("federated run.yaml", federated(up=SIGNS, down=SIGNS))],
)
def test_runs_that_read_no_header_only_warn_of_it(server, tmp_path, command, sections):
    code, output = run(server, tmp_path, "NoHeader", command, sections)
    assert (code, output.count("warning: the compressor NoHeader")) == (0, 1), output


SCRIPT = f"""
import torch, disttrain
from disttrain.core.errors import UserError
from {own.__name__} import NoHeader
from disttrain.compression import compressors
compressors.register(NoHeader)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
try:
    disttrain.CALL, "econtrol", compressor=NoHeader())
except UserError as error:
    print(error)
"""


@pytest.mark.parametrize("call", ["attach(model, torch.optim.SGD(model.parameters())", "CommHookState(model"])
def test_a_users_loop_is_refused_on_every_worker(server, tmp_path, call):
    (tmp_path / "loop.py").write_text(SCRIPT.replace("CALL", call))
    code, output = python(server, tmp_path, ["loop.py"], 2)
    assert (code, output.count("first byte is its status byte")) == (0, 2), output
