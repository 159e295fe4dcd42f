"""A run that was interrupted and went on is the run that was not, bit by bit."""

import json
import shutil
import time
from functools import partial

import pytest
import torch

from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import read_metrics
from disttrain.training.checkpoint.resume import refuse_other_run
from tests.swaps import swap_to
from tests.training.small_run import NORMED, PREFERENCE, interrupted, norm_statistics, train, write_config

OPTIMIZERS = {
    "sgd": ("optimizer.name=sgd", "optimizer.lr=0.1", "optimizer.momentum=0.9"),
    "adamw": swap_to("adamw", lr=3e-3),
    "muon": swap_to("muon", lr=8e-3),
    "soap": swap_to("soap"),
    "cosmos": swap_to("cosmos", lr=2e-2, rank=8),
    "cosmos, dealt out": swap_to("cosmos", lr=2e-2, rank=8, sharding="bfloat16"),
    "torchs_muon": ("optimizer.name=import", "optimizer.target=torch.optim:Muon", "optimizer.lr=1e-2"),
    "adagrad": ("optimizer.name=import", "optimizer.target=torch.optim:Adagrad", "optimizer.lr=1e-2"),
}
QUICK = [("adamw", "bf16"), ("cosmos, dealt out", "fp32")]
"""Pairs that cover the others: state of a single tensor, of matrices, and of what other workers keep."""


@pytest.mark.parametrize(
    ("optimizer", "precision"),
    [
        pytest.param(optimizer, precision, marks=[] if (optimizer, precision) in QUICK else [pytest.mark.slow])
        for optimizer in OPTIMIZERS
        for precision in ("fp32", "bf16")
    ],
)
def test_ten_and_ten_steps_are_twenty(launched, tmp_path, optimizer, precision):
    config = write_config(tmp_path)
    options = (*OPTIMIZERS[optimizer], f"training.precision={precision}")
    straight, halves = interrupted(launched, 2, config, tmp_path, *options)
    assert [own for own, _ in halves] == [own for own, _ in straight]
    assert halves[0][1]["weights_sha256"] == straight[0][1]["weights_sha256"] == straight[0][0]
    losses = [[record["loss"] for record in read_metrics(tmp_path / run / "metrics.jsonl")] for run in ("straight", "halves")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-12)


def test_workers_that_never_talk_resume_each_their_own(launched, tmp_path):
    config, options = write_config(tmp_path), ("strategy.name=local", *OPTIMIZERS["adamw"])
    straight, halves = interrupted(launched, 2, config, tmp_path, *options)
    assert [own for own, _ in halves] == [own for own, _ in straight]
    assert straight[0][0] != straight[1][0]


ROUNDS = {
    "co2": ("strategy.name=co2", "strategy.period=4", "strategy.compressor.name=int8", *OPTIMIZERS["muon"]),
    "streaming": (
        *("strategy.name=streaming_diloco", "strategy.period=4", "strategy.fragments=2", "strategy.delay=3"),
        *(*OPTIMIZERS["cosmos"], "training.precision=bf16", "training.gradient_accumulation=2"),
    ),
    "gossip": ("strategy.name=dpsgd", "strategy.period=5", *OPTIMIZERS["adamw"]),  # with an exchange under way
}


@pytest.mark.parametrize("method", [pytest.param(m, marks=[pytest.mark.slow] * (m == "streaming")) for m in ROUNDS])
def test_a_round_that_is_broken_off_goes_on(launched, tmp_path, method):
    config, options = write_config(tmp_path), ROUNDS[method]
    straight, halves = interrupted(launched, 2, config, tmp_path, *options)
    assert [own for own, _ in halves] == [own for own, _ in straight]
    assert straight[0][0] == straight[1][0], "all export the anchor, or what was merged at the end"
    assert halves[0][1]["validation_loss"] == straight[0][1]["validation_loss"]
    assert halves[0][1]["wire_bytes"] < 0.5 * halves[0][1]["ddp_wire_bytes"]


def test_dropout_and_a_middle_of_an_epoch_resume(launched, tmp_path):
    config = write_config(tmp_path)
    model = ("model.name=gpt", "model.width=32", "model.layers=2", "model.heads=2", "model.dropout=0.2")
    options = (*model, "data.max_bytes=20kB", "training.batch_size=64", "training.steps=12")
    straight, halves = interrupted(launched, 1, config, tmp_path, *options, stop=7)
    assert halves[0][0] == straight[0][0]


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "changes"), [(4, ()), (2, ("optimizer.sharding=null",))])
def test_dealt_out_state_continues_when_matrices_have_other_owners(launched, tmp_path, workers, changes):
    config, options = write_config(tmp_path), (*OPTIMIZERS["cosmos"], "optimizer.sharding=float32")
    straight, continued = interrupted(launched, 2, config, tmp_path, *options, then=workers, changes=changes)
    saved = [torch.load(tmp_path / f"halves/checkpoints/step_00000010/rank0000{rank}.pt")["dealt_out"] for rank in (0, 1)]
    assert all(bool(one) != bool(other) for one, other in zip(saved[0].values(), saved[1].values(), strict=True))
    assert len({own for own, _ in continued}) == 1
    assert continued[0][1]["validation_loss"] == pytest.approx(straight[0][1]["validation_loss"], rel=1e-3)


def test_another_rank_is_refused_with_both(tmp_path):
    options = OPTIMIZERS["cosmos"]
    with pytest.raises(UserError, match=r"optimizer\.rank: 8 there, 4 here"):
        changed(tmp_path, options, (*options[:-1], "optimizer.rank=4"))


def test_what_workers_do_not_do_alike_is_not_dealt_out(launched, tmp_path):
    options = (*OPTIMIZERS["cosmos"], "optimizer.sharding=float32", "strategy.name=local")
    assert (
        "whose workers stay equal, such as ddp: set it to null"
        in launched(2, users_mistake, write_config(tmp_path), tmp_path / "run", *options)[0]
    )


def users_mistake(*arguments):
    with pytest.raises(UserError) as mistake:
        train(*arguments)
    return str(mistake.value)


def test_another_number_of_workers_continues_a_replicated_run(launched, tmp_path):
    config = write_config(tmp_path)
    ((_, straight), _), ((_, summary),) = interrupted(launched, 2, config, tmp_path, then=1)
    assert summary["steps"] == 20
    assert summary["workers"] == 1
    assert summary["validation_loss"] == pytest.approx(straight["validation_loss"], rel=1e-5)


def test_fewer_workers_that_never_talk_go_on_with_their_own_models_and_another_batch(launched, tmp_path):
    config, local = write_config(tmp_path), "strategy.name=local"
    launched(2, train, config, tmp_path / "run", local, "training.stop_after=10")
    ((_, output),) = launched(1, resumed_with_output, config, tmp_path / "run", local, "training.batch_size=6")
    assert "note: the checkpoint is of 2 workers, and this run has 1" in output
    assert "note: training.batch_size is 6 now" in output
    assert "continuing from step 10" in output


def refusal(config, directory, *overrides):
    try:
        train(config, directory, *overrides)
    except UserError as error:
        return str(error)
    return "not refused"


def damaged_run(launched, tmp_path, steps):
    """A finished run whose checkpoints of ``steps`` are damaged in one byte."""
    config = write_config(tmp_path)
    launched(2, train, config, tmp_path / "run", "training.stop_after=15")
    for step in steps:
        path = tmp_path / "run" / "checkpoints" / f"step_{step:08d}" / "shared.pt"
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
    return config, tmp_path / "run"


def resumed_with_output(config, directory, *overrides):
    import contextlib
    import io

    with contextlib.redirect_stdout(io.StringIO()) as output:
        own, _ = train(config, directory, *overrides, "training.resume=auto")
    return own, output.getvalue()


def test_a_damaged_newest_checkpoint_is_named_and_the_one_before_used(launched, tmp_path):
    config, folder = damaged_run(launched, tmp_path, [15])
    straight = launched(2, train, config, tmp_path / "straight")
    (own, output), _ = launched(2, resumed_with_output, config, folder)
    assert own == straight[0][0]
    assert "step_00000015/shared.pt is damaged" in output
    assert "continuing from step 10" in output


def test_with_no_whole_checkpoint_nothing_is_overwritten(launched, tmp_path):
    config, folder = damaged_run(launched, tmp_path, [5, 10, 15])
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.parent.name != "logs"}
    messages = launched(2, refusal, config, folder, "training.resume=auto")
    assert all("is complete and undamaged; nothing was changed" in message for message in messages)
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.parent.name != "logs"} == before


def test_a_folder_that_holds_a_run_is_not_overwritten(launched, tmp_path):
    config = write_config(tmp_path)
    launched(1, train, config, tmp_path / "run", "training.steps=2")
    assert "holds a run already" in launched(2, refusal, config, tmp_path / "run")[1]


def test_a_checkpoint_of_another_model_is_refused(launched, tmp_path):
    config = write_config(tmp_path)
    launched(1, train, config, tmp_path / "run", "training.stop_after=5")
    assert "model.width: 32 there, 64 here" in launched(
        1, refusal, config, tmp_path / "run", "training.resume=auto", "model.width=64"
    )[0]  # fmt: skip


def changed(tmp_path, before, after):
    """What :func:`refuse_other_run` makes of a run whose settings are changed."""
    old, new = (load_config(write_config(tmp_path), settings).config for settings in (before, after))
    return refuse_other_run(old.model_dump(mode="json"), new.model_dump(mode="json"), new.strategy)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ("model.width=64", "model.width: 32 there, 64 here"),
        ("optimizer={name: adamw, lr: 1e-3}", "optimizer.name: sgd there, adamw here"),
        ("strategy.name=local", "strategy.name: ddp there, local here"),
        ("training.seed=1", "training.seed: 0 there, 1 here"),
        ("training.batch_size=16", "training.batch_size: 8 there, 16 here"),
        ("data.sequence_length=16", "data.sequence_length: 32 there, 16 here"),
        ("partition.name=iid", "partition.name: none there, iid here"),
    ],
)
def test_what_would_make_it_another_run_is_refused(tmp_path, change, words):
    with pytest.raises(UserError, match=rf"\({words}\); nothing was changed"):
        changed(tmp_path, (), (change,))


def strategy_changed(tmp_path, before, after):
    return changed(tmp_path, *([f"strategy.{each}" for each in settings] for settings in (before, after)))


def test_what_saved_strategy_state_depends_on_must_stay(tmp_path):
    choco = ("name=choco", "topology.name=ring")
    with pytest.raises(UserError, match=r"strategy\.topology\.name: ring there, complete here"):  # or workers never agree again
        strategy_changed(tmp_path, choco, ("name=choco", "topology.name=complete"))
    changes = strategy_changed(tmp_path, ("name=dpsgd", "topology.name=ring"), ("name=dpsgd", "topology.name=complete"))
    assert changes == [("strategy.topology.name", "ring", "complete")]


def test_a_finished_run_can_be_made_longer(launched, tmp_path):
    config = write_config(tmp_path)
    launched(2, train, config, tmp_path / "run")
    longer = launched(2, train, config, tmp_path / "run", "training.resume=auto", "training.steps=30")
    straight = launched(2, train, config, tmp_path / "straight", "training.steps=30")
    assert longer[0][0] == straight[0][0]
    assert [r["step"] for r in read_metrics(tmp_path / "run" / "metrics.jsonl")] == [5, 10, 15, 20, 25, 30]


def test_a_run_cannot_be_made_shorter_than_it_is(launched, tmp_path):
    config = write_config(tmp_path)
    launched(1, train, config, tmp_path / "run")
    message = launched(1, refusal, config, tmp_path / "run", "training.resume=auto", "training.steps=10")[0]
    assert "step 20, beyond training.steps=10" in message


def test_batch_statistics_resume(launched, tmp_path):
    (tmp_path / "normed.py").write_text(NORMED)
    config, options = write_config(tmp_path), ("model.name=import", "model.target=normed:Normed")
    straight, halves = interrupted(launched, 2, config, tmp_path, *options, stop=7, function=norm_statistics)
    assert all(torch.equal(a, b) for a, b in zip(straight, halves, strict=True))
    assert not torch.equal(straight[0], straight[1])


def prefer(config, directory, *overrides):
    """This worker's weights after preference training, for which the model as the run began must be found again."""
    return [
        train(config, directory / loss, *PREFERENCE, f"objective.loss.name={loss}", *overrides)[0] for loss in ("dpo", "tdpo")
    ]


def test_preference_training_resumes_with_the_reference_that_it_began_with(launched, tmp_path):
    config, start = write_config(tmp_path), tmp_path / "start"
    launched(1, train, config, start, "training.steps=2")
    options = (f"training.initial_weights={start}", *ROUNDS["co2"])
    straight, halves = interrupted(launched, 2, config, tmp_path, *options, function=prefer)
    assert halves == straight
    launched(1, train, config, tmp_path / "other", "training.steps=3")
    shutil.copy(tmp_path / "other" / "model.safetensors", start)
    again = (*PREFERENCE, *options, "training.resume=auto", "training.steps=30")
    assert "training.initial_weights has changed" in launched(2, refusal, config, tmp_path / "halves" / "dpo", *again)[0]


def slow_worker(config, directory, slow, stop_at_step, *overrides):
    """A run without communication in which worker 1 is slower; worker `stop_at_step[0]` is told to stop at its step."""

    def prepare(session):
        record = session.record

        def slowed(loss, tokens=0, **metrics):
            time.sleep(slow * session.world.rank)
            if (session.world.rank, session.step) == stop_at_step:
                session.stopping._request.signal = "SIGTERM"
            record(loss, tokens, **metrics)

        session.record = slowed

    kept = []
    own, _ = train(config, directory, "strategy.name=local", *overrides, before_fit=lambda s: (prepare(s), kept.append(s)))
    return own, kept[0].step, kept[0].stopping.interrupted


def test_uneven_workers_that_never_talk_end_together(launched, tmp_path):
    config = write_config(tmp_path)
    results = launched(2, slow_worker, config, tmp_path / "run", 0.1, None, "launch.timeout=0.5s")
    assert [step for _, step, _ in results] == [20, 20]
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "finished"


@pytest.mark.parametrize("stop_at_step", [(0, 7), *(pytest.param(each, marks=pytest.mark.slow) for each in ((1, 3), (1, 12)))])
def test_uneven_workers_that_never_talk_stop_and_continue_each_their_own(launched, tmp_path, stop_at_step):
    config = write_config(tmp_path)
    stopped = launched(2, slow_worker, config, tmp_path / "run", 0.15, stop_at_step, "checkpoint.every=4")
    assert all(interrupted for _, _, interrupted in stopped)
    continued = launched(2, train, config, tmp_path / "run", "strategy.name=local", "training.resume=auto", "checkpoint.every=4")
    straight = launched(2, train, config, tmp_path / "straight", "strategy.name=local")
    assert [own for own, _ in continued] == [own for own, _ in straight]


def test_resuming_a_finished_run_changes_nothing(launched, tmp_path):
    config = write_config(tmp_path)
    first = launched(2, train, config, tmp_path / "run")[0][1]
    metrics = (tmp_path / "run" / "metrics.jsonl").read_text()
    again = launched(2, train, config, tmp_path / "run", "training.resume=auto")[0][1]
    assert again["weights_sha256"] == first["weights_sha256"]
    assert again["final_loss"] == first["final_loss"]
    assert (tmp_path / "run" / "metrics.jsonl").read_text() == metrics


def test_a_run_that_was_killed_before_its_first_checkpoint_starts_anew_and_its_records_are_kept(launched, tmp_path):
    config, run = write_config(tmp_path), tmp_path / "run"
    (straight,) = launched(1, resumed_with_output, config, run, "training.steps=5")
    assert f"nothing to continue in {run}: a new run begins" in straight[1]
    records = (run / "metrics.jsonl").read_text()
    shutil.rmtree(run / "checkpoints")
    assert "ended without a checkpoint" in launched(1, refusal, config, run, "training.steps=5", "training.resume=auto")[0]
    for written_at_the_end in ("summary.json", "model.safetensors"):
        (run / written_at_the_end).unlink()
    (again,) = launched(1, resumed_with_output, config, run, "training.steps=5")
    assert again[0] == straight[0]
    (kept,) = run.glob("metrics.*.jsonl")
    assert kept.read_text() == records
    assert f"an earlier start left no checkpoint; its records are in {kept.name} now" in again[1]


FEW = ("strategy.compressor.name=block_top_k", "strategy.compressor.ratio=0.05")
COMPRESSED = {
    "ef14": FEW,
    "econtrol in two phases": (
        *FEW,
        "strategy.feedback.name=econtrol",
        "strategy.reducer=two_phase",
        "strategy.warmup_steps=3",
    ),
    "ef21_sgdm of signs": ("strategy.feedback.name=ef21_sgdm", "strategy.compressor.name=sign"),
    "drawn": ("strategy.feedback.name=none", "strategy.compressor.name=qsgd", "strategy.reducer=two_phase"),
}


def train_compressed(config, directory, *overrides, names=tuple(COMPRESSED)):
    """This worker's weights under each of the settings, by their names."""
    runs = {name: ("strategy.name=compressed", *COMPRESSED[name], *OPTIMIZERS["adamw"]) for name in names}
    return {name: train(config, directory / name, *options, *overrides)[0] for name, options in runs.items()}


@pytest.mark.parametrize("names", [("econtrol in two phases",), pytest.param(tuple(COMPRESSED), marks=pytest.mark.slow)])
def test_compressed_gradients_resume_bitwise(launched, tmp_path, names):
    """EControl has both kinds of state, error and estimates; in two phases there is the server's, too."""
    function = partial(train_compressed, names=names)
    straight, halves = interrupted(launched, 2, write_config(tmp_path), tmp_path, function=function)
    assert halves == straight


@pytest.mark.parametrize("workers_then", [pytest.param(1, marks=pytest.mark.slow), 4])
@pytest.mark.parametrize("settings", [pytest.param("ef14", marks=pytest.mark.slow), "econtrol in two phases"])
def test_compressed_gradients_go_on_with_another_number_of_workers(launched, tmp_path, settings, workers_then):
    config, options = write_config(tmp_path), ("strategy.name=compressed", *COMPRESSED[settings])
    straight, continued = interrupted(launched, 2, config, tmp_path, *options, then=workers_then)
    assert len({own for own, _ in continued}) == 1
    assert continued[0][1]["validation_loss"] == pytest.approx(straight[0][1]["validation_loss"], rel=0.06)


@pytest.mark.slow
def test_another_reducer_takes_over_what_is_owed(launched, tmp_path):
    options = ("strategy.name=compressed", *FEW, "strategy.reducer=two_phase")
    changes = ("strategy.reducer=gather",)
    straight, continued = interrupted(launched, 2, write_config(tmp_path), tmp_path, *options, changes=changes)
    assert continued[0][0] == continued[1][0]
    assert continued[0][1]["validation_loss"] == pytest.approx(straight[0][1]["validation_loss"], rel=0.06)


def test_another_feedback_is_refused(tmp_path):
    with pytest.raises(UserError, match=r"strategy\.feedback\.name: ef14 there, ef21 here"):
        strategy_changed(tmp_path, ("name=compressed",), ("name=compressed", "feedback.name=ef21"))
