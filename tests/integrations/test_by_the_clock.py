"""Rounds by the clock in other people's loops, on two real workers. A worker's speed is the time for which it sleeps."""

import copy
import json
import os
import re
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.hub.store.joining import new_line
from tests.driver.loops import adamw, batch, flat, loss, small_model, started
from tests.integrations.hosts import as_a_host, callback, counted_collectives, digest, outcome, own, rank, said
from tests.kit import _call, run_workers

pytestmark = pytest.mark.slow
STEP_SECONDS = 0.06
SITUATIONS = []


def situation(function):
    SITUATIONS.append(function)
    return function


@pytest.fixture(scope="module")
def pair(server, tmp_path_factory):
    arguments = tmp_path_factory.mktemp("clock"), SITUATIONS
    return run_workers(server, tmp_path_factory.mktemp("pair"), 2, _call, as_a_host, arguments, timeout=500)


# --- a plain loop ------------------------------------------------------------------------------------------------------------


def plain(steps=64, slower=lambda step: 1, seconds=0.0, asks=True, state=None, saves_at=None, strategy="thin_link", **options):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    words, module = said(), small_model()
    model, optimizer = DistributedDataParallel(module), adamw(module.parameters())
    exchange = disttrain.attach(model, optimizer, strategy, **options)
    found = {"trained": [], "work": {}}
    if state is not None:
        exchange.load_state_dict(copy.deepcopy(state[1]))  # an optimizer keeps the very tensors
    for step in range(state[0] if state else 0, steps):
        found["work"][step] = None if exchange.attached.strategy.work is None else float(exchange.attached.strategy.work)
        if not asks or exchange.trains():
            loss(model, step).backward()
            time.sleep(seconds * (slower(step) if rank() else 1))
            found["trained"].append(step)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        if step + 1 == saves_at:
            found["state"] = saves_at, exchange.state_dict()
    exchange.finish()
    return found | {"weights": flat(module), "said": words(), "summary": exchange.summary()}


@situation
def by_hand(folder):
    options = {"strategy": "local_sgd", "period": 6, "pace": [3, 1], "batch_size": (16, 32)[rank()]}
    whole = plain(24, saves_at=10, **options)
    return whole, plain(24, state=whole["state"], **options)


def test_counts_by_hand_give_the_mean_by_samples_and_resume_bitwise(pair):
    (fast, fast_resumed), (slow, slow_resumed) = outcome(pair, by_hand)
    assert (fast["trained"], slow["trained"]) == (list(range(24)), list(range(0, 24, 3)))
    assert "trained on 67 % of their batches" in fast["said"]
    modules = small_model(), small_model()
    optimizers = [adamw(each.parameters()) for each in modules]
    for step in range(24):
        for worker in (0, 1) if step % 3 == 0 else (0,):
            inputs, targets = batch(step, worker)
            nn.functional.mse_loss(modules[worker](inputs), targets).backward()
            optimizers[worker].step()
            optimizers[worker].zero_grad()
        for one, other in zip(*(each.parameters() for each in modules), strict=True) if step % 6 == 5 else ():
            one.data.copy_(other.data.copy_((6 * 16 * one + 2 * 32 * other) / (6 * 16 + 2 * 32)))
    torch.testing.assert_close(fast["weights"], flat(modules[0]))
    assert all(torch.equal(each["weights"], fast["weights"]) for each in (slow, fast_resumed, slow_resumed))


@situation
def in_long_rounds_of_co2(folder):
    options = {"strategy": "co2", "keeps_progress": True, "fits_link": False, "period": 8, "pace": [4, 1]}
    whole = plain(32, saves_at=10, **options)
    return whole, plain(32, state=whole["state"], **options)


def test_long_rounds_of_co2_let_a_worker_skip_steps_and_resume_bitwise(pair):
    (fast, fast_resumed), (slow, slow_resumed) = outcome(pair, in_long_rounds_of_co2)
    assert (fast["trained"], slow["trained"]) == (list(range(32)), [0, *range(1, 32, 4)]), "the delay grows after the first step"
    assert all(torch.equal(each["weights"], fast["weights"]) for each in (slow, fast_resumed, slow_resumed))


def slows_down_and_recovers(folder):
    whole = plain(176, lambda step: 6 if 16 <= step < 80 else 1, STEP_SECONDS, saves_at=60, pace="skip")
    record = json.loads(json.dumps(whole["summary"]["pace"]))
    state = whole["state"]
    return whole, plain(176, pace=record), plain(64, state=state, pace="skip"), plain(176, pace=record, state=state)


@pytest.mark.timed  # beside other tests, a worker that has recovered may still seem slower
def test_counts_follow_a_change_of_speed_and_their_record_repeats_the_run(launched, tmp_path):
    pair = launched(2, as_a_host, tmp_path, [slows_down_and_recovers])
    (fast, *again), (slow, repeated, resumed, resumed_by_record) = outcome(pair, slows_down_and_recovers)
    record = slow["summary"]["pace"]
    assert record == fast["summary"]["pace"]
    first, *_, last = record
    assert 16 < first <= 16 + 3 * 8 + 2 + 1
    assert 100 < record[first][1] < 300
    assert record[last][1] > 800
    assert "this worker (1) takes" in slow["said"]
    assert "of the steps from now on" in fast["said"]
    assert fast["summary"]["waiting_for_slower_seconds"] > 2
    assert repeated["trained"] == slow["trained"]
    assert resumed["trained"] == [step for step in slow["trained"] if 60 <= step < 64]
    assert all(torch.equal(each["weights"], fast["weights"]) for each in (slow, repeated, again[0], resumed_by_record))


@situation
def equal(folder):
    return plain(96, seconds=STEP_SECONDS / 2, pace="skip"), plain(96, asks=False, pace="equal")


def test_equal_workers_make_every_step_and_count_equally(pair):
    for measured, switched_off in outcome(pair, equal):
        assert torch.equal(measured["weights"], switched_off["weights"])
        assert set(measured["work"].values()) == {None}
        assert "pace" not in measured["summary"]


@situation
def gradients_of_other_batch_sizes(folder):
    inputs, targets = (each[:12] if rank() else each[12:] for each in batch(0, 0))
    model = DistributedDataParallel(small_model())
    exchange = disttrain.attach(model, adamw(model.parameters()), "ddp", batch_size=len(inputs))
    nn.functional.mse_loss(model(inputs), targets).backward()
    exchange.finish()
    return [parameter.grad for parameter in model.parameters()]


def test_under_ddp_the_gradient_is_that_of_the_whole_batch(pair):
    module, (inputs, targets) = small_model(), batch(0, 0)
    nn.functional.mse_loss(module(inputs), targets).backward()
    for gradients in outcome(pair, gradients_of_other_batch_sizes):
        torch.testing.assert_close(gradients, [parameter.grad for parameter in module.parameters()])


@situation
def cannot_pass(folder):
    uneven = {"steps": 40, "slower": lambda step: 8, "seconds": 0.02}
    return plain(asks=False, **uneven), plain(strategy="ddp", **uneven)


def test_a_loop_that_cannot_skip_steps_is_told_the_cure_once(pair):
    for never_asks, ddp in outcome(pair, cannot_pass):
        assert len(never_asks["trained"]) == len(ddp["trained"]) == 40
        assert never_asks["said"].count("under `if exchange.trains():`") == 1
        assert ddp["said"].count("needs every worker in every step: use thin_link") == 1


@situation
def mistakes(folder):
    cases = [
        {"pace": [3, 1], "asks": False},
        {"pace": [3, 1], "strategy": "ddp"},
        {"pace": [3, 1, 1]},
        {"pace": ("auto", "equal")[rank()]},
        {"batch_size": (8, None)[rank()]},
    ]
    messages = []
    for each in cases:
        with pytest.raises(UserError) as refusal:
            plain(**each)
        messages.append(str(refusal.value))
    return messages


def test_counts_that_cannot_be_kept_are_refused_on_all_workers(pair):
    expected = ["does not ask", "use thin_link", "there are 2 workers", "give every worker the same", "worker 1 has no batch"]
    for messages in outcome(pair, mistakes):
        assert all(part in message for part, message in zip(expected, messages, strict=True)), messages


@situation
def with_accelerate(folder):
    from accelerate import Accelerator

    accelerator, module, passes = Accelerator(cpu=True, gradient_accumulation_steps=2), small_model(), 0
    model, optimizer = accelerator.prepare(module, adamw(module.parameters()))
    exchange = disttrain.attach(model, optimizer, "thin_link", pace=[1, 2])
    for number in range(32):
        with accelerator.accumulate(model):
            if exchange.trains():
                accelerator.backward(loss(model, number))
                passes += 1
            optimizer.step()
            optimizer.zero_grad()
    return digest(exchange.finish()), passes


def test_a_loop_of_accelerate_skips_whole_steps(pair):
    slow, fast = outcome(pair, with_accelerate)
    assert (slow, fast) == ((fast[0], 16), (fast[0], 32))


def script(folder, *overrides):
    run = started(folder, "strategy.name=thin_link", "training.pace=[3, 1]", f"run.directory={folder / 'run'}", *overrides)
    model, optimizer = run.prepare(small_model())
    means = []
    while not run.should_stop:
        own_loss = loss(model, run.step) if run.trains() else None
        if own_loss is not None:
            own_loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(own_loss)
        means.append(run.mean(own_loss is not None))
    return digest(run.finish()), sum(means)


def test_a_script_with_batches_of_its_own_skips_steps_and_resumes_bitwise(launched, tmp_path):
    for name in ("whole", "stopped"):
        (tmp_path / name).mkdir()
    first, second = launched(2, script, tmp_path / "whole")
    assert first == second == (first[0], (24 + 8) / 2)
    launched(2, script, tmp_path / "stopped", "training.stop_after=13")
    assert launched(2, script, tmp_path / "stopped", "training.resume=auto")[0][0] == first[0]


# --- Trainers ----------------------------------------------------------------------------------------------------------------


class Regression(nn.Module):
    def __init__(self, seconds=0.0, gathers=False):
        super().__init__()
        self.net, self.seconds, self.gathers, self.seen = small_model(), seconds, gathers, []

    def forward(self, x, labels):
        if self.training:
            self.seen += labels.tolist()
            time.sleep(self.seconds)
        if self.gathers:
            dist.all_reduce(torch.zeros(1))
        return {"loss": (self.net(x) - x[:, :4]).square().mean()}


def trained(folder, model, pace="auto", checkpoint=None, join=None, **arguments):
    from transformers import Trainer, TrainingArguments

    inputs = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
    data = [{"x": x, "labels": number} for number, x in enumerate(inputs)]
    usual = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 2, "learning_rate": 0.01}
    trainer = Trainer(model, TrainingArguments(str(folder), **usual | arguments), train_dataset=data, eval_dataset=data[:8])
    rates, words = [], said()
    trainer.add_callback(callback(on_pre_optimizer_step=lambda state, more: rates.append(_rate(more["optimizer"]))))
    exchange = disttrain.attach(trainer, strategy="thin_link", pace=pace, join=join)
    trainer.train(checkpoint)
    found = {"digest": digest(model), "seen": model.seen, "rates": rates, "log": trainer.state.log_history}
    return found | {"summary": exchange.summary(), "said": words()}


def _rate(optimizer):
    group = optimizer.param_groups[0]
    assert group["params"][0].grad is not None, "callbacks may read gradients"
    return group["lr"]


@situation
def trainer_by_hand(folder):
    arguments = {"num_train_epochs": 3, "gradient_accumulation_steps": 2, "save_steps": 17, "logging_steps": 5}
    arguments |= {"eval_strategy": "steps", "eval_steps": 14}
    whole = trained(own(folder), Regression(), [3, 1], **arguments)
    return whole, trained(own(folder), Regression(), [3, 1], str(own(folder) / "checkpoint-17"), **arguments)


def test_a_trainer_skips_steps_and_keeps_its_schedule_logs_and_checkpoints(pair):
    (fast, fast_resumed), (slow, slow_resumed) = outcome(pair, trainer_by_hand)
    assert (len(fast["seen"]), len(slow["seen"])) == (36 * 4, 13 * 4)
    assert fast["rates"] == slow["rates"]
    assert len(slow["rates"]) == 36
    assert [each["step"] for each in slow["log"] if "eval_loss" in each] == [14, 28, 36]
    assert all(0 < each["loss"] < 3 for each in slow["log"] if "loss" in each)
    assert len({each["digest"] for each in (fast, slow, fast_resumed, slow_resumed)}) == 1


@situation
def trainer_in_order(folder):
    arguments = {"num_train_epochs": 12, "train_sampling_strategy": "sequential", "save_strategy": "no", "logging_steps": 2}
    counts = counted_collectives()
    return trained(own(folder), Regression(), [2, 1], **arguments), counts.get("all_gather", 0)


def test_data_in_a_fixed_order_are_all_seen_and_logs_make_nobody_wait(pair):
    (fast, gathers), (slow, _) = outcome(pair, trainer_in_order)
    assert {*fast["seen"], *slow["seen"]} == set(range(96))
    assert len(slow["seen"]) == pytest.approx(len(fast["seen"]) / 2, rel=0.05)
    assert gathers < 5


@situation
def trainers_measure(folder):
    seconds = STEP_SECONDS * (1, 4)[rank()]
    arguments = {"max_steps": 56, "save_strategy": "no", "logging_steps": 10}
    return [trained(own(folder), Regression(seconds, gathers), "skip", **arguments) for gathers in (False, True)]


def test_trainers_find_their_counts_unless_their_step_has_a_collective(pair):
    (fast, _), (slow, gathering) = outcome(pair, trainers_measure)
    assert fast["digest"] == slow["digest"]
    assert len(fast["seen"]) == 2 * 56 > 1.3 * len(slow["seen"])
    assert min(fast["summary"]["pace"]) <= 2 * 8 + 2 + 1
    assert len(gathering["seen"]) == 2 * 56
    assert "the training step itself exchanges" in gathering["said"]


@situation
def with_lightning(folder):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.batches = small_model(), 0

        def training_step(self, x, _):
            assert self.lr_schedulers().last_epoch == self.global_step
            self.batches += 1
            own_loss = (self.net(x) - x[:, :4]).square().mean()
            self.log("loss", own_loss, on_step=False, on_epoch=True, sync_dist=True)
            return {"loss": own_loss, "more": 1}

        def on_before_optimizer_step(self, optimizer):
            assert self.net[0].weight.grad is not None

        def configure_optimizers(self):
            optimizer = adamw(self.parameters())
            return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer), "interval": "step"}]

    def fitted(checkpoint=None):
        silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
        two = {"accelerator": "cpu", "devices": 1, "num_nodes": 2, "strategy": "ddp", "accumulate_grad_batches": 2}
        trainer, module = lightning.Trainer(max_epochs=2, callbacks=[saving], **two, **silent), Module()
        disttrain.attach(trainer, strategy="thin_link", pace=[4, 1])
        inputs = torch.randn(128, 8, generator=torch.Generator().manual_seed(0))
        trainer.fit(module, torch.utils.data.DataLoader(inputs, batch_size=2, shuffle=True), ckpt_path=checkpoint)
        return digest(module), module.batches, trainer.global_step

    os.environ["GROUP_RANK"] = str(rank())
    return fitted(), fitted(str(folder / "epoch=0.ckpt"))


def test_lightning_skips_steps_and_resumes_bitwise(pair):
    (fast, fast_resumed), (slow, slow_resumed) = outcome(pair, with_lightning)
    assert (fast[1:], slow[1:]) == ((64, 32), (16, 32))
    assert fast[0] == slow[0] == fast_resumed[0] == slow_resumed[0]


# --- sites -------------------------------------------------------------------------------------------------------------------


def site(folder, line, kind):
    """The second site is four times as slow. The third comes once the counts have changed, and gets them in its snapshot."""
    from tests.integrations.site_processes import as_a_site

    number, steps = as_a_site(), 200
    seconds = STEP_SECONDS * (1, 4, 2)[number]
    if kind == "trainer":
        import transformers.trainer  # noqa: F401  (takes long, and the first site must not be done by then)
    (folder / f"ready {number}").touch()
    while not all((folder / name).exists() for name in ["ready 0", "ready 1", *["started", "uneven"][:number]]):
        time.sleep(0.02)
    if kind == "trainer":
        (folder / "started").touch()
        time.sleep(number)
        arguments = {"max_steps": steps, "save_steps": 50, "per_device_train_batch_size": (2, 4)[number]}
        found = trained(folder / str(number), Regression(seconds), join=line, **arguments)
        return found["digest"], found["summary"], len(found["seen"]) // (2, 4)[number], found["said"]
    module, words, own_steps = small_model(), said(), 0
    optimizer = adamw(module.parameters())
    exchange = disttrain.attach(module, optimizer, "thin_link", steps=steps, join=line)
    (folder / "started").touch()
    while not exchange.should_stop:
        inputs, targets = batch(exchange.step, number)
        nn.functional.mse_loss(module(inputs), targets).backward()
        time.sleep(seconds)
        optimizer.step()
        optimizer.zero_grad()
        own_steps += 1
        if "pace" in exchange.summary():
            (folder / "uneven").touch()
    return digest(exchange.finish()), exchange.summary(), own_steps, words()


def site_that_asks(folder, line):
    """The first site has two processes, and makes half of the steps."""
    from tests.integrations.site_processes import as_a_site

    number, module, own_steps = as_a_site(), small_model(), []
    model, optimizer = module, adamw(module.parameters())
    if number < 2:
        dist.init_process_group("gloo", init_method=f"file://{folder}/site", rank=number, world_size=2)
        model = DistributedDataParallel(module)
    while number == 2 and not (folder / "started").exists():
        time.sleep(0.02)
    exchange = disttrain.attach(model, optimizer, "auto", steps=64, join=line, pace=[1, 2])
    (folder / "started").touch()
    while not exchange.should_stop:
        if exchange.trains():
            inputs, targets = batch(exchange.step, number)
            nn.functional.mse_loss(model(inputs), targets).backward()
            own_steps.append((exchange.step, digest(module)))
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        time.sleep(0.5 * (number == 0 and exchange.step < 48 and len(exchange.attached.strategy.world.members) < 2))
    return digest(exchange.finish()), own_steps


def test_the_processes_of_a_site_skip_steps_together(launched, tmp_path):
    (tmp_path / "store").mkdir()
    first, beside, other = launched(3, site_that_asks, tmp_path, new_line(str(tmp_path / "store")).text(), timeout=400)
    assert first == beside
    assert first[0] == other[0]
    assert 24 <= len(first[1]) <= 36


@pytest.mark.parametrize(("kind", "sites"), [("plain", 3), ("trainer", 2)])
def test_sites_agree_on_counts_without_a_setting(launched, tmp_path, kind, sites):
    (tmp_path / "store").mkdir()
    found = launched(sites, site, tmp_path, new_line(str(tmp_path / "store")).text(), kind, timeout=400)
    digests, summaries, own_steps, words = zip(*found, strict=True)
    assert len(set(digests)) == 1
    assert all(each["pace"] == summaries[0]["pace"] for each in summaries)
    *_, counts = summaries[0]["pace"].values()
    assert counts[0] == 1000 > 2 * counts[1]
    assert own_steps[1] < 0.7 * own_steps[0]
    assert re.search(r"this site \(\S+\) takes [\d.]+ s", words[1])
    if kind == "trainer":
        assert (tmp_path / "1" / "checkpoint-150").exists()
        speeds = summaries[0]["worker_speeds"]
        assert [each["work"] // each["steps"] for each in speeds.values()] == [2, 4]
