"""Sites of one, two and three processes in one run: with snapshots both ways, an outage, spoiled weights and a death."""

import math
import os
import time

import pytest
import torch
import torch.distributed as dist

import disttrain
from disttrain.cli import main
from disttrain.core.dtensors import gathered, shard_of
from disttrain.core.hashes import sha256_of
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.hub.private.owner import invite
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, new_private_line
from disttrain.launch.coordinator import coordinate
from disttrain.optim import COSMOS, Muon, build_param_groups
from tests.faults import cut_the_link
from tests.integrations.hosts import said
from tests.integrations.site_processes import loss_of, network
from tests.waiting import wait_until

STEPS = 200
OPTIMIZERS = {
    "adamw": lambda groups: torch.optim.AdamW(groups, lr=0.005),
    "muon": lambda groups: Muon(groups, lr=0.02),
    "cosmos": lambda groups: COSMOS(groups, lr=0.03, rank=1),
}
pytestmark = [pytest.mark.slow, pytest.mark.multiprocess]


def process(folder, line, rank, size, kind, fault, seed, strategy, pace):
    """Goes slowly while it is alone. Its ``fault`` comes a few steps after the file ``go`` does."""
    from torch.distributed.fsdp import fully_shard

    os.chdir(folder)
    torch.set_num_threads(1)
    words, model = said(), network(seed)
    model[2].bias.requires_grad_(False).copy_(torch.linspace(-0.1, 0.1, 32))
    if size > 1:
        dist.init_process_group("gloo", init_method=f"file://{folder}/group{size}", rank=rank, world_size=size)
        for part in (model[2], model):
            fully_shard(part)
    optimizer = OPTIMIZERS[kind](build_param_groups(model))
    exchange = disttrain.attach(model, optimizer, strategy, steps=STEPS, join=line, pace=pace)
    world, since_go = hub_of(exchange.attached.world), 0
    if fault == "outage" and not rank:
        cut_the_link(world, lambda: 5 < since_go <= 55)
    torch.manual_seed(os.getpid())
    while not exchange.should_stop:
        since_go += (folder.parent / "go").exists()
        if not rank:
            (folder / f"{size} among {len(world.log.last.contributors)}").touch()
            time.sleep(0.05 if since_go and size > 1 else 0.15 if since_go else 0.4)
        loss_of(model, torch.randn(32, 8)).backward()
        if (fault, rank, since_go) == ("nan", 1, 5):
            shard_of(model[0].weight).fill_(math.nan)
        optimizer.step()
        optimizer.zero_grad()
        if exchange.step % 25 == 0:
            with exchange.exported(), torch.no_grad():
                assert model(torch.ones(1, 8)).isfinite()
    exchange.finish()
    loss = loss_of(model, torch.randn(256, 8)).item()
    digest = sha256_of({name: gathered(each) for name, each in model.state_dict().items()})
    torch.save(exchange.summary() | {"loss": loss, "digest": digest, "said": words(), "site": exchange.site}, f"{rank}.pt")
    if size > 1:
        dist.barrier()


class Sites:
    def __init__(self, server, folder):
        self.server, self.folder, self.line, self.processes = server, folder, new_line(str(folder / "store")).text(), {}

    def start(self, name, size, kind, fault=None, seed=None, strategy="auto", pace="auto"):
        """Returns once a round has had all sites."""
        (folder := self.folder / name).mkdir(exist_ok=True)
        rest = size, kind, fault, size if seed is None else seed, strategy, pace
        self.processes[name] = [
            self.server.Process(target=process, args=(folder, self.line, rank, *rest)) for rank in range(size)
        ]
        for each in self.processes[name]:
            each.start()
        self._wait_until((folder / f"{size} among {len(self.processes)}").exists)

    @property
    def everybody(self):
        return [each for processes in self.processes.values() for each in processes]

    def _wait_until(self, holds):
        wait_until(lambda: holds() or any(each.exitcode for each in self.everybody), seconds=200)
        assert not any(each.exitcode for each in self.everybody)

    def finish(self):
        (self.folder / "go").touch()
        self._wait_until(lambda: not any(each.is_alive() for each in self.everybody))
        results = [torch.load(self.folder / name / "0.pt") for name in self.processes]
        assert len({each["digest"] for each in results}) == 1
        assert all((each["status"], each["steps"]) == ("finished", STEPS) and each["loss"] < 1 for each in results)
        return results


@pytest.fixture
def sites(server, tmp_path):
    sites = Sites(server, tmp_path)
    yield sites
    for each in sites.everybody:
        each.kill()


def test_sites_of_two_one_and_three_processes_end_with_one_model(sites):
    for name, size in (("a", 2), ("b", 1), ("c", 3)):
        sites.start(name, size, "muon")
    assert all("has loaded the state" in each["said"] for each in sites.finish()[1:])


def test_sharded_and_whole_sites_hand_each_other_their_optimizers_state(sites):
    for name, size in (("a", 2), ("b", 1), ("c", 3)):
        sites.start(name, size, "muon", strategy="compressed")
    results = sites.finish()
    assert all("has loaded the state" in each["said"] and "replaced by it" not in each["said"] for each in results[1:])


def test_a_coordinator_serves_sites_of_any_number_of_processes(sites):
    coordinator = sites.server.Process(target=coordinate, args=(JoinLine.parse(sites.line),), daemon=True)
    coordinator.start()
    for name, size in (("a", 3), ("b", 1), ("c", 2)):
        sites.start(name, size, "muon")
    results = sites.finish()
    assert "sites download their mean" in results[0]["said"]
    assert not any("coordinator is gone" in each["said"] for each in results)
    coordinator.join(30)
    assert coordinator.exitcode == 0


def test_sharded_sites_take_part_in_a_private_run_with_a_robust_mean(sites, tmp_path):
    with OwnHub("127.0.0.1", tmp_path / "hub") as hub:
        owner = new_private_line(hub.address, 1)
        coordinator = sites.server.Process(target=main, args=(["coordinate", owner.text(), "--mean", "clipped"],), daemon=True)
        coordinator.start()
        for name, size in (("a", 2), ("b", 1), ("c", 2)):
            sites.line = invite(owner, name).text()
            sites.start(name, size, "muon")
        sites.finish()
        coordinator.join(30)
    assert coordinator.exitcode == 0


def test_a_sharded_site_trains_through_an_outage(sites):
    sites.start("a", 1, "adamw", "outage")
    sites.start("b", 2, "adamw", "outage", seed=1)
    sharded = sites.finish()[1]
    assert sharded["late_steps"] > 25
    assert "has the run's first weights" in sharded["said"]


def test_a_site_with_one_spoiled_shard_is_left_out_and_recovers(sites):
    sites.start("a", 1, "adamw", pace="equal")  # on a busy machine, b would skip its steps, and send no update to refuse
    sites.start("b", 2, "adamw", "nan", pace="equal")
    assert [each["recoveries"] for each in sites.finish()] == [0, 1]


def test_a_site_whose_process_is_killed_comes_back_with_another_number_of_processes(sites):
    sites.start("a", 1, "cosmos")
    sites.start("b", 2, "cosmos")
    survivor, victim = sites.processes["b"]
    victim.kill()
    wait_until(lambda: survivor.exitcode)
    sites.start("b", 3, "cosmos")
    first, second = sites.finish()
    assert (second["site"], first["lost_workers"]) == (1, {})
