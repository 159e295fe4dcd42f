"""Two sites lose their links, each until it has made 40 more steps. So one that waits never gets its link back."""

import math
import os
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn

import disttrain
from disttrain.optim import MuonConfig
from tests.faults import cut_the_link
from tests.integrations.hosts import digest
from tests.integrations.site_processes import as_a_site, line as line, loss_of, network, wait_for_the_first
from tests.training.small_run import summary_of

STEPS, STEPS_ALONE = 260, 40
pytestmark = pytest.mark.slow


class Outage:
    """Is called in each step of a site. It begins once a round has had both sites."""

    def __init__(self, folder, number, is_first):
        (folder / str(number)).mkdir()
        os.chdir(folder / str(number))
        self.folder, self.steps = folder, 0
        if not is_first:
            wait_for_the_first(folder)

    def __call__(self, world):
        if not world.elastic:
            return
        (self.folder / "join now").touch()
        if not self.steps and len(world.log.last.contributors) < 2:
            time.sleep(0.4)
            return
        if not self.steps:
            cut_the_link(world, lambda: 5 < self.steps <= 5 + STEPS_ALONE)
        self.steps += 1
        time.sleep(0.06)


def outcome(module, step, summary):
    return digest(module), step, loss_of(module.float(), torch.randn(256, 8)).item(), summary


def in_a_plain_loop(folder, line, first_site_has=1, is_spoiled=False):
    number = as_a_site()
    outage = Outage(folder, number, number < first_site_has)
    model = module = network(seed=number)
    if number < first_site_has > 1:
        dist.init_process_group("gloo", init_method=f"file://{folder}/site", rank=number, world_size=first_site_has)
        model = nn.parallel.DistributedDataParallel(module)
    optimizer = MuonConfig(lr=0.02).build(module)
    exchange = disttrain.attach(model, optimizer, "auto", steps=STEPS, join=line)
    while not exchange.should_stop:
        outage(exchange.attached.strategy.world)
        if is_spoiled and (number, outage.steps) == (1, 10):
            module[0].weight.data.fill_(math.nan)
        with torch.autocast("cpu", enabled=number == first_site_has):
            loss = loss_of(model, torch.randn(32, 8))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return outcome(exchange.finish(), exchange.step, exchange.summary())


def with_run(folder, line, *settings):
    number = as_a_site()
    outage = Outage(folder, number, not number)
    config = folder / f"{number}.yaml"
    config.write_text(f"strategy: {{name: auto}}\noptimizer: {{name: adamw, lr: 0.005}}\ntraining: {{steps: {STEPS}}}")
    run = disttrain.Run.from_config(config, ["recording.report=false", "checkpoint.every=25", *settings], join=line)
    model, optimizer = run.prepare(network(seed=number))
    for x in run.shard(torch.randn(512 * (1 + number), 8)):
        outage(run.world)
        loss = loss_of(model, x)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        run.record(loss, len(x))
        if run.step % 30 == 0:
            run.mean(number)
    return outcome(run.finish(), run.step, summary_of(folder / f"{number}/runs/{number}"))


def with_lightning(folder, line):
    import lightning

    number = as_a_site()
    outage = Outage(folder, number, not number)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network(seed=number)

        def training_step(self, batch, _):
            assert self.lr_schedulers().last_epoch == self.global_step
            outage(exchange.attached.strategy.world)
            return loss_of(self.network, batch)

        def validation_step(self, batch, _):
            self.log("val_loss", loss_of(self.network, batch))

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.005)
            return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer), "interval": "step"}]

    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(accelerator="cpu", max_steps=STEPS, **silent)
    exchange, module = disttrain.attach(trainer, strategy="auto", join=line), Module()
    trainer.fit(module, *(torch.utils.data.DataLoader(torch.randn(size, 8), batch_size=16) for size in (400, 32)))
    return outcome(module.network, trainer.global_step, exchange.summary())


CASES = {
    "a site of two processes": (3, in_a_plain_loop, 2),
    "a site that breaks meanwhile": (2, in_a_plain_loop, 1, True),
    "Run": (2, with_run),
    "Run with own data": (2, with_run, "training.own_data=true"),
    "Lightning": (2, with_lightning),
}


@pytest.mark.parametrize("case", CASES)
def test_sites_train_through_an_outage_and_end_with_one_model(launched, tmp_path, line, case):
    processes, site, *arguments = CASES[case]
    digests, steps, losses, summaries = zip(*launched(processes, site, tmp_path, line, *arguments), strict=True)
    assert len(set(digests)) == 1
    assert set(steps) == {STEPS}
    assert max(losses) < 1, "it begins at 8"
    assert summaries[0]["late_steps"] > STEPS_ALONE / 2
    assert (summaries[0]["recoveries"], summaries[-1]["recoveries"]) == (0, "breaks" in case)
