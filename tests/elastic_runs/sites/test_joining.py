"""Scripts and Trainers as sites of an elastic run: one starts it, one joins late, and both end with the same model."""

import copy
import json
import time
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel

import disttrain
from disttrain.core.errors import UserError
from disttrain.elastic_runs.sites.site import CutOff
from disttrain.hub.store.joining import new_line
from disttrain.optim import MuonConfig
from tests.driver.lookahead import Lookahead
from tests.driver.loops import flat
from tests.integrations.hosts import TEXT, callback, digest, llama, said, tokenizer, tokens
from tests.integrations.site_processes import as_a_site, line as line, loss_of, network, wait_for_the_first

STEPS, JOINS_AT = 160, 30


def pace(folder, step, world):
    """Lets the second site start at some step, and goes slowly until it takes part."""
    if step >= JOINS_AT and world.elastic:
        if max((each.step for each in world.log.last.contributions), default=0) > JOINS_AT - 8:  # rounds may be late
            (folder / "join now").touch()
        time.sleep(0.5 * (len(world.log.last.contributors) < 2 and step < STEPS - 8))


def plain_loop(folder, line, first_site_has):
    number = as_a_site()
    model = module = network(seed=number)
    if number < first_site_has > 1:
        dist.init_process_group("gloo", init_method=f"file://{folder}/site", rank=number, world_size=first_site_has)
        model = nn.parallel.DistributedDataParallel(module)
    optimizer = MuonConfig(lr=0.05).build(module)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / STEPS)
    if number >= first_site_has:
        wait_for_the_first(folder)
    exchange = disttrain.attach(model, optimizer, "thin_link", steps=STEPS, join=line, scheduler=scheduler, pace="equal")
    own_steps, at_the_end, on_the_way = 0, [], {}
    while len(at_the_end) < 2:  # one step too many
        assert exchange.should_stop or scheduler.last_epoch == exchange.step
        loss_of(model, torch.randn(32, 8)).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        own_steps += 1
        on_the_way[exchange.step] = digest(module)
        at_the_end += [digest(module)] * exchange.should_stop
        pace(folder, exchange.step, exchange.attached.strategy.world)
    exchange.finish()
    assert at_the_end == [digest(module)] * 2
    loss = loss_of(module, torch.randn(256, 8)).item()
    return {"digest": digest(module), "steps": own_steps, "site": exchange.site, "loss": loss, "on the way": on_the_way}


@pytest.mark.parametrize("first_site_has", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_a_plain_loop_joins_late_and_a_site_of_two_processes_is_one_contributor(launched, tmp_path, line, first_site_has):
    *first, second = launched(first_site_has + 1, plain_loop, tmp_path, line, first_site_has)
    assert [each["site"] for each in (*first, second)] == [0] * first_site_has + [1]
    assert first[0]["on the way"] == first[-1]["on the way"]
    assert {each["digest"] for each in first} == {second["digest"]}
    assert 8 < second["steps"] <= STEPS - JOINS_AT + 8 < first[0]["steps"]
    assert second["loss"] < 1, "it begins at 8"


def with_trl(folder, line):
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    number = as_a_site()
    rates = {}

    class Pacing(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **_):
            rates[state.global_step] = optimizer.param_groups[0]["lr"]
            pace(folder, state.global_step, exchange.attached.strategy.world)

    usual = {"use_cpu": True, "bf16": False, "report_to": [], "disable_tqdm": True, "gradient_checkpointing": False}
    arguments = SFTConfig(str(folder / str(number)), max_steps=STEPS, per_device_train_batch_size=2, save_steps=100, **usual)
    data = Dataset.from_dict({"text": TEXT})
    trainer = SFTTrainer(llama(), arguments, train_dataset=data, processing_class=tokenizer(), peft_config=LoraConfig(r=2))
    trainer.add_callback(Pacing())
    exchange = disttrain.attach(trainer, strategy="auto", join=line)
    if number:
        wait_for_the_first(folder)
    trainer.train()
    first_batch = next(iter(trainer.get_train_dataloader()))["input_ids"].tolist()
    return digest(trainer.model), trainer.state.global_step, rates, first_batch, exchange.summary()


@pytest.mark.slow
def test_two_trl_trainers_share_schedule_end_and_adapter_but_not_their_batches(launched, tmp_path, line):
    first, second = launched(2, with_trl, tmp_path, line, timeout=400)
    assert first[:2] == second[:2] == (first[0], STEPS)
    assert min(second[2]) > JOINS_AT - 8
    common = first[2].keys() & second[2].keys()  # under auto, a site that a busy machine slows down skips steps
    assert common
    assert {step: second[2][step] for step in common} == {step: first[2][step] for step in common}
    for rates in (first[2], second[2]):
        assert rates == pytest.approx({step: first[2][0] * (1 - step / STEPS) for step in rates}), "the Trainer's linear decay"
    assert first[3] != second[3]
    assert (first[4]["status"], first[4]["workers"], first[4]["lost_workers"]) == ("finished", 2, {})
    assert (tmp_path / "1" / f"checkpoint-{STEPS}" / "adapter_model.safetensors").exists()


def with_lightning(folder, line, interval, steps_each):
    import lightning

    number = as_a_site()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network(seed=number)

        def training_step(self, batch, _):
            behind = self.global_step // steps_each - self.lr_schedulers().last_epoch
            assert 0 <= behind <= (interval == "epoch"), "a site's epochs end at steps of its own"
            pace(folder, self.global_step, exchange.attached.strategy.world)
            return loss_of(self.network, batch)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
            return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer), "interval": interval}]

    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(default_root_dir=folder / str(number), accelerator="cpu", max_epochs=STEPS // 8, **silent)
    exchange, module = disttrain.attach(trainer, strategy="thin_link", join=line), Module()
    if number:
        wait_for_the_first(folder)
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(64, 8), batch_size=8, shuffle=True))
    return digest(module), trainer.global_step


@pytest.mark.slow
@pytest.mark.parametrize(("interval", "steps_each"), [("step", 1), ("epoch", 8)])
def test_two_lightning_trainers_end_together(launched, tmp_path, line, interval, steps_each):
    first, second = launched(2, with_lightning, tmp_path, line, interval, steps_each, timeout=400)
    assert first == second == (first[0], STEPS)


def with_accelerate(folder, line):
    from accelerate import Accelerator

    number, accelerator = as_a_site(), Accelerator(gradient_accumulation_steps=2)
    module = network(seed=number)
    optimizer = torch.optim.AdamW(module.parameters(), lr=0.01)
    model, optimizer, scheduler = accelerator.prepare(module, optimizer, torch.optim.lr_scheduler.LinearLR(optimizer))
    if number:
        wait_for_the_first(folder)
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=4, steps=STEPS, join=line, scheduler=scheduler)
    while not exchange.should_stop:
        with accelerator.accumulate(model):
            accelerator.backward(loss_of(model, torch.randn(16, 8)))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        pace(folder, exchange.step, exchange.attached.strategy.world)
    return digest(exchange.finish()), scheduler.scheduler.last_epoch


@pytest.mark.slow
def test_two_loops_of_accelerate_end_together(launched, tmp_path, line):
    first, second = launched(2, with_accelerate, tmp_path, line, timeout=400)
    assert first == second == (first[0], STEPS)


def with_run(folder, line):
    number = as_a_site()
    if number:
        wait_for_the_first(folder)
    run = disttrain.Run.from_config(folder / "script.yaml", [f"run.directory={folder / str(number)}"], join=line)
    model, optimizer = run.prepare(network(seed=number))
    means = {0: run.mean(1.0)}
    for x in run.shard(torch.randn(64 + number, 8)):
        loss = loss_of(model, x)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(loss, len(x))
        if run.step % 10 == 0:
            means[run.step] = run.mean(number)
        pace(folder, run.step, run.world)
    return digest(run.finish()), means[STEPS], run.is_main


@pytest.mark.slow
def test_two_scripts_with_run_have_data_of_their_own_and_one_result(launched, tmp_path, line):
    (tmp_path / "script.yaml").write_text(
        f"strategy: {{name: thin_link}}\ntraining: {{steps: {STEPS}}}\nrecording: {{report: false}}"
    )
    first, second = launched(2, with_run, tmp_path, line, timeout=400)
    assert first == second == (first[0], 0.5, True)
    summaries = [json.loads((tmp_path / name / "summary.json").read_text()) for name in "01"]
    assert [(each["status"], each["steps"], each["workers"]) for each in summaries] == [("finished", STEPS, 2)] * 2


def with_copies(folder, line, kind):
    """The first site of ``attach`` has two processes. Each site keeps two averages, Lookahead's slow weights, and a bound."""
    number = as_a_site()
    first_site_has, words = 1 + (kind == "attach"), said()
    model = module = network(seed=0)
    if number < first_site_has > 1:
        dist.init_process_group("gloo", init_method=f"file://{folder}/site", rank=number, world_size=first_site_has)
        model = nn.parallel.DistributedDataParallel(module)
    optimizer, torchs, own = Lookahead(module.parameters(), lr=0.01), AveragedModel(module), copy.deepcopy(module)
    if number >= first_site_has:
        wait_for_the_first(folder)
    if kind == "attach":
        run = disttrain.attach(model, optimizer, "thin_link", steps=STEPS, join=line)
        run.merge_average(own)
    else:
        run = disttrain.Run.from_config(folder / "script.yaml", [f"run.directory={folder / str(number)}"], join=line)
        model, _ = run.prepare(module, optimizer)
    torch.manual_seed(number)
    while not run.should_stop:
        loss_of(model, torch.randn(8, 8)).backward()
        optimizer.step()
        optimizer.zero_grad()
        module[0].weight.data.clamp_(-0.1, 0.1)
        torchs.update_parameters(module)
        if kind == "attach":
            own[0].bias.data.lerp_(module[0].bias.data, 0.01)
        else:
            run.record(0.0)
        pace(folder, run.step, (run.attached if kind == "attach" else run).strategy.world)
    run.finish()
    if kind == "attach":
        run.merge_average(own)
        assert "has left the run" not in words()
        run.merge_average(copy.deepcopy(module))
        assert "call it once before the loop" in words()
    slow = torch.cat([state["slow"].flatten() for state in optimizer.state.values()])
    return digest(module), digest(own), flat(torchs).tolist(), slow.tolist(), module[0].weight.abs().max() <= 0.1


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "processes"), [("attach", 3), ("run", 2)])
def test_copies_of_the_weights_end_as_one_and_bounds_hold(launched, tmp_path, line, kind, processes):
    (tmp_path / "script.yaml").write_text(
        f"strategy: {{name: thin_link}}\ntraining: {{steps: {STEPS}}}\nrecording: {{report: false}}"
    )
    first, *others = launched(processes, with_copies, tmp_path, line, kind, timeout=400)
    assert all(each == first for each in others)
    assert first[-1]


def lone_trainer(folder):
    """A Trainer that is the only site: whole, cut off in step 13, and resumed with a new line."""
    from transformers import Trainer, TrainingArguments

    def train(name, cut_off_at=None, checkpoint=None):
        usual = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 2}
        arguments = TrainingArguments(str(folder / name), max_steps=24, save_steps=100, learning_rate=0.01, **usual)
        trainer = Trainer(llama(), arguments, train_dataset=[{"input_ids": row, "labels": row} for row in tokens()])
        exchange = disttrain.attach(trainer, strategy="thin_link", join=new_line(str(folder)).text())

        def lose_the_run(state, _):
            if state.global_step + 1 == cut_off_at:
                exchange.attached.strategy.world.log.connection.give_up("no answer")

        trainer.add_callback(callback(on_step_begin=lose_the_run))
        with pytest.raises(CutOff, match="lost the run at step 13: no answer") if cut_off_at else nullcontext():
            trainer.train(checkpoint)
        return digest(trainer.model), trainer.state.global_step, exchange.summary()["status"]

    as_a_site()
    return train("whole"), train("cut", cut_off_at=13), train("cut", checkpoint=True)


@pytest.mark.slow
def test_a_trainer_that_is_cut_off_saves_and_its_checkpoint_begins_a_new_run(launched, tmp_path):
    ((whole, cut_off, resumed),) = launched(1, lone_trainer, tmp_path, timeout=400)
    assert cut_off[1:] == (13, "stopped")
    assert whole == resumed == (whole[0], 24, "finished")


def test_what_cannot_work_between_sites_is_refused(line):
    def attached(module, *arguments, site_name="later", **options):
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        return optimizer, disttrain.attach(module, optimizer, *arguments, join=line, site_name=site_name, **options)

    with pytest.raises(UserError, match="name=ddp needs the same workers"):
        attached(network(0), steps=80)
    first = network(0)
    optimizer, exchange = attached(first, "thin_link", steps=80, site_name="first")
    loss_of(first, torch.randn(4, 8)).backward()
    optimizer.step()
    with pytest.raises(UserError, match="must agree on the length"):
        attached(network(0), "thin_link")
    with pytest.raises(UserError, match=r"differ in steps: 80 on .*, 90 on .* need max_steps"):
        attached(network(0), "thin_link", steps=90)
    with pytest.raises(UserError, match="differ in the trained parameters"):
        attached(nn.Linear(8, 1), "thin_link", steps=80)
    first.load_state_dict(network(1).state_dict())
    with pytest.raises(UserError, match="weights were loaded in the middle of an elastic run"):
        optimizer.step()
    exchange.finish()


def lone_site(line, steps=24):
    module = network(0)
    optimizer = torch.optim.AdamW(module.parameters())
    exchange = disttrain.attach(module, optimizer, "thin_link", steps=steps, join=line)

    def train_to(step):
        while exchange.step < step:
            loss_of(module, torch.randn(4, 8, generator=torch.Generator().manual_seed(exchange.step))).backward()
            optimizer.step()
            optimizer.zero_grad()

    return exchange, train_to


def test_a_site_that_has_lost_the_run_fails_and_its_state_begins_a_new_one(tmp_path):
    lines = [new_line(str(tmp_path)).text() for _ in range(3)]
    whole, train_to = lone_site(lines[0])
    train_to(24)
    cut_off, train_to = lone_site(lines[1])
    train_to(11)
    cut_off.attached.strategy.world.log.connection.give_up("no answer")
    train_to(12)
    state = cut_off.state_dict()
    assert cut_off.should_stop
    with pytest.raises(CutOff, match="lost the run at step 12: no answer"):
        train_to(13)
    with pytest.raises(CutOff):
        cut_off.finish()
    assert cut_off.summary()["status"] == "stopped"
    resumed, train_to = lone_site(lines[2])
    resumed.load_state_dict(state)
    assert resumed.step == 12
    train_to(24)
    assert digest(resumed.finish()) == digest(whole.finish())


def test_a_line_whose_sites_have_all_left_is_refused_at_once(line):
    exchange, train_to = lone_site(line, steps=80)
    train_to(50)
    exchange.finish()
    with pytest.raises(UserError, match="a new start needs a new line"):
        lone_site(line, steps=80)
