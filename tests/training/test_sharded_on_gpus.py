"""A sharded worker on fake GPUs. nccl matches collectives by their order alone, so all processes must start them alike."""

from importlib import import_module
from threading import Thread

import pytest
import torch
import torch.distributed as dist

from disttrain import Run
from disttrain.tasks.models import four_bits
from tests.fake_ddp import ddp_on_fake_gpus
from tests.fake_nccl import gpus_with_nccl
from tests.swaps import swap_to
from tests.tasks.models import pretrained
from tests.training.host_runs import SHARDED, in_turn, on_gpus, records, succeed
from tests.training.script_models import Blocks
from tests.training.small_run import write_config

pytestmark = pytest.mark.slow
SHORT = ("training.steps=5", "training.validate_every=3", "training.validation_batches=1", "checkpoint.every=3")
COSMOS = (*swap_to("cosmos", rank=4, ns_dtype="float32"), "model.layers=1", "checkpoint.best=validation_loss")
ROUNDS = "strategy={name: thin_link, period: 2, fragments: 2, delay: 1}"
AUTO = "strategy={name: auto, link: 10kbit, step_time: 1s}"
GPU = "launch.device=cuda"


def assert_one_order(messages, workers):
    """``workers`` has the ranks of each worker."""
    for ranks in workers:
        first = messages[ranks[0]]
        assert all(messages[rank] == first for rank in ranks)
        assert {(each.ranks, each.thread) for each in first} == {(ranks, "MainThread")}
        assert {"_allgather_base_", "_reduce_scatter_base_", "all_gather_into_tensor"} <= {each.operation for each in first}


def test_cosmos_with_late_fragments_saves_resumes_and_exports_in_one_order(launched, tmp_path):
    config, settings = write_config(tmp_path), (SHARDED, *SHORT, *COSMOS, ROUNDS, "training.precision=fp32")
    runs = [("gpus", GPU, *settings, each) for each in ("training.stop_after=3", "training.resume=auto")]
    messages = launched(2, on_gpus, config, tmp_path, runs)
    assert_one_order(messages, [(0, 1)])
    assert "alltoall_base_" in {each.operation for each in messages[0]}
    succeed(launched(2, in_turn, config, tmp_path, [("cpus", *settings)]))
    for key in ("validation_loss", "gradient_norm"):  # so the fake has made the real steps
        assert records(tmp_path / "gpus", key)[-1] == pytest.approx(records(tmp_path / "cpus", key)[-1], rel=1e-3)


@pytest.mark.parametrize("strategy", [ROUNDS, AUTO])
def test_exchanges_between_hosts_stay_off_nccl(launched, tmp_path, strategy):
    runs = [("run", SHARDED, GPU, *SHORT, *COSMOS, strategy)]
    assert_one_order(launched(4, on_gpus, write_config(tmp_path), tmp_path, runs, (2, 2)), [(0, 1), (2, 3)])


@pytest.mark.parametrize("link", ["100mbit", "100kbit"], ids=["exact", "late"])
def test_autos_gradients_cross_hosts_by_nccl_in_the_loops_order(launched, tmp_path, link):
    runs = [("run", SHARDED, GPU, "training.steps=7", *SHORT[1:], *COSMOS, AUTO.replace("10kbit", link))]
    messages = launched(4, on_gpus, write_config(tmp_path), tmp_path, runs, (2, 2))
    assert {each.thread for own in messages for each in own} == {"MainThread"}
    for peers in ((0, 2), (1, 3)):
        first, second = ([each for each in messages[rank] if each.ranks == peers] for rank in peers)
        assert first == second != []
    assert records(tmp_path / "run", "period")[-1] == 1


def with_peft_on_gpus(*arguments):
    import_module("peft")
    if four_bits.is_installed():
        four_bits.library()  # or it would look for a real GPU's libraries
    return on_gpus(*arguments)


def test_dpo_with_lora_keeps_one_order(launched, tmp_path):
    model = {"path": str(pretrained.save_model(tmp_path / "base")), "lora": {"rank": 2}}
    config = pretrained.write_config(tmp_path, model, preference=True)
    assert_one_order(launched(2, with_peft_on_gpus, config, tmp_path, [("run", SHARDED, GPU, *SHORT, ROUNDS)]), [(0, 1)])


def script_with_only_nccl(config, settings):
    with gpus_with_nccl() as gpu:
        dist.init_process_group("nccl")
        run = Run.from_config(config, [f"run.directory={config.parent / 'run'}", *settings])
        model, optimizer = run.prepare(Blocks())
        while not run.should_stop:
            loss = model(torch.randn(2, 5).to(run.device)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            run.record(loss)
        with run.evaluating() as module:
            run.mean(module(torch.ones(2, 5, device=run.device)).mean())
        run.finish()
    return gpu.messages


def test_a_scripts_group_with_only_nccl_gets_no_tensor_from_a_cpu(launched, tmp_path):
    config = tmp_path / "script.yaml"
    config.write_text("{training: {steps: 5}, checkpoint: {every: 3}, recording: {report: false}}")
    settings = (SHARDED, GPU, *swap_to("cosmos", rank=2), ROUNDS)
    assert_one_order(launched(2, script_with_only_nccl, config, settings), [(0, 1)])


def careless():
    with gpus_with_nccl() as gpu:
        dist.init_process_group("nccl")
        with pytest.raises(RuntimeError, match="device type cpu"):
            dist.all_reduce(torch.ones(3))
        sender = Thread(target=dist.all_reduce, args=(torch.ones(3, device="cuda"),), name="other")
        sender.start()
        sender.join()
    return [(each.operation, each.tensors, each.thread) for each in gpu.messages]


def test_the_fake_notices_other_threads_and_tensors_from_a_cpu(launched):
    assert launched(1, careless) == [[("allreduce_", ("torch.float32 3",), "other")]]


def whole_models_on_gpus(config, folder, runs):
    with gpus_with_nccl() as gpu, ddp_on_fake_gpus():
        succeed([in_turn(config, folder, runs, (2, 2))])
    return gpu.messages


@pytest.mark.parametrize("strategy", ["co2, keeps_progress: true, fits_link: false, period: 2", "gossip, period: 2"])
def test_the_rounds_of_hosts_with_whole_models_take_nccl_only_inside_and_in_the_loops_order(launched, tmp_path, strategy):
    config = write_config(tmp_path)
    settings = (*SHORT, "model.layers=1", "training.precision=fp32", f"strategy={{name: {strategy}}}")
    runs = [("gpus", GPU, *settings, each) for each in ("training.stop_after=3", "training.resume=auto")]
    messages = launched(4, whole_models_on_gpus, config, tmp_path, runs)
    for host in ((0, 1), (2, 3)):
        first, second = ([each for each in messages[rank] if each.ranks == host] for rank in host)
        assert first == second
        assert "_allgather_base_" in {each.operation for each in first}
    assert {each.thread for own in messages for each in own} == {"MainThread"}
    assert not [each for own in messages for each in own if each.ranks in ((0, 2), (1, 3))]
    succeed(launched(4, in_turn, config, tmp_path, [("cpus", *settings)], (2, 2)))
    assert records(tmp_path / "gpus", "validation_loss") == pytest.approx(records(tmp_path / "cpus", "validation_loss"), rel=1e-2)
