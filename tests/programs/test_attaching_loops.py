"""``disttrain attach`` before a program with a loop of its own."""

import sys
from pathlib import Path

import pytest
import torch

from tests.hub.store.servers import free_port
from tests.launch.launchers import Launched, finished
from tests.programs.plain_programs import DISTTRAIN, LOOP, ONE_HOST, TORCHRUN, on_two_hosts

ATTACH = [*DISTTRAIN, "attach"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(LOOP)


def trained(before, name, *words):
    code, _, errors = finished([*before, *ONE_HOST, "train.py", name, *words])
    assert code == 0, errors
    assert_equal(f"{name}-0.pt", f"{name}-1.pt")
    return errors


def assert_equal(one, other):
    torch.testing.assert_close(torch.load(one), torch.load(other), rtol=0, atol=0)


def test_two_models_of_a_plain_loop_get_four_bits_by_default():
    errors = trained(ATTACH, "out", "fp16_hook")
    assert errors.count("quantized, the default for this program, averages the model's gradients") == 2
    assert "replaces the program's communication hook fp16_compress_hook" in errors
    assert "after a restart" not in errors
    assert errors.count("less than the program's") == 1, "one model had 16 bits, and the other 32"
    sent = float(errors.split("sent per worker  ")[1].split(" kB")[0])
    assert 4 < 8000 * sent / (8 * sum(each.numel() for each in torch.load("out-0.pt"))) < 6


@pytest.mark.slow
def test_the_weights_are_those_of_a_loop_that_registers_the_hook_and_a_restarts_cost_is_told():
    trained([], "edited", "edited", "scaler")
    for words in (["scaler"], ["scaler", "compiled"]):
        errors = trained([*ATTACH, "strategy.name=econtrol"], "out", *words)
        assert "begins empty after a restart" in errors
        assert_equal("out-0.pt", "edited-0.pt")


@pytest.mark.slow
@pytest.mark.parametrize("library", ["accelerate", "fabric"])
def test_a_librarys_ddp_gets_the_strategy(library):
    trained([*ATTACH, "strategy.name=ef21"], "plain")
    trained([*ATTACH, "strategy.name=ef21"], "out", library)
    assert_equal("out-0.pt", "plain-0.pt")


@pytest.mark.slow
@pytest.mark.parametrize("words", [["fp16_hook"], ["fsdp"]])
def test_under_ddp_a_program_ends_with_its_own_weights(words):
    trained([], "alone", *words)
    trained([*ATTACH, "strategy.name=ddp"], "out", *words)
    assert_equal("out-0.pt", "alone-0.pt")


@pytest.mark.slow
def test_a_model_that_is_sharded_over_all_hosts_stays_so():
    for code, _, errors in on_two_hosts(ATTACH, "train.py", "out", "fsdp", workers=2):
        assert code == 0, errors
        assert "stays sharded over 4 processes in 2 hosts" in errors
        assert errors.count("averages the model's gradients") == 2
    assert_equal("out-0.pt", "out-3.pt")


@pytest.mark.slow
def test_a_model_that_is_sharded_inside_one_host_keeps_fsdps_collectives_and_the_user_is_told():
    trained([], "alone", "fsdp")
    assert "quantized changes nothing" in trained(ATTACH, "out", "fsdp")
    assert_equal("out-0.pt", "alone-0.pt")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "word", "message"),
    [
        ("strategy.name=co2", "", "needs a Trainer, or a call of disttrain.attach"),
        ("optimizer.name=sgd", "", "set optimizer.name to cosmos, muon or soap"),
        ("strategy.name=quantized", "own_hook", "torch allows only one"),
        ("strategy.name=quantized", "edited", "chooses a strategy of disttrain itself"),
        ("strategy.name=quantized", "fsdp1", "FSDP2"),
    ],
)
def test_what_a_loop_cannot_get_is_refused_before_its_first_step(setting, word, message):
    code, _, errors = finished([*ONE_HOST, "-m", "disttrain", "attach", setting, "train.py", "out", word])
    assert code
    assert message in errors
    assert "UserError" not in errors, "a traceback"
    assert "no step left" not in errors
    assert not Path("out-0.pt").exists()


@pytest.mark.slow
def test_a_process_without_disttrain_is_named():
    only_the_first = ["--no-python", "sh", "-c", '[ "$RANK" = 0 ] || unset PYTHONPATH; exec "$@"', "sh", sys.executable]
    code, _, errors = finished([*ATTACH, *ONE_HOST, *only_the_first, "train.py", "out"])
    assert code
    assert "process 1 of this program runs without disttrain" in errors


@pytest.mark.slow
def test_a_host_that_waits_for_the_others_is_told_what_they_may_lack():
    options = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    hosts = [Launched([*each, *TORCHRUN, *options, f"--node-rank={n}", "train.py", "out"]) for n, each in enumerate([ATTACH, []])]
    try:
        assert any("they may run without disttrain" in line for line in hosts[0].process.stderr)
    finally:
        for host in hosts:
            host.kill()
            host.end(20)


@pytest.mark.slow
def test_a_job_that_has_no_step_left_keeps_its_exit_code():
    Path("train.py").write_text(LOOP.replace("else 8)", "else 0)"))
    assert "The program may have had no step left to make" in trained(ATTACH, "out")


def test_settings_reach_a_process_that_gets_only_the_search_path():
    launcher = ["sh", "-c", 'exec env -i PATH="$PATH" PYTHONPATH="$PYTHONPATH" OMP_NUM_THREADS=1 "$@"', "sh"]
    errors = trained([*ATTACH, "strategy.name=ef21", *launcher], "out")
    assert "ef21 averages the model's gradients" in errors
