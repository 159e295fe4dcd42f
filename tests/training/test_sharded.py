"""Under training.sharding=fsdp, several processes train as one worker with the whole model does."""

import json
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

from disttrain.config import ConfigError, load_config
from disttrain.routes.fsdp2 import building
from disttrain.strategies.auto.strategy import Auto
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.training.checkpoint import store
from disttrain.training.worker.session import Session
from tests.sockets import bytes_sent
from tests.swaps import swap_to
from tests.training.host_runs import SHARDED, config as config, distance, in_turn, records, succeed
from tests.training.small_run import PREFERENCE

ROUNDS = ("strategy={name: thin_link, period: 4, fragments: 2, reducer: gather}",)
PLAIN_ROUNDS = ("strategy={name: diloco, period: 3}",)
OTHER_ROUNDS = (
    "auto, link: 1mbit, step_time: 1s, compresses_gradients: false",
    "overlap_local_sgd, period: 4",
    "co2, period: 2, warmup_rounds: 1",
    "compressed, feedback: {name: econtrol}, reducer: gather",
    "choco, period: 2",
    "dpsgd, communication: {name: triggered, threshold: 0.02}",
    "gossip, period: 2",
    "gradient_tracking",
    "noloco, period: 3",
    "dpsgd, period: 2, delay: 1, mixing_rate: 0.5",
    "local_sgd, period: 2, compressor: {name: int8}, feedback: {name: ef21}, reducer: gather",
    "streaming_diloco, period: 4, fragments: 2, delay: 1, reducer: gather",
)
ONE_BYTE = (
    "strategy={name: one_byte}",
    "optimizer={name: sgd, lr: 1e-4, momentum: 0, weight_decay: 0}",
    "training.clip_norm=null",
    "training.gradient_accumulation=1",
)
slow = pytest.mark.slow


@pytest.mark.parametrize(
    ("processes", "settings"),
    [
        # A pass has fewer samples than there are processes.
        (3, (*swap_to("cosmos", rank=4, ns_dtype="float32"), "training.gradient_accumulation=4")),
        pytest.param(2, (*swap_to("adamw", eps=1e-4), "checkpoint.best=validation_loss", *PLAIN_ROUNDS), marks=slow),
        pytest.param(2, ("strategy.name=auto", 'training.trainable=["*norm*"]'), marks=slow),
        pytest.param(2, PREFERENCE, marks=slow),
        pytest.param(1, swap_to("muon", ns_dtype="float32"), marks=slow),
    ],
)
def test_it_learns_what_one_process_does_and_resumes_bitwise(launched, config, tmp_path, processes, settings):
    halves = ("halves", SHARDED, *settings)
    runs = [("straight", SHARDED, *settings), (*halves, "training.stop_after=5"), (*halves, "training.resume=auto")]
    succeed(launched(processes, in_turn, config, tmp_path, runs))
    succeed(launched(1, in_turn, config, tmp_path, [("whole", *settings)]))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert distance(tmp_path / "straight", tmp_path / "whole") < 1e-3
    for key in ("loss", "validation_loss", "gradient_norm", "tokens"):
        assert records(tmp_path / "straight", key) == pytest.approx(records(tmp_path / "whole", key), rel=1e-3)
    if "checkpoint.best=validation_loss" in settings:
        best, whole = (load_file(tmp_path / name / "best.safetensors") for name in ("straight", "whole"))
        torch.testing.assert_close(best, whole, atol=1e-3, rtol=0)


@slow
@pytest.mark.parametrize("optimizer", ["adamw", "cosmos", "soap", "muon"])
def test_a_checkpoint_goes_through_another_number_of_processes_unchanged(launched, config, tmp_path, optimizer):
    """The second run loads step 5 and saves it again, with an exchange pending. So the third can be compared bitwise."""
    settings = (SHARDED, *swap_to(optimizer, **{"rank": 4} if optimizer == "cosmos" else {}), *ROUNDS)
    succeed(launched(2, in_turn, config, tmp_path, [("straight", *settings), ("parts", *settings, "training.stop_after=5")]))
    for processes in (3, 1):
        succeed(launched(processes, saved_again, config, tmp_path, settings))
        assert len(list((tmp_path / "parts" / "checkpoints").glob("*5/part*.pt"))) == processes
    succeed(launched(2, in_turn, config, tmp_path, [("parts", *settings, "training.resume=auto")]))
    assert distance(tmp_path / "straight", tmp_path / "parts") == 0


def saved_again(config, folder, settings):
    begin = Session.begin

    def begin_and_save(session):
        begin(session)
        session._checkpoints.saving.save(session.step)

    with patch.object(Session, "begin", begin_and_save):
        return in_turn(config, folder, [("parts", *settings, "training.resume=auto", "training.stop_after=5")])


def as_under_version_10(*arguments):
    """Then, ``auto`` did not refine steps, and its state did not say so."""
    shared = ThinLink.shared.fget
    without = property(lambda strategy: {name: each for name, each in shared(strategy).items() if name != "refines"})
    with (
        patch.object(Auto, "fewest_steps_to_refine", float("inf")),
        patch.object(ThinLink, "shared", without),
        patch.object(store, "CHECKPOINT", replace(store.CHECKPOINT, version=10)),
    ):
        return in_turn(*arguments)


def as_in_long_runs(*arguments):
    with patch.object(Auto, "fewest_steps_to_refine", 0):
        return in_turn(*arguments)


@slow
def test_a_checkpoint_of_version_10_goes_on_without_refined_steps_as_a_short_run_does(launched, config, tmp_path):
    auto = "strategy={name: auto, link: 1mbit, step_time: 1s}"
    settings = (SHARDED, auto, *swap_to("adamw"), "training.steps=24", "training.shares=equal", "training.pace=equal")
    old = [("old", *settings), ("halves", *settings, "training.stop_after=14")]
    new = [("new", *settings), ("halves", *settings, "training.resume=auto")]
    succeed(launched(3, as_under_version_10, config, tmp_path, old, (1, 2)))
    succeed(launched(3, as_in_long_runs, config, tmp_path, new, (1, 2)))
    succeed(launched(3, in_turn, config, tmp_path, [("short", *settings)], (1, 2)))
    assert distance(tmp_path / "old", tmp_path / "halves") == distance(tmp_path / "old", tmp_path / "short") == 0
    assert distance(tmp_path / "old", tmp_path / "new") > 1e-4


@slow
@pytest.mark.parametrize(
    "strategy", [ROUNDS, PLAIN_ROUNDS, ONE_BYTE, *((f"strategy={{name: {each}}}",) for each in OTHER_ROUNDS)]
)
def test_hosts_of_a_fixed_run_train_and_send_as_single_workers_do(launched, config, tmp_path, strategy):
    settings = (*strategy, "training.shares=equal", "training.pace=equal")
    halves = ("halves", SHARDED, *settings)
    runs = [("sharded", SHARDED, *settings), (*halves, "training.stop_after=9"), (*halves, "training.resume=auto")]
    succeed(launched(3, in_turn, config, tmp_path, runs, (1, 2)))
    succeed(launched(2, in_turn, config, tmp_path, [("whole", *settings)]))
    sharded, whole = (json.loads((tmp_path / name / "summary.json").read_text()) for name in ("sharded", "whole"))
    assert sharded["workers"] == 2
    assert sharded["wire_bytes"] == pytest.approx(whole["wire_bytes"], rel=0.03)
    assert distance(tmp_path / "sharded", tmp_path / "halves") == 0
    losses = [records(tmp_path / name, "validation_loss") for name in ("sharded", "whole")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)


def with_the_kernels_bytes(*arguments):
    """Reads the count before the run closes its connections."""
    end, sent = Session.merge, []

    def count_and_end(session, *more, **options):
        sent.append((session.world.traffic.wire_bytes, bytes_sent()))
        return end(session, *more, **options)

    with patch.object(Session, "merge", count_and_end):
        return in_turn(*arguments), sent


@slow
def test_plain_fsdp_over_two_hosts_counts_its_bytes(launched, config, tmp_path):
    runs = [("run", SHARDED, *swap_to("muon"), "model.width=256", "training.steps=30", "checkpoint.every=0")]
    (outcomes, [(counted, sent)]), _ = launched(2, with_the_kernels_bytes, config, tmp_path, runs, (1, 1))
    succeed([outcomes])
    assert counted == pytest.approx(sent, rel=0.03)


def with_a_mesh_that_sends_nothing_from_cpus(*arguments):
    """Fails if paging takes the mesh's group, which may be nccl's."""
    shard, broadcast, groups = building.shard, dist.broadcast, []

    def note(tensor, *more, group=None, **options):
        groups.append(group)
        return broadcast(tensor, *more, group=group, **options)

    def shard_and_look(module, mesh, *more):
        shard(module, mesh, *more)
        assert groups
        assert mesh.get_group() not in groups

    with patch.object(dist, "broadcast", note), patch.object(building, "shard", shard_and_look):
        return in_turn(*arguments)


@slow
def test_a_model_is_built_without_the_meshs_group(launched, config, tmp_path):
    runs = [("run", SHARDED, "model.width=128", "training.steps=1")]
    succeed(launched(2, with_a_mesh_that_sends_nothing_from_cpus, config, tmp_path, runs))


@slow
def test_preferences_are_learned_in_sharded_groups_too(launched, config, tmp_path):
    runs = [
        (inner, *PREFERENCE, f"strategy={{name: diloco, period: 3, group_size: 2, inner: {inner}}}") for inner in ("ddp", "fsdp")
    ]
    succeed(launched(2, in_turn, config, tmp_path, runs))
    assert distance(tmp_path / "ddp", tmp_path / "fsdp") < 1e-4


@slow
def test_a_mistake_is_named_by_all_processes(launched, config, tmp_path):
    succeed(launched(2, in_turn, config, tmp_path, [("run", SHARDED, "training.stop_after=4")]))
    for [outcome] in launched(2, in_turn, config, tmp_path, [("run", SHARDED, "training.resume=auto", "model.width=64")]):
        assert outcome.code == 2
        assert "model.width: 32 there, 64 here" in outcome.reason


@pytest.mark.parametrize(
    ("setting", "fix"),
    [
        ("strategy={name: compressed, compressor: {name: power_sgd}}", "use another"),
        ("strategy={name: diloco, group_size: 2}", "remove strategy.group_size"),
        ("strategy={name: diloco, warmup_steps: 2, period: 3}", "set warmup_steps=0"),
        ("strategy.buffers=recalibrate", "strategy.buffers=average"),
        ("training.precision=fp16", "precision=fp16"),
        ("training.compile=true", "compile=true"),
        ("launch.emulated_step_time=1s", "remove one of them"),
    ],
)
def test_what_needs_a_whole_model_is_refused_with_the_config(config, setting, fix):
    with pytest.raises(ConfigError, match=fix):
        load_config(config, [SHARDED, setting])
