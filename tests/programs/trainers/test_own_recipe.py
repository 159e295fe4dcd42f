"""Under the defaults, a Trainer trains on its own samples, with its own loss. Answers differ in length, and hosts in speed."""

import os
import time
from contextlib import nullcontext

import pytest
import torch
from torch.utils.data import SequentialSampler

import disttrain
from disttrain.cli.commands.stores import new_run
from tests.integrations.hosts import callback, digest, llama, quiet, rank
from tests.integrations.trainers import trainer
from tests.programs.unedited.attached import under_attach
from tests.sockets import bytes_sent

SAMPLES = 96
FAST_LINK = {"link": "100gbit", "step_time": "1s"}


def answers():
    """Returns rows whose answers have 2 or 30 tokens, in turn. A row begins with its number."""
    rows, dice = [], torch.Generator().manual_seed(0)
    for number in range(SAMPLES):
        tokens = torch.cat([torch.tensor([number]), torch.randint(8, (31,), generator=dice) + 8 * (number % 2)])
        rows.append({"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(32) < (30 if number % 2 else 2), -100)})
    return rows


def watched(folder, steps=-1, pause=0.0, learning_rate=1e-3, batch_size=1):
    """Returns a trainer, and the lists that get its samples and its gradients. Worker 1 sleeps four times as long."""
    model, seen, gradients = llama(), [], []
    settings = {"num_train_epochs": 1, "per_device_train_batch_size": batch_size, "max_grad_norm": 0, "save_strategy": "no"}
    each = trainer(folder, steps, parts={"model": model, "train_dataset": answers()}, learning_rate=learning_rate, **settings)
    each._get_train_sampler = SequentialSampler  # transformers 4 has no setting for that

    def note_samples(_, __, inputs):
        seen.extend(inputs["input_ids"][:, 0].tolist())
        time.sleep(pause * (4 if rank() else 1))

    def note_gradient(*_):
        gradients.append(torch.cat([parameter.grad.flatten() for parameter in model.parameters()]))

    model.register_forward_pre_hook(note_samples, with_kwargs=True)
    each.add_callback(callback(on_pre_optimizer_step=note_gradient))
    return each, seen, gradients


def error_of(gradient, exact):
    return float((gradient - exact).norm() / exact.norm())


def alone_and_under_the_command(folder, batch_size, *settings):
    quiet()
    os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    found = []
    for context, pause in (nullcontext(), 0.0), (under_attach(*settings, also=["transformers"]), 0.02):
        with context as words:
            each, seen, gradients = watched(folder, pause=pause, batch_size=batch_size)
            each.train()
        found.append((seen, gradients[0]))
    return *found, str(words)


@pytest.mark.new_processes
def test_the_command_keeps_the_samples_and_the_gradient(launched, tmp_path):
    """The error is that of rounding to four bits. With one row for each worker, it would be 10 to 13 %."""
    for (seen, exact), (ours, gradient), words in launched(2, alone_and_under_the_command, tmp_path, 3):
        assert ours == seen
        assert len(seen) == SAMPLES / 2
        assert 0 < error_of(gradient, exact) < 0.1
        assert "quantized on 2 workers" in words


def counted_and_sent(folder):
    quiet()
    os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    each, *_ = watched(folder, steps=24)
    exchange = disttrain.attach(each, strategy="quantized")
    counts = []
    each.add_callback(callback(on_step_end=lambda *_: counts.append((exchange.traffic.host_bytes, bytes_sent()))))
    each.train()
    (counted_before, sent_before), *_, (counted, sent) = counts
    return counted - counted_before, sent - sent_before, exchange.summary().get("program", {}).get("bytes", 0)


def test_a_trainers_bytes_are_the_kernels(launched, tmp_path):
    for counted, sent, of_the_trainer in launched(2, counted_and_sent, tmp_path):
        assert counted == pytest.approx(sent, rel=0.1)
        assert of_the_trainer < 0.05 * counted


@pytest.mark.slow
def test_under_rounds_a_slower_host_trains_on_all_of_its_samples(launched, tmp_path):
    rounds = "strategy.name=auto", "strategy.link=1mbit", "strategy.step_time=20ms"
    for (seen, _), (ours, _), words in launched(2, alone_and_under_the_command, tmp_path, 1, *rounds):
        assert ours == seen
        assert "auto has chosen thin_link" in words


def last_gradients(folder, strategy, settings):
    """Returns the gradient of step 8 without a strategy, and with one. No step moves the weights."""
    quiet()
    found = []
    for is_attached in (False, True):
        each, _, gradients = watched(folder, steps=8, learning_rate=0.0)
        if is_attached:
            disttrain.attach(each, strategy=strategy, **settings)
        each.train()
        found.append(gradients[-1])
    return found


def test_while_auto_averages_gradients_the_loss_is_the_trainers_own(launched, tmp_path):
    for exact, gradient in launched(2, last_gradients, tmp_path, "auto", FAST_LINK):
        assert error_of(gradient, exact) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["co2", "dpsgd"])
def test_inside_a_group_every_token_counts_alike(launched, tmp_path, strategy):
    """Each group has a long and a short answer, so the mean of the groups is the gradient of all."""
    (exact, first), _, (_, second), _ = launched(4, last_gradients, tmp_path, strategy, {"group_size": 2})
    assert error_of((first + second) / 2, exact) < 1e-5


def first_gradients_of_a_site(folder, line):
    """Workers 0 and 1 are one site, and worker 2 is another."""
    quiet()
    number = rank()
    if number == 2:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            os.environ.pop(name, None)
    else:
        os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    found = []
    for is_attached in (False, True):
        each, _, gradients = watched(folder / str(number // 2), steps=4)
        each.train_dataset = each.train_dataset[:2]  # whatever the site's order, its first step has both rows
        if is_attached:
            disttrain.attach(each, strategy="thin_link", period=2, join=line, site_name=f"site{number // 2}")
        each.train()
        found.append(gradients[0])
    return found


@pytest.mark.slow
def test_inside_a_site_every_token_counts_alike(launched, tmp_path, capsys):
    new_run(str(tmp_path / "store"), min_workers=2)
    line = capsys.readouterr().out.split()[0]
    for exact, gradient in launched(3, first_gradients_of_a_site, tmp_path, line)[:2]:
        assert error_of(gradient, exact) < 1e-5


# --- a run that has begun under auto -----------------------------------------------------------------------------------------


def of_transformers(folder, resumes):
    each = trainer(folder, steps=12, save_steps=9, save_strategy="no" if resumes else "steps")
    return each, lambda: each.train(resume_from_checkpoint=str(folder / "checkpoint-9") if resumes else None), each.model


def of_lightning(folder, resumes):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = llama()

        def training_step(self, tokens):
            return self.net(tokens, labels=tokens).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    os.environ["GROUP_RANK"] = str(rank())
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    each = lightning.Trainer(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_epochs=2, callbacks=[saving], **silent
    )
    module, loader = Module(), torch.utils.data.DataLoader([row["input_ids"] for row in answers()], batch_size=8)
    return each, lambda: each.fit(module, loader, ckpt_path=folder / "epoch=0.ckpt" if resumes else None), module


def begun_under_auto(folder, program):
    """Returns the digests of a run, and of its resumption under the command without a strategy."""
    quiet()
    os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    each, train, whole = program(folder, False)
    disttrain.attach(each, strategy="auto", **FAST_LINK)
    train()
    with under_attach(also=["transformers", "lightning"]) as words:
        _, train, resumed = program(folder, True)
        train()
    return digest(whole), digest(resumed), str(words)


@pytest.mark.slow
@pytest.mark.parametrize("program", [of_transformers, of_lightning])
def test_a_run_of_auto_goes_on_under_the_command_without_a_strategy(launched, tmp_path, program):
    for whole, resumed, words in launched(2, begun_under_auto, tmp_path, program):
        assert "the strategy stays auto" in words
        assert whole == resumed
