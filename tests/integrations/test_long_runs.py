"""Sites that go on for long, come late, or continue a run: nothing piles up, and nothing is lost."""

import gc
import os
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import disttrain
from disttrain.core.dtensors import gathered
from disttrain.core.hashes import sha256_of
from disttrain.hub.protocol import rules, snapshots
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store import joining
from disttrain.worlds.world import LaneThread
from tests.hub.store.memory import MemoryObjects, MemoryStore
from tests.integrations.hosts import llama, tokens
from tests.integrations.site_processes import as_a_site, ask_to_stop
from tests.integrations.sites import Site, line, line_in_memory, loss_of, network  # noqa: F401
from tests.optim.sharded_modules import mesh_of
from tests.waiting import wait_until

# --- threads and objects ---------------------------------------------------------------------------------------------


def test_a_lane_has_a_thread_only_while_it_has_jobs(line, monkeypatch):  # noqa: F811
    monkeypatch.setattr("disttrain.worlds.in_flight.IDLE_SECONDS", 0.01)
    before = set(threading.enumerate())

    def await_the_threads_end(_=None):
        wait_until(lambda: not any(isinstance(each, LaneThread) for each in set(threading.enumerate()) - before), seconds=10)

    site = Site(line, "north", steps=12, period=4).train(await_the_threads_end)
    assert (site.error, site.step) == (None, 12)
    await_the_threads_end()
    wait_until(lambda: set(threading.enumerate()) <= before, seconds=20)


COUNTED_ROUNDS = 50


def objects_that_grow(folder, settings):
    """Returns by how many the objects of each type have grown in both of two periods."""
    as_a_site()
    with pytest.MonkeyPatch.context() as patch:
        site = Site(line_in_memory(folder, patch), "north", steps=10**6, **settings)
        early, middle, late = (objects_after(site, 20 + number * COUNTED_ROUNDS) for number in range(3))
        site.exchange.finish()
    return (middle - early) & (late - middle)  # a cache of Python's may grow once


def objects_after(site, last_round):
    while site.world.log.last.number < last_round:
        site.make_step()
        site.exchange.validated(1.0, 10)
    site.exchange.attached.flush()
    gc.collect()
    return Counter([type(each).__name__ for each in gc.get_objects()])


@pytest.mark.parametrize(
    "settings",
    [
        {"strategy": "local_sgd", "period": 1},
        pytest.param({"strategy": "thin_link", "period": 4}, marks=pytest.mark.slow),
        pytest.param({"strategy": "auto", "pace": "auto"}, marks=pytest.mark.slow),
    ],
)
@pytest.mark.new_processes
def test_a_site_has_no_more_objects_after_many_rounds(launched, tmp_path, settings):
    """It counts all objects of a process. In that of the tests, earlier tests' threads may still be retrying a lost hub."""
    (grown,) = launched(1, objects_that_grow, tmp_path, settings, timeout=120)
    assert {kind: count for kind, count in grown.items() if count >= COUNTED_ROUNDS} == {}


# --- sharded sites ---------------------------------------------------------------------------------------------------


def sharded_or_whole(folder, seed):
    """The first two processes are a sharded site, and the third is one of its own."""
    number, model = as_a_site(), network()
    model[0].bias.data += 0.1 * seed(number)
    if number < 2:
        dist.init_process_group("gloo", init_method=f"file://{folder}/site", rank=number, world_size=2)
        fully_shard(model, mesh=mesh_of(2))
    return number, model, torch.optim.AdamW(model.parameters())


def make_step(model, optimizer):
    loss_of(model, torch.randn(8, 16)).backward()
    optimizer.step()
    optimizer.zero_grad()


def digest_of(model):
    return sha256_of({name: gathered(each.detach()) for name, each in model.named_parameters()})


def with_a_slow_newcomer(folder, text, strategy):
    """The run keeps 32 rounds for a snapshot, and makes more than that while the sharded site loads one."""
    number, model, optimizer = sharded_or_whole(folder, lambda number: number < 2)
    fetch, receive, loads = snapshots._fetch_piece, Log.receive, set()

    def fetch_slowly(log, order, *rest):
        loads.add(order.number)
        log.connection.wait_for(lambda: not log.is_wanted(order.number), 7)
        return fetch(log, order, *rest)

    def replay_slowly(log, round, guard=None):
        time.sleep(0.2 * (round is not None and round.round_keys.is_closed))
        return receive(log, round, guard)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rules, "LOADING_FACTOR", 4)
        patch.setattr(rules, "MOST_KEPT", 8)
        patch.setattr(snapshots, "_fetch_piece", fetch_slowly)
        patch.setattr(Log, "receive", replay_slowly)
        wait_until(lambda: number == 2 or (folder / "begun").exists())
        settings = {"period": 1} if strategy == "local_sgd" else {}
        exchange, has_asked = disttrain.attach(model, optimizer, strategy, steps=10**5, join=text, **settings), False
        while not exchange.should_stop:
            make_step(model, optimizer)
            time.sleep(0.01)
            (folder / "begun").touch()
            if number == 2 and not has_asked and len(exchange.attached.strategy.world.log.last.contributors) == 2:
                has_asked = True
                ask_to_stop(text)
        exchange.finish()
    return digest_of(model), len(loads)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["auto", "local_sgd"])
def test_a_sharded_newcomer_that_is_slower_than_the_run_gets_in(launched, tmp_path, strategy):
    text = joining.new_line(str(tmp_path / "store")).text()
    digests, loads = zip(*launched(3, with_a_slow_newcomer, tmp_path, text, strategy, timeout=120), strict=True)
    assert len(set(digests)) == 1
    assert 1 <= loads[0] <= 3


def after_a_sharded_first_site(folder, text):
    number, model, optimizer = sharded_or_whole(folder, lambda number: number == 2)
    wait_until(lambda: number < 2 or (folder / "begun").exists())
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=4, steps=8, join=text)
    if number < 2:
        model.load_state_dict({name: 0.5 * each for name, each in model.state_dict().items()})
    (folder / "begun").touch()
    first = digest_of(model)
    while not exchange.should_stop:
        make_step(model, optimizer)
    exchange.finish()
    return first, digest_of(model)


@pytest.mark.slow
def test_a_newcomer_begins_with_the_weights_that_a_sharded_first_site_has_loaded(launched, tmp_path):
    made = joining.new_line(str(tmp_path / "store"))
    with joining.open_store(made) as store:
        store.create("terms", RunTerms(least=2).encode())
    assert len(set(launched(3, after_a_sharded_first_site, tmp_path, made.text(), timeout=120))) == 1


# --- a site whose checkpoint is newer than the run -------------------------------------------------------------------


def with_run(text, folder, steps):
    settings = f"{{strategy: {{name: local_sgd, period: 4}}, training: {{steps: {steps}, resume: auto}}, checkpoint: {{every: 4}}"
    Path("script.yaml").write_text(settings + ", recording: {report: false}}")
    run = disttrain.Run.from_config("script.yaml", [f"run.directory={folder}"], join=text)
    model, optimizer = run.prepare(network())
    while not run.should_stop:
        make_step(model, optimizer)
        run.record(0.0)
    run.finish()


def with_a_trainer(text, folder, steps):
    from transformers import Trainer, TrainingArguments

    usual = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "per_device_train_batch_size": 2}
    arguments = TrainingArguments(folder, max_steps=steps, save_steps=4, save_total_limit=2, **usual)
    trainer = Trainer(llama(), arguments, train_dataset=[{"input_ids": row, "labels": row} for row in tokens()])
    disttrain.attach(trainer, strategy="local_sgd", period=4, join=text)
    trainer.train(next(map(str, Path(folder).glob("checkpoint-8")), None))


def site_with_checkpoints(folder, door, first_line, second_line):
    """The second process has trained alone, and then joins a run that the first one begins from nothing."""
    os.chdir(folder)
    if as_a_site() == 0:
        wait_until(Path("trained").exists)
        return door(second_line, "first", 24)
    door(first_line, "second", 12)
    Path("trained").touch()
    with joining.open_store(joining.JoinLine.parse(second_line)) as store:
        wait_until(lambda: store.get("run"))
    return door(second_line, "second", 24)


@pytest.mark.slow
@pytest.mark.parametrize(("door", "step"), [(with_run, 12), (with_a_trainer, 8)])
def test_a_newcomer_keeps_a_copy_of_a_checkpoint_with_later_rounds(launched, tmp_path, door, step):
    first, second = (joining.new_line(str(tmp_path / "store")) for _ in range(2))
    with joining.open_store(second) as store:
        store.create("terms", RunTerms(least=2).encode())
    launched(2, site_with_checkpoints, tmp_path, door, first.text(), second.text(), timeout=120)
    (kept,) = tmp_path.glob("*/**/kept-step-*/*")
    assert kept.relative_to(tmp_path).parts[0] == "second"
    assert (kept.parent.name, int(kept.name[-2:].lstrip("-"))) == (f"kept-step-{step}", step)
    assert any(kept.iterdir())
    assert not (kept.parent.parent / kept.name).exists()


def test_a_plain_loop_is_warned_of_its_later_rounds(line, monkeypatch, caplog):  # noqa: F811
    settings, states = {"strategy": "local_sgd", "period": 4, "steps": 12}, {}
    Site(line, "north", **settings).train(lambda site: states.update({site.step: site.exchange.state_dict()}))
    objects = MemoryObjects()
    monkeypatch.setattr(joining, "open_store", lambda _: MemoryStore(objects))
    MemoryStore(objects).create("terms", RunTerms(least=2).encode())
    first = Site(line, "south", **settings)
    first.exchange.load_state_dict(states[5])
    second = Site(line, "west", **settings)
    second.exchange.load_state_dict(states[7])
    assert "common rounds" not in caplog.text
    second.exchange.load_state_dict(states[8])
    assert "up to step 8, but site south has begun the run with those up to step 4" in caplog.text
    with ThreadPoolExecutor() as threads:
        assert [each.step for each in threads.map(Site.train, [first, second])] == [12, 12]
