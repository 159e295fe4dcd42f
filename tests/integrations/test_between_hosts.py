"""Several hosts of several workers: a host sends once, by config, on a hybrid mesh and under a Trainer, and counts that right."""

import json
import os
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import disttrain
from disttrain.core.dtensors import is_sharded
from disttrain.core.errors import UserError
from disttrain.core.versions import Format
from disttrain.optim import AdamWConfig, COSMOSConfig, MuonConfig, SOAPConfig
from disttrain.training.checkpoint.state import TrainingState
from tests.hosts import PORT, internet as internet
from tests.integrations.fixed_sites import sharded, weights_of
from tests.integrations.hosts import TEXT, llama, quiet, rank, said, tokenizer
from tests.integrations.sharded_trainers import digest, let_accelerate_shard_on_cpus, needs_a_trainer_with_fsdp2, on_hosts_of
from tests.integrations.sites import loss_of, network
from tests.integrations.trainers import trainer
from tests.optim.sharded_modules import mesh_of
from tests.simulation.commands import simulate
from tests.swaps import swap_to
from tests.training.host_runs import (
    EQUAL,
    RESUME,
    SHARDED,
    STOP,
    config as config,
    console,
    distance,
    in_turn,
    records,
    succeed,
    summary,
)

slow = pytest.mark.slow


def simulated(config, folder, workers, *settings):
    assert not simulate(config, folder, "--workers", str(workers), "--gradients", "loop", *settings)


# --- by config -------------------------------------------------------------------------------------------------------------


def test_hosts_send_once_without_a_setting_equal_their_simulation_and_resume_bitwise(launched, config, tmp_path):
    late = ("strategy.name=econtrol", "strategy.delay=1", "strategy.delay_after=2", *swap_to("adamw"), *EQUAL)
    runs = [("straight", *late), ("halves", *late, STOP), ("halves", *late, RESUME), ("apart", *late, "strategy.group_size=1")]
    succeed(launched(4, in_turn, config, tmp_path, runs, (2, 2)))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    once, apart = summary(tmp_path / "straight"), summary(tmp_path / "apart")
    assert once["host_bytes"] < once["ddp_wire_bytes"] / 12
    assert once["host_bytes"] < apart["host_bytes"] / 1.5
    assert summary(tmp_path / "halves")["host_bytes"] == pytest.approx(once["host_bytes"], rel=0.1)
    assert "inside each host of 2 workers" in console(tmp_path / "straight")
    assert "between hosts " in console(tmp_path / "straight")
    simulated(config, tmp_path / "rows", 4, *late, "strategy.group_size=2")
    assert distance(tmp_path / "straight", tmp_path / "rows") == 0


@pytest.mark.parametrize("strategy", ["co2, fits_link: false", pytest.param("gossip, period: 2", marks=slow)])
def test_hosts_are_the_peers_of_rounds_without_a_setting(launched, config, tmp_path, strategy):
    own = (f"strategy={{name: {strategy}}}", *swap_to("adamw"), *EQUAL)
    runs = [("straight", *own), ("halves", *own, STOP), ("halves", *own, RESUME)]
    succeed(launched(4, in_turn, config, tmp_path, runs, (2, 2)))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert "gradients inside groups of 2 in every step" in console(tmp_path / "straight")
    simulated(config, tmp_path / "rows", 4, f"strategy={{name: {strategy}, group_size: 2}}", *own[1:])
    assert distance(tmp_path / "straight", tmp_path / "rows") == 0


@slow
@pytest.mark.parametrize("strategy", ["co2, fits_link: false", "gossip, period: 2"])
def test_rounds_that_began_on_one_machine_go_on_without_groups(launched, config, tmp_path, strategy):
    own = (f"strategy={{name: {strategy}}}", *EQUAL)
    succeed(launched(4, in_turn, config, tmp_path, [("straight", *own), ("halves", *own, STOP)], (4,)))
    succeed(launched(4, in_turn, config, tmp_path, [("halves", *own, RESUME)], (2, 2)))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert "strategy.group_size stays 1" in console(tmp_path / "halves")


def as_an_earlier_release(*arguments):
    """It had no groups, relayed no parts, and saved no arrangement."""
    from disttrain.compression.means.compressed_mean import CompressedMean
    from disttrain.strategies.compressed import Compressed
    from disttrain.training.checkpoint import store
    from disttrain.worlds.hosts import Hosts

    store.CHECKPOINT = Format("checkpoint", 12)
    begin = CompressedMean.begin
    Hosts.group_size = Hosts.group_size_in_any_order = 1
    Compressed.arrangement = {}
    CompressedMean.begin = lambda self, *given, **named: begin(self, *given, **named | {"relays_parts": False})
    return in_turn(*arguments)


@slow
def test_a_run_that_began_without_groups_keeps_that(launched, config, tmp_path):
    hosts, settings = (2, 2), ("strategy={name: compressed}", *EQUAL)
    runs = [("straight", *settings), ("halves", *settings, STOP)]
    succeed(launched(sum(hosts), as_an_earlier_release, config, tmp_path, runs, hosts))
    succeed(launched(sum(hosts), in_turn, config, tmp_path, [("halves", *settings, RESUME), ("new", *settings)], hosts))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert distance(tmp_path / "straight", tmp_path / "new") > 0


@slow
def test_a_sharded_run_that_began_in_one_phase_goes_on_in_two(launched, config, tmp_path):
    hosts, settings = (2, 1, 1), ("strategy={name: compressed}", *EQUAL, SHARDED)
    runs = [("straight", *settings), ("halves", *settings, STOP), ("stopped", *settings, STOP)]
    succeed(launched(sum(hosts), as_an_earlier_release, config, tmp_path, runs, hosts))
    succeed(launched(sum(hosts), in_turn, config, tmp_path, [("halves", *settings, RESUME)], hosts))
    way = distance(tmp_path / "straight", tmp_path / "stopped")
    assert 0 < distance(tmp_path / "straight", tmp_path / "halves") < 0.05 * way


def with_restored_norms(*arguments):
    """Returns the norm of each of the strategy's states after the restore."""
    norms, restore = {}, TrainingState.restore

    def restore_and_look(self, *given):
        reset = restore(self, *given)
        states = self._strategy.local | self._strategy.shared
        norms.update({name.partition(".")[0]: float(each.double().norm()) for name, each in states.items()})
        return reset

    TrainingState.restore = restore_and_look
    succeed([in_turn(*arguments)])
    return norms


@slow
@pytest.mark.parametrize("hosts", [(2, 2, 2), (3,)], ids=["more hosts", "one host"])
def test_other_hosts_adopt_the_feedback_of_groups(launched, config, tmp_path, hosts):
    settings = ("strategy={name: econtrol, delay: 1, delay_after: 2}", *EQUAL)
    succeed(launched(4, in_turn, config, tmp_path, [("straight", *settings), ("halves", *settings, STOP)], (2, 2)))
    norms = launched(sum(hosts), with_restored_norms, config, tmp_path, [("halves", *settings, RESUME)], hosts)
    assert all(own["error"] > 0 and own["estimate"] == own["mean_estimate"] > 0 for own in norms)
    expected = pytest.approx(records(tmp_path / "straight", "loss"), rel=0.03)  # straight runs on other hosts differ by more
    assert records(tmp_path / "halves", "loss") == expected


@slow
@pytest.mark.parametrize("more", [(), (SHARDED,)], ids=["whole", "sharded"])
def test_four_bits_resume_with_any_hosts(launched, config, tmp_path, more):
    settings = ("strategy={name: quantized}", *EQUAL, *more)
    succeed(launched(4, in_turn, config, tmp_path, [("straight", *settings), ("halves", *settings, STOP)], (2, 2)))
    succeed(launched(3, in_turn, config, tmp_path, [("halves", *settings, RESUME)], (1, 1, 1)))
    assert records(tmp_path / "halves", "loss") == pytest.approx(records(tmp_path / "straight", "loss"), rel=0.01)
    assert "begins anew" not in console(tmp_path / "halves")


@pytest.mark.parametrize(
    ("hosts", "strategy", "optimizer"),
    [
        ((2, 1, 1), "econtrol, delay: 1, delay_after: 2", swap_to("cosmos", rank=4)),
        pytest.param((2, 2), "econtrol", swap_to("cosmos", rank=4), marks=slow),
        pytest.param((2, 2, 2), "compressed, compressor: {name: row_column}", swap_to("soap"), marks=slow),
        pytest.param((2, 2), "ddp_cast, delay: 1, delay_after: 2", swap_to("adamw"), marks=slow),
    ],
    ids=lambda each: each[0].removeprefix("optimizer.name=") if isinstance(each, tuple) and isinstance(each[0], str) else None,
)
def test_sharded_hosts_learn_and_send_what_whole_ones_do_and_resume_bitwise(
    launched, config, tmp_path, hosts, strategy, optimizer
):
    whole = (f"strategy={{name: {strategy}}}", *optimizer, *EQUAL)
    runs = [("straight", SHARDED, *whole), ("halves", SHARDED, *whole, STOP), ("halves", SHARDED, *whole, RESUME)]
    succeed(launched(sum(hosts), in_turn, config, tmp_path, runs, hosts))
    simulated(config, tmp_path / "rows", len(hosts), *whole)
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert records(tmp_path / "straight", "loss") == pytest.approx(records(tmp_path / "rows", "loss"), rel=3e-3)
    assert summary(tmp_path / "straight")["host_bytes"] == pytest.approx(summary(tmp_path / "rows")["wire_bytes"], rel=0.1)


@slow
def test_sharded_hosts_resume_with_another_number_of_hosts(launched, config, tmp_path):
    settings = (SHARDED, "strategy={name: compressed, compressor: {name: row_column}}", *EQUAL)
    succeed(launched(3, in_turn, config, tmp_path, [("straight", *settings), ("halves", *settings, STOP)], (1, 1, 1)))
    succeed(launched(4, in_turn, config, tmp_path, [("halves", *settings, RESUME)], (1, 1, 1, 1)))
    assert records(tmp_path / "halves", "loss") == pytest.approx(records(tmp_path / "straight", "loss"), rel=0.01)


@slow
@pytest.mark.parametrize("hosts", [(1, 1, 1), (2, 1, 1)], ids=["other shards", "unequal hosts"])
def test_sharded_hosts_resume_with_other_processes_and_lose_no_servers_error(launched, config, tmp_path, hosts):
    settings = (SHARDED, "strategy={name: econtrol, reducer: two_phase}", *EQUAL)
    succeed(launched(6, in_turn, config, tmp_path, [("straight", *settings), ("halves", *settings, STOP)], (2, 2, 2)))
    succeed(launched(sum(hosts), in_turn, config, tmp_path, [("halves", *settings, RESUME, "training.stop_after=8")], hosts))
    succeed(launched(6, in_turn, config, tmp_path, [("halves", *settings, RESUME)], (2, 2, 2)))
    assert records(tmp_path / "halves", "loss") == pytest.approx(records(tmp_path / "straight", "loss"), rel=0.01)
    last = max((tmp_path / "halves" / "checkpoints").glob("step_*"))
    parts = [torch.load(file, weights_only=True)["strategy"] for file in sorted(last.glob("part*.pt"))]
    assert len(parts) == 6
    for name in (name.removeprefix("estimate") for name in parts[0] if name.startswith("estimate")):
        for peers in (parts[::2], parts[1::2]):
            expected = sum(each[f"estimate{name}"] / 3 - each[f"server_error_spread{name}"] for each in peers)
            torch.testing.assert_close(peers[0][f"mean_estimate{name}"], expected, rtol=0, atol=1e-6)


# --- hybrid meshes ---------------------------------------------------------------------------------------------------------


def on_a_hybrid_mesh(world, optimizer, settings):
    """The weights on a hybrid mesh, on a mesh for each host, and after one more step of torch's own hybrid sharding."""
    results = []
    for mesh in (mesh_of(2, 2), mesh_of(2, 2)["b"]):
        model = sharded(network(), mesh)
        built = optimizer.build(model)
        exchange = disttrain.attach(model, built, pace="equal", steps=6, **settings)
        torch.manual_seed(world.rank)
        for _ in range(6):
            loss_of(model, torch.randn(8, 16)).backward()
            built.step()
            built.zero_grad()
        results.append(weights_of(exchange.finish()))
        if mesh.ndim == 2:
            loss_of(model, torch.randn(8, 16)).backward()
            afterwards = model[0].weight.grad.full_tensor()
    return *results, afterwards


@pytest.mark.parametrize(
    ("optimizer", "settings"),
    [
        (COSMOSConfig(rank=1), {"strategy": "econtrol"}),
        pytest.param(MuonConfig(), {"strategy": "ef21", "delay": 1, "delay_after": 2}, marks=slow),
        pytest.param(SOAPConfig(), {"strategy": "ddp"}, marks=slow),
        pytest.param(AdamWConfig(), {"strategy": "thin_link", "period": 3}, marks=slow),
    ],
)
def test_each_replica_of_a_hybrid_mesh_is_a_worker_until_the_end(workers, optimizer, settings):
    found = workers(4, on_a_hybrid_mesh, optimizer, settings)
    assert not torch.equal(found[0][0], weights_of(network()))
    for hybrid, apart, afterwards in found:
        assert torch.equal(hybrid, found[0][0])
        assert torch.equal(hybrid, apart)
        assert torch.equal(afterwards, found[0][2]), "FSDP averages between the replicas again"


# --- Trainers --------------------------------------------------------------------------------------------------------------


def trainers_in_turn(folder, shards, optimizer, settings):
    on_hosts_of(2)
    words, digests = said(), []
    for checkpoint in (None, str(folder / "checkpoint-5")):
        each = trainer(folder, fsdp=shards, max_grad_norm=0.25, eval_strategy="steps", eval_steps=4)
        exchange = disttrain.attach(each, optimizer, **{"strategy": "econtrol"} | settings)
        each.train(resume_from_checkpoint=checkpoint)
        assert is_sharded(each.model.lm_head.weight) == shards
        digests.append(digest(each.model))
    logs = [entry for entry in each.state.log_history if "grad_norm" in entry]
    return digests, [(entry["loss"], entry["grad_norm"]) for entry in logs], exchange.attached.clip_norm, words()


@pytest.mark.new_processes
@pytest.mark.parametrize(
    ("optimizer", "settings"),
    [
        (None, {}),
        pytest.param(COSMOSConfig(rank=4), {}, marks=slow),
        pytest.param(None, {"strategy": "quantized", "bits": 2}, marks=slow),
    ],
    ids=["adamw", "cosmos", "quantized"],
)
@needs_a_trainer_with_fsdp2
def test_under_a_delay_a_trainer_shards_inside_hosts_clips_the_mean_and_resumes_bitwise(launched, tmp_path, optimizer, settings):
    found = launched(4, trainers_in_turn, tmp_path, True, optimizer, settings | {"delay": 1, "delay_after": 2})
    assert len({each for digests, *_ in found for each in digests}) == 1
    assert found[0][2] == 0.25
    assert "sharded over 2 processes inside a host" in found[0][3]


@slow
def test_a_trainer_logs_the_same_with_ddp_and_with_sharding(launched, tmp_path):
    settings = {"strategy": "quantized"}
    whole, shards = (launched(4, trainers_in_turn, tmp_path / str(each), each, None, settings)[0] for each in (False, True))
    assert whole[0][0] == whole[0][1]
    assert "inside each host of 2 workers" in whole[3]
    torch.testing.assert_close(shards[1], whole[1], rtol=0.05, atol=0)


def on_one_host(folder):
    on_hosts_of(2)
    with pytest.raises(UserError, match=r"under co2 each host has its own: use quantized"):
        disttrain.attach(trainer(folder, fsdp=True), strategy="co2")
    disttrain.attach(each := trainer(folder, fsdp=True), strategy="econtrol", delay=1)
    with pytest.raises(UserError, match="econtrol with delay=1 needs a model on each host: start it on several hosts"):
        each.train()


@slow
def test_a_sharded_trainer_refuses_rounds_and_a_delay_on_a_single_host(launched, tmp_path):
    launched(2, on_one_host, tmp_path)


def with_lightning(folder, shards, checkpoint):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def configure_model(self):
            if shards and not is_sharded(self.net[0].weight):
                sharded(self.net, mesh_of(2, 2))

        def training_step(self, *_):  # a resumed Lightning would not go on with the same batches
            return loss_of(self.net, torch.randn(8, 16, generator=torch.Generator().manual_seed(4 * self.global_step + rank())))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "use_distributed_sampler": False}
    options |= {"strategy": ModelParallelStrategy(4, 1) if shards else "ddp", "devices": 2, "num_nodes": 2}
    each = lightning.Trainer(
        accelerator="cpu", max_steps=8, callbacks=[ModelCheckpoint(folder, "{step}", save_top_k=-1)], **options
    )
    exchange, model = disttrain.attach(each, strategy="econtrol", delay=1, delay_after=2), Model()
    each.fit(model, DataLoader(range(4)), ckpt_path=checkpoint)
    assert exchange.traffic.host_bytes > 0 or (shards and rank() % 2), "the first process of a sharded worker sends"
    return digest(model.net)


def lightning_in_turn(folder, shards):
    quiet()
    os.environ |= {"LOCAL_RANK": str(rank() % 2), "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": str(rank() // 2)}
    return {with_lightning(folder, shards, checkpoint) for checkpoint in (None, folder / "step=4.ckpt")}


@slow
@pytest.mark.parametrize("shards", [False, True], ids=["ddp", "hybrid"])
def test_lightning_on_two_hosts_ends_with_one_model_and_resumes_bitwise(launched, tmp_path, shards):
    (result,) = set.union(*launched(4, lightning_in_turn, tmp_path, shards))
    assert result != digest(network())


# --- the kernel's count ------------------------------------------------------------------------------------------------------


def left_this_host():
    line = next(line for line in Path("/proc/self/net/dev").read_text().splitlines() if "eth0" in line)
    return int(line.partition(":")[2].split()[8])


def on_two_hosts(internet, size, program, hosts=None):
    """Returns what the first worker of each host has written to result.json."""
    hosts = hosts or (internet.host("a", "198.18.1.2"), internet.host("b", "198.18.2.2"))
    shared = {"WORLD_SIZE": 2 * size, "LOCAL_WORLD_SIZE": size, "MASTER_ADDR": hosts[0].address, "MASTER_PORT": PORT}
    places = ({"RANK": number, "LOCAL_RANK": number % size, "GLOO_SOCKET_IFNAME": "eth0"} | shared for number in range(2 * size))
    started = [hosts[each["RANK"] // size].start(program, **{k: str(v) for k, v in each.items()}) for each in places]
    for each in started:
        _, errors = each.communicate(240)
        assert each.returncode == 0, errors
    return [json.loads((host.folder / "result.json").read_text()) for host in hosts]


def write_result(**result):
    if os.environ["LOCAL_RANK"] == "0":
        Path("result.json").write_text(json.dumps(result))


def with_trl():
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    from tests.integrations.hosts import callback

    quiet()
    let_accelerate_shard_on_cpus()
    common = {"use_cpu": True, "bf16": False, "report_to": [], "per_device_train_batch_size": 1, "save_strategy": "no"}
    arguments = SFTConfig("output", max_steps=10, fsdp=True, gradient_accumulation_steps=2, **common)
    each, counts = SFTTrainer(llama(width=512), arguments, None, Dataset.from_dict({"text": TEXT}), None, tokenizer()), []
    exchange = disttrain.attach(each, strategy="econtrol")
    each.add_callback(callback(on_step_begin=lambda *_: counts.append((left_this_host(), exchange.traffic.host_bytes))))
    each.train()
    assert is_sharded(each.model.lm_head.weight)
    parameters = sum(parameter.numel() for parameter in each.model.parameters())
    kernel, ours = (8 * (last - first) / 8 / parameters for first, last in zip(counts[1], counts[9], strict=True))
    each.save_model("result")
    write_result(digest=digest(each.model), kernel=kernel, ours=ours)


@slow
def test_a_sharded_trl_trainer_on_two_hosts_ends_with_one_model_and_the_kernel_agrees_with_our_count(internet):
    first, second = on_two_hosts(internet, 2, with_trl)
    assert first["digest"] == second["digest"]
    for host in (first, second):
        assert 6 < host["ours"] < 10  # half of two bits, and of the change of weights in float32
        assert host["kernel"] == pytest.approx(host["ours"], rel=0.05)  # it also counts headers, and the Trainer's collectives
    saved = load_file(internet.folder / "a" / "result" / "model.safetensors")
    assert not torch.equal(saved["model.norm.weight"], llama(width=512).model.norm.weight)


def with_every(strategies):
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

    dist.init_process_group("gloo")
    bits = {}
    for name, settings in strategies.items():
        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Linear(1024, 3072, bias=False))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        exchange = disttrain.attach(model, optimizer, pace="equal", **settings)
        dist.barrier()
        before = left_this_host(), exchange.traffic.host_bytes
        for _ in range(4):
            model(torch.randn(2, 1024)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        exchange.attached.strategy.settle()
        dist.barrier()
        after = left_this_host(), exchange.traffic.host_bytes
        bits[name] = [8 * (last - first) / 4 / model.module.weight.numel() for first, last in zip(before, after, strict=True)]
        exchange.finish()
    write_result(**bits)


OVERHEAD_BITS = 0.1
"""What the kernel may count beside our messages, however short these are, for each parameter and step."""


@slow
def test_a_host_of_three_sends_one_code_and_the_kernel_agrees_under_any_strategy(internet):
    once = {"ddp_cast": 16, "compressed": 8.125, "econtrol": 2.17}
    strategies = {name: {"strategy": name} for name in (*once, "ddp", "dpsgd")}
    strategies["apart"] = {"strategy": "compressed", "group_size": 1}
    strategies["rounds"] = {"strategy": "local_sgd", "period": 2, "compressor": {"name": "int8"}}
    for host in on_two_hosts(internet, 3, partial(with_every, strategies)):
        for name, (kernel, ours) in host.items():
            assert kernel == pytest.approx(ours, rel=0.03, abs=OVERHEAD_BITS), name
        assert {name: host[name][1] for name in once} == pytest.approx(once, rel=0.01)


@slow
def test_two_hosts_of_three_send_what_two_workers_do_under_co2_and_gossip(internet):
    strategies = {"co2": {"strategy": "co2", "fits_link": False}, "gossip": {"strategy": "gossip", "period": 2}}
    hosts = internet.host("a", "198.18.1.2"), internet.host("b", "198.18.2.2")
    single, of_three = (on_two_hosts(internet, size, partial(with_every, strategies), hosts) for size in (1, 3))
    for one, three in zip(single, of_three, strict=True):
        for name, (kernel, ours) in three.items():
            assert kernel == pytest.approx(one[name][0], rel=0.05), name
            assert kernel == pytest.approx(ours, rel=0.03, abs=OVERHEAD_BITS), name
