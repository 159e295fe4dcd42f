"""After ``disttrain stop``, scripts and Trainers end at one step, and their saved state continues the run."""

import json
import os
import threading
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import disttrain
from disttrain.core.dtensors import gathered
from disttrain.core.hashes import sha256_of
from disttrain.hub.protocol.stopping import stop
from disttrain.hub.store.joining import JoinLine, new_line, open_store
from tests.integrations.hosts import callback, digest, llama, said, tokens
from tests.integrations.site_processes import as_a_site, ask_to_stop, line as line, loss_of, network
from tests.optim.sharded_modules import mesh_of

STEPS = 64


def loop(text, strategy, state=None, stop_in=None, steps_too_many=0):
    module = network(0)
    optimizer = torch.optim.AdamW(module.parameters())
    exchange = disttrain.attach(module, optimizer, strategy, steps=STEPS, join=text)
    if state is not None:
        exchange.load_state_dict(state)

    def step():
        loss_of(module, torch.randn(4, 8, generator=torch.Generator().manual_seed(exchange.step))).backward()
        optimizer.step()
        optimizer.zero_grad()

    while not exchange.should_stop:
        if exchange.step == stop_in:
            ask_to_stop(text)
        step()
    state = exchange.state_dict()
    with exchange.exported():
        common = digest(module)
    for _ in range(steps_too_many):
        step()
    assert digest(exchange.finish()) == common
    return common, exchange.summary(), state


@pytest.mark.parametrize("steps_too_many", [pytest.param(0, marks=pytest.mark.slow), 20])
def test_a_plain_loop_stops_and_its_state_continues_bitwise(line, tmp_path, steps_too_many):
    words = said()
    _, summary, state = loop(line, "thin_link", stop_in=10, steps_too_many=steps_too_many)
    assert (summary["status"], summary["cut_off"]) == ("stopped", None)
    assert 10 < summary["steps"] < STEPS
    assert "somebody on the host 'elsewhere' has asked all sites to stop" in words()
    assert "to continue" in words()
    assert stop(open_store(JoinLine.parse(line))).text.endswith(f"it was stopped at step {summary['steps']}.")
    whole, resumed = (loop(new_line(str(tmp_path)).text(), "thin_link", each) for each in (None, state))
    assert resumed[0] == whole[0]
    assert resumed[1]["status"] == "finished"


def two_sites(folder, text, door):
    """The last process is a site of its own, and gives the command. Under ``attach``, the other site has two processes."""
    size, number, outcomes = int(os.environ["WORLD_SIZE"]), as_a_site(), []
    model = module = network(0)
    if door != "run" and number < 2:
        dist.init_process_group("gloo", init_method=f"file://{folder}/site", rank=number, world_size=2)
        model = fully_shard(module, mesh=mesh_of(2)) if door == "fsdp" else nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(module.parameters())
    if door == "run":
        run = disttrain.Run.from_config(folder / "script.yaml", [f"run.directory={folder / str(number)}"], join=text)
        model, _ = run.prepare(module, optimizer)
    else:
        run = disttrain.attach(model, optimizer, "auto", steps=10**5, join=text)
    command = threading.Thread(target=lambda: outcomes.append(stop(open_store(JoinLine.parse(text))).text))
    while not run.should_stop:
        loss_of(model, torch.randn(8, 8)).backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.01)
        if door == "run":
            run.record(0.0)
        world = (run if door == "run" else run.attached).strategy.world
        if number == size - 1 and command.ident is None and len(world.log.last.contributors) == 2:
            command.start()
    if door != "run":
        assert "strategy" in run.state_dict()
    run.finish()
    if command.ident is not None:
        command.join()
    return (run.step, sha256_of({name: gathered(each.detach()) for name, each in module.named_parameters()})), outcomes


@pytest.mark.slow
@pytest.mark.parametrize(("door", "processes"), [("ddp", 3), ("fsdp", 3), ("run", 2)])
def test_two_sites_stop_with_one_model(launched, tmp_path, line, door, processes):
    (tmp_path / "script.yaml").write_text("{strategy: {name: auto}, training: {steps: 100000}, recording: {report: false}}")
    ends = launched(processes, two_sites, tmp_path, line, door, timeout=60)
    ((step, _),) = {end for end, _ in ends}
    assert ends[-1][1] == [f"The run was stopped at step {step:,}. 2 sites have ended there."]
    for name in "01" if door == "run" else "":
        assert json.loads((tmp_path / name / "summary.json").read_text())["status"] == "stopped"
        assert (tmp_path / name / f"checkpoints/step_{step:08d}").is_dir()


def with_a_trainer(folder, name, stops=False, resumes=False):
    from transformers import Trainer, TrainingArguments

    usual = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 2}
    arguments = TrainingArguments(str(folder / name), max_steps=STEPS, save_strategy="no", learning_rate=0.01, **usual)
    trainer = Trainer(llama(), arguments, train_dataset=[{"input_ids": row, "labels": row} for row in tokens()])
    text = new_line(str(folder)).text()
    exchange = disttrain.attach(trainer, strategy="thin_link", join=text)
    trainer.add_callback(callback(on_step_begin=lambda state, _: stops and state.global_step == 10 and ask_to_stop(text)))
    trainer.train(resumes or None)
    return digest(trainer.model), trainer.state.global_step, exchange.summary()["status"]


def with_lightning(folder, name, stops=False, resumes=False):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network(0)

        def training_step(self, batch, _):
            if stops and self.global_step == 10:
                ask_to_stop(text)
            return loss_of(self.network, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(default_root_dir=folder / name, accelerator="cpu", max_epochs=1, **silent)
    text, module = new_line(str(folder)).text(), Module()
    exchange = disttrain.attach(trainer, strategy="thin_link", join=text)
    checkpoint = next((folder / name).glob("stopped-step=*.ckpt")) if resumes else None
    trainer.fit(module, torch.utils.data.DataLoader(torch.ones(STEPS * 2, 8), batch_size=2), ckpt_path=checkpoint)
    return digest(module), trainer.global_step, exchange.summary()["status"]


def whole_stopped_and_resumed(folder, train):
    as_a_site()
    return train(folder, "whole"), train(folder, "stopped", stops=True), train(folder, "stopped", resumes=True)


@pytest.mark.slow
@pytest.mark.parametrize("train", [with_a_trainer, with_lightning])
def test_a_trainer_that_saves_nothing_by_itself_saves_at_a_stop_and_continues_bitwise(launched, tmp_path, train):
    ((whole, stopped, resumed),) = launched(1, whole_stopped_and_resumed, tmp_path, train, timeout=140)
    assert 10 < stopped[1] < STEPS
    assert stopped[2] == "stopped"
    assert whole == resumed == (whole[0], STEPS, "finished")
