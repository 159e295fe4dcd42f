"""A Trainer of transformers on two hosts: what crosses the link, what its user sees, and what its own settings do.

One pair of processes goes through all situations. Each worker is the first of its host, and has folders of its own.
"""

from datetime import timedelta

import pytest
import torch
from safetensors.torch import load_file

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.optim import MuonConfig
from disttrain.recording.report import report_on
from disttrain.recording.report.reading import read_run
from tests.integrations.hosts import (
    as_a_host,
    callback,
    counted_collectives,
    digest,
    llama,
    outcome,
    own,
    rank,
    said,
    tokens,
)
from tests.integrations.trainers import CO2_ALONE, aligned, saved_and_resumed, trained, trainer
from tests.kit import _call, run_workers
from tests.sockets import bytes_sent, bytes_sent_at_the_end

SITUATIONS = []


def situation(function):
    SITUATIONS.append(function)
    return function


@pytest.fixture(scope="module")
def pair(server, tmp_path_factory):
    arguments = tmp_path_factory.mktemp("hosts"), SITUATIONS
    return run_workers(server, tmp_path_factory.mktemp("pair"), 2, _call, as_a_host, arguments, timeout=300)


# --- the result --------------------------------------------------------------------------------------------------------------


@situation
def co2(folder):
    return saved_and_resumed(folder, ["co2"], None)["co2"]


def test_every_worker_holds_the_result_and_a_resumed_run_is_bitwise_the_same(pair):
    (whole, resumed, sent, collectives), other = outcome(pair, co2)
    assert whole == resumed
    assert (whole, resumed) == other[:2]
    assert sent > 0
    assert collectives.pop("batch_isend_irecv") > 0
    assert collectives == CO2_ALONE | {"all_gather": 2 * 2 + 2 + 1}, "two logs, two checkpoints, and the end"


@situation
def dpo(folder):
    return aligned(folder, ["lora"], ["co2"])["lora", "co2"]


def test_dpo_waits_for_nothing_but_the_strategy_between_logs(pair):
    (weights, numel, counts), other = outcome(pair, dpo)
    assert weights == other[0]
    assert numel == 2 * 2 * 2 * 4 * 32, "adapters only"
    assert counts.pop("batch_isend_irecv") < 40, "hashes and facts; DPO alone would gather 120 times"
    assert counts == CO2_ALONE | {"all_gather": 2 + 1}, "one log, and the end"


# --- nothing crosses the link that both hosts have ---------------------------------------------------------------------------


def with_lora(folder, base_seed, checkpoint=None):
    """Trains adapters that each host has drawn differently. Their matrices A alone have 260 kB, and the base has 1.4 MB."""
    from peft import LoraConfig, get_peft_model

    base = llama(128, base_seed)
    torch.manual_seed(rank())
    model = get_peft_model(base, LoraConfig(r=32, target_modules="all-linear", task_type="CAUSAL_LM"))
    at_steps, received, shown = [], said(), []
    parts = {
        "model": model,
        "compute_metrics": lambda _: {"accuracy": 0.5},  # so that evaluations gather logits
        "callbacks": [
            callback(on_step_begin=lambda *_: at_steps.append(bytes_sent())),
            callback(on_log=lambda _, more: shown.append(dict(more["logs"]))),
        ],
    }
    each = trainer(own(folder), 12, 4, parts, eval_strategy="steps", eval_steps=4)
    exchange = disttrain.attach(each, strategy="thin_link")
    before = bytes_sent()
    each.train(resume_from_checkpoint=checkpoint)
    torch.distributed.barrier()  # all that was sent has arrived
    return {
        "before the first step": at_steps[0] - before,
        "sent": bytes_sent_at_the_end() - before,
        "counted": exchange.attached.strategy.world.traffic.wire_bytes,
        "model": sha256_of(dict(model.named_parameters())),
        "said": received(),
        "shown": shown,
        "history": each.state.log_history,
        "folder": own(folder),
    }


@situation
def same_base(folder):
    return with_lora(folder, 0)


@situation
def same_base_resumed(folder):
    return with_lora(folder, 0, str(own(folder.with_name("same_base")) / "checkpoint-4"))


@situation
def other_bases(folder):
    return with_lora(folder, rank())


@pytest.mark.parametrize("which", [same_base, same_base_resumed])
def test_with_the_same_base_next_to_nothing_is_sent_before_the_first_step(pair, which):
    one, other = outcome(pair, which)
    assert one["before the first step"] + other["before the first step"] < 100_000
    assert one["model"] == other["model"]


@pytest.mark.parametrize("which", [same_base, other_bases])
def test_the_count_of_a_whole_run_is_the_kernels(pair, which):
    for each in outcome(pair, which):
        assert each["counted"] == pytest.approx(each["sent"], rel=0.03)


def test_other_bases_end_as_one_model_and_the_transfer_is_announced(pair):
    one, other = outcome(pair, other_bases)
    assert one["model"] == other["model"] == outcome(pair, same_base)[0]["model"]
    assert one["before the first step"] > 1_400_000
    for each in (one, other):
        assert "worker 0 sends 1.4 MB" in each["said"]
        assert "transferred 1.4 MB" in each["said"]


def test_hosts_without_a_shared_folder_resume_bitwise_also_into_another_folder(pair):
    for whole, resumed in zip(outcome(pair, same_base), outcome(pair, same_base_resumed), strict=True):
        assert "each saves its own checkpoints" in whole["said"]
        assert resumed["model"] == whole["model"]
        assert resumed["counted"] == pytest.approx(whole["counted"], rel=0.03), "the count goes on"


@situation
def shared_folder(folder):
    each = trainer(folder, 3)
    trained(each)
    return each.args.save_on_each_node, list(folder.glob(".host-*"))


def test_hosts_with_a_shared_folder_save_once(pair):
    assert outcome(pair, shared_folder) == [(False, [])] * 2


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ({"input_ids": row, "labels": row} for row in tokens())


@situation
def stream(folder):
    seen = []
    each = trainer(folder, parts={"train_dataset": Stream()}, save_strategy="no")
    each.model.register_forward_pre_hook(lambda _, args, kwargs: seen.append(kwargs["input_ids"]), with_kwargs=True)
    counts = counted_collectives()
    return trained(each), counts.get("broadcast", 0), torch.cat(seen)


def test_each_worker_reads_its_own_batches_of_a_stream(pair):
    one, other = outcome(pair, stream)
    assert one[0] == other[0]
    for number, (_, broadcasts, seen) in enumerate((one, other)):
        assert broadcasts == 0
        assert torch.equal(seen, tokens()[:64].view(8, 2, 4, -1)[:, number].flatten(0, 1))


def compiled(folder):
    each = trainer(folder, save_strategy="no", logging_steps=100, torch_compile=True, torch_compile_backend="eager")
    counts = counted_collectives()
    return trained(each), counts["all_gather"]


@pytest.mark.slow
def test_a_compiled_model_meets_the_others_only_at_the_end(launched, tmp_path):
    one, other = outcome(launched(2, as_a_host, tmp_path, [compiled], timeout=300), compiled)
    assert one == other
    assert one[1] == 1


# --- what the user sees ------------------------------------------------------------------------------------------------------


def test_bytes_and_waiting_are_in_the_trainers_logs_for_every_callback(pair):
    for each in outcome(pair, same_base):
        for logs in (each["shown"], each["history"]):
            sent = [log["disttrain/sent_bytes"] for log in logs]
            assert sent == sorted(sent)
            assert sent[0] < sent[-1] == each["counted"]
            assert all(0 < log["disttrain/waiting_ratio"] < 1 and log["disttrain/waiting_seconds"] > 0 for log in logs)


def test_every_host_gets_closing_lines(pair):
    for each in outcome(pair, same_base):
        *_, sent, between, others, waited, report = (line for line in each["said"].splitlines() if not line.startswith("worker "))
        assert sent.startswith("sent per worker")
        assert between.startswith("between hosts")
        assert "less than torch DDP's" in between
        assert others.startswith("the program"), "evaluations gather logits"
        assert "of the time for the network" in waited
        assert report.endswith(f"disttrain report {each['folder']}")


def test_a_report_on_the_output_folder_has_the_trainers_numbers(pair):
    each = outcome(pair, same_base)[0]
    run = read_run(each["folder"])
    for ours, theirs in (("loss", "loss"), ("validation_loss", "eval_loss"), ("validation_accuracy", "eval_accuracy")):
        expected = [(log["step"], log[theirs]) for log in each["history"] if theirs in log]
        assert [(record["step"], record[ours]) for record in run.records if ours in record] == expected
    assert (run.text("status"), run.number("steps"), run.number("wire_bytes")) == ("finished", 12, each["counted"])
    assert "thin_link" in report_on([each["folder"]], None).read_text()


def test_evaluations_and_checkpoints_say_of_which_step_their_weights_are(pair):
    each = outcome(pair, same_base)[0]
    assert [(log["step"], log["disttrain/weights_step"]) for log in each["history"] if "eval_loss" in log] == [
        (4, 0), (8, 0), (12, 12),
    ]  # fmt: skip
    for step, untrained in ((4, True), (8, True), (12, False)):
        adapter = load_file(each["folder"] / f"checkpoint-{step}" / "adapter_model.safetensors")
        assert untrained == (not any(value.any() for name, value in adapter.items() if "lora_B" in name))
        assert untrained == (f"the model in checkpoint-{step} has the weights of step 0" in each["said"])


@situation
def handles(folder):
    received, evaluated, saved = said(), [], []
    each = trainer(folder)
    each.add_callback(callback(on_save=lambda *_: saved.append(digest(each.model))))
    each.add_callback(callback(on_step_end=lambda state, _: state.global_step == 4 and evaluated.append(each.evaluate())))
    exchange = disttrain.attach(each, strategy="thin_link", period=2, steps=99, seed=7, scaler=torch.amp.GradScaler("cpu"))
    with pytest.raises(AttributeError, match=r"call train\(\) or fit\(\) first"):
        _ = exchange.attached.strategy
    each.train()
    assert exchange.finish() is each.model
    assert exchange.traffic is exchange.attached.strategy.world.traffic
    model = torch.nn.Linear(1, 1)
    of_a_loop = disttrain.attach(model, torch.optim.SGD(model.parameters()), "thin_link")
    of_a_loop.finish()
    return {
        "alike": type(exchange) is type(of_a_loop),
        "seed": exchange.attached.strategy.seed,
        "steps": exchange.summary()["steps"],
        "said": received(),
        "saved": saved,
        "evaluated": evaluated[0],
    }


def test_the_handle_is_that_of_a_plain_loop_and_no_argument_is_dropped_silently(pair):
    each = outcome(pair, handles)[0]
    assert (each["alike"], each["seed"], each["steps"]) == (True, 7, 8)
    assert "attach(steps=99) has no effect" in each["said"]
    assert "attach(scaler=...) has no effect" in each["said"]


def test_callbacks_evaluate_and_save_the_common_model(pair):
    one, other = outcome(pair, handles)
    assert one["saved"] == other["saved"]
    assert one["evaluated"]["eval_loss"] == other["evaluated"]["eval_loss"]
    assert not [key for key in one["evaluated"] if "disttrain" in key], "a search for hyperparameters would add them up"


# --- the trainer's own settings ----------------------------------------------------------------------------------------------


@situation
def model_init(folder):
    each = trainer(folder, 3, parts={"model": None, "model_init": lambda: llama()}, save_strategy="no")
    exchange = disttrain.attach(each, MuonConfig(lr=4e-3), "thin_link", period=3)
    each.train()
    lane = exchange.attached.strategy.lane.group._get_backend(torch.device("cpu"))
    return type(exchange.attached.optimizer).__name__, digest(each.model) != digest(llama()), lane.options._timeout


def test_the_optimizer_outlives_model_init(pair):
    assert [each[:2] for each in outcome(pair, model_init)] == [("Muon", True)] * 2


def test_lanes_wait_as_long_as_the_user_has_said(pair):
    assert [each[2] for each in outcome(pair, model_init)] == [timedelta(seconds=147)] * 2


@situation
def other_logs(folder):
    with pytest.raises(UserError) as refusal:
        trained(trainer(folder, logging_steps=2 + rank()))
    return str(refusal.value)


def test_hosts_that_would_log_in_different_steps_are_refused(pair):
    assert all("differ in logging_steps: 2" in words for words in outcome(pair, other_logs))


@situation
def only_the_model(folder):
    trained(trainer(own(folder), save_only_model=True))
    return sorted(path.name for path in own(folder).glob("checkpoint-5/*") if path.suffix in (".pt", ".safetensors"))


def test_save_only_model_saves_only_the_model(pair):
    assert outcome(pair, only_the_model) == [["model.safetensors"]] * 2
