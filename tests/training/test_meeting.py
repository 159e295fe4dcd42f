"""Workers may differ in what does not matter; every other difference is named, on all of them. Whoever waits says for whom."""

import contextlib
import io
import os
import signal
import time
from datetime import timedelta
from threading import Thread
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.training.worker.handshake import meet, shared_settings
from disttrain.worlds.process import waiting
from disttrain.worlds.process.key_value_stores import default_store
from disttrain.worlds.process.network import NetworkRoute
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.rendezvous import Rendezvous, _meetings, connect_hosts, own_address
from disttrain.worlds.process.sharding import divide
from disttrain.worlds.traffic import compiling
from tests.training.small_run import train, write_config
from tests.waiting import wait_until


def refusal(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except UserError as error:
        return str(error)
    return ""


def meets_with_differences(config, folder):
    second = os.environ["RANK"] == "1"

    def meets(name, *on_second):
        overrides = [f"run.directory={folder / name}", *(on_second if second else ())]
        return refusal(meet, load_config(config, overrides).config, RankInfo.from_environment())

    found = {
        "harmless": meets("harmless", "launch.threads=1", "launch.interface=lo", "launch.timeout=77s", "recording.report=true"),
        "rate": meets("rate", "optimizer.lr=0.2"),
        "debug": meets("debug", "launch.debug=true"),
        "strategy": meets("strategy", "strategy.name=thin_link"),
    }
    release = torch.__version__.partition("+")[0]
    for name, version in {"build": f"{release}+cu130", "torch": "2.8.0"}.items():
        with patch("torch.__version__", version if second else torch.__version__):
            found[name] = meets(name)
    with patch("disttrain.__version__", "0.0.1" if second else disttrain.__version__):
        found["disttrain"] = meets("disttrain")
    return found


def test_only_real_differences_are_refused_and_by_their_keys(launched, tmp_path):
    found, other = launched(2, meets_with_differences, write_config(tmp_path), tmp_path)
    assert found == other
    assert found["harmless"] == found["build"] == ""
    assert found["rate"].startswith("workers 0 and 1 differ in optimizer.lr: 0.1 on ")
    assert ", 0.2 on " in found["rate"]
    assert "differ in launch.debug: false on " in found["debug"]
    assert "differ in strategy.name: ddp on " in found["strategy"]
    assert "and in" not in found["strategy"]
    assert "differ in torch: " in found["torch"]
    assert "differ in disttrain: " in found["disttrain"]


def test_data_and_weights_may_lie_elsewhere(tmp_path):
    def settings(place):
        overrides = [f"data={{name: text, paths: [{place}.txt]}}", f"training.initial_weights={place}"]
        return shared_settings(load_config(write_config(tmp_path), overrides).config)

    assert settings("here") == settings("there")


def trains_on_files(config, folder):
    rank = int(os.environ["RANK"])
    data = "data={{name: text, paths: [{}], sequence_length: 32, validation_ratio: 0.2}}"
    same, other = (data.format(folder / names[rank]) for names in (("a.txt", "b.txt"), ("a.txt", "c.txt")))
    steps = "training.steps=1"
    return refusal(train, config, folder / "same", same, steps), refusal(train, config, folder / "other", other, steps)


def test_the_samples_are_compared_and_not_their_files_names(launched, tmp_path):
    for name, word in {"a": "one", "b": "one", "c": "two"}.items():
        (tmp_path / f"{name}.txt").write_text(f"{word} line\n" * 1000)
    for same, other in launched(2, trains_on_files, write_config(tmp_path), tmp_path):
        assert same == ""
        assert "differ in the data" in other
        assert "a.txt" in other
        assert "c.txt" in other


def shards_other_data(folder):
    (config := folder / f"{os.environ['RANK']}.yaml").write_text("training: {steps: 2, batch_size: 2}\nrun: {name: script}")
    run = disttrain.Run.from_config(config, [f"run.directory={folder / 'run'}"])
    run.prepare(torch.nn.Linear(1, 1))
    return refusal(next, run.shard(torch.zeros(1500 - 500 * run.rank, 1)))


def test_a_scripts_data_sets_must_be_equally_long(launched, tmp_path):
    for said in launched(2, shards_other_data, tmp_path):
        assert "differ in the data: 1,500 samples on " in said
        assert ", 1,000 samples on " in said


def attaches_with_differences(world):
    def attach(strategy, lr=0.1, **settings):
        model = DistributedDataParallel(torch.nn.Linear(2, 1))
        return disttrain.attach(model, torch.optim.SGD(model.parameters(), lr=lr), strategy, **settings)

    period = refusal(attach, "local_sgd", period=2 + world.rank)
    rate = refusal(attach, "ddp", lr=0.1 * (1 + world.rank))
    return period, rate, attach("local_sgd", lr=0.1 * (1 + world.rank), seed=7 + world.rank).attached.strategy.seed


def test_attach_names_a_difference_too(workers):
    for period, rate, seed in workers(2, attaches_with_differences):
        assert "differ in strategy.period: 2 on " in period
        assert "differ in lr of the optimizer's group 0: 0.1 on " in rate
        assert seed == 7


def waits_for_the_last(world):
    waiting.WARN_AFTER_SECONDS = 1.0
    waiting.WaitWatch(world, ["a", "b", "c"])
    lane = world.lane("rounds")
    with contextlib.redirect_stderr(io.StringIO()) as said:
        world.mean(torch.ones(1, 1))
        if world.rank == 2:
            time.sleep(3)
        lane.mean(torch.ones(1, 1))
    return said.getvalue()


def test_a_worker_that_waits_names_the_late_one_and_not_those_that_wait_too(workers):
    first, second, _ = workers(3, waits_for_the_last)
    for said in (first, second):
        assert said.count(" s for worker 2 on c: slow, stuck, or cut off; it gives up after 30 s") == 1


def compiles_in_a_job(world, slow_workers):
    lane = world.lane("gradients")

    def job():
        if world.rank in slow_workers:
            with compiling.during():
                time.sleep(3)
        return lane.mean(torch.ones(1, 1))

    with patch.object(waiting, "WARN_AFTER_SECONDS", 1.0), contextlib.redirect_stderr(io.StringIO()) as said:
        waiting.WaitWatch(world, ["a", "b"])
        world.mean(torch.ones(1, 1))
        lane.start(job).take()
    return said.getvalue()


@pytest.mark.parametrize("slow_workers", [[0, 1], [1]])
def test_a_worker_that_compiles_says_so_and_nobody_blames_the_network(workers, slow_workers):
    for rank, said in enumerate(workers(2, compiles_in_a_job, slow_workers)):
        assert "network" not in said
        assert said.count(f"worker {rank} is compiling its compressor") == (rank in slow_workers)
        assert ("for worker 1 on b: slow" in said) == (rank not in slow_workers)


def waits_for_a_sharded_worker(world):
    leaders = divide(world, ["a", "b", "b"], world.timeout).leaders
    if leaders is None:
        return ""
    with patch.object(waiting, "WARN_AFTER_SECONDS", 1.0), contextlib.redirect_stderr(io.StringIO()) as said:
        waiting.WaitWatch(leaders, ["a", "b"])
        if leaders.rank == 1:
            time.sleep(3)
        leaders.mean(torch.ones(1, 1))
    return said.getvalue()


def test_a_sharded_worker_is_named_with_all_of_its_processes(workers):
    assert " s for worker 1 on b (ranks 1, 2): slow, stuck, or cut off" in workers(3, waits_for_a_sharded_worker)[0]


def is_frozen_while_it_waits(world):
    frozen = world.exchange_metadata({"process": os.getpid()})[1]["process"]
    with patch.object(waiting, "WARN_AFTER_SECONDS", 2.0), contextlib.redirect_stderr(io.StringIO()) as said:
        waiting.WaitWatch(world, ["a", "b"])
        world.mean(torch.ones(1, 1))
        if world.rank == 0:
            time.sleep(0.3)
            os.kill(frozen, signal.SIGSTOP)
            time.sleep(2.5)
            os.kill(frozen, signal.SIGCONT)
            time.sleep(0.5)
        world.mean(torch.ones(1, 1))
    return said.getvalue()


def test_a_worker_that_wakes_from_a_freeze_blames_no_other(workers):
    said = workers(2, is_frozen_while_it_waits)[1]
    assert "worker 1 has stood still for " in said
    assert "has waited" not in said


def test_a_worker_that_does_not_start_is_named(monkeypatch, capsys):
    monkeypatch.setattr(waiting, "WARN_AFTER_SECONDS", 0.0)
    with pytest.raises(RuntimeError, match=r"Timed out waiting \d+ s for worker 1, worker 2 to start"):
        Rendezvous(dist.HashStore(), 0, range(3), timedelta(seconds=0.3))
    assert "s for worker 1, worker 2 to start" in capsys.readouterr().err


def test_restarted_workers_hear_nothing_of_their_earlier_start():
    store, received = dist.HashStore(), {}

    def start(rank, number):
        received[rank] = Rendezvous(store, rank, range(2), timedelta(seconds=30)).gather({"start": number})

    for number in range(2):
        threads = [Thread(target=start, args=(rank, number)) for rank in range(2)]
        for thread in threads:
            _meetings.clear()  # as in a new process
            thread.start()
            wait_until(lambda: _meetings, pause=0.001)
            time.sleep(0.05)
        for thread in threads:
            thread.join()
        assert received == dict.fromkeys(range(2), [{"start": number}] * 2)


def meets_another_release(world, theirs):
    """Worker 1 begins as another release does."""
    rendezvous = Rendezvous(default_store(), world.rank, range(2), timedelta(seconds=30))
    if world.rank == 0:
        return refusal(connect_hosts, rendezvous)
    rendezvous.gather({"host": "forgotten", "route": None} | theirs)
    return rendezvous.gather({})[0]["fault"]


@pytest.mark.parametrize(("theirs", "named"), [({}, "0.4.0 or earlier"), ({"release": "9.1.0"}, "9.1.0")])
def test_a_host_with_another_release_is_named_on_both_hosts(workers, theirs, named):
    ours, other = workers(2, meets_another_release, theirs)
    assert f"workers 0 and 1 differ in disttrain: {disttrain.__version__} on " in ours
    assert f", {named} on forgotten. Install the same version on every host" in ours
    assert other == ours


def test_the_first_host_takes_the_address_at_which_it_was_reached_or_else_its_route_back(monkeypatch):
    monkeypatch.setattr("disttrain.worlds.process.rendezvous.interface_of", {"198.18.1.2": "eth0"}.get)
    monkeypatch.setattr("disttrain.worlds.process.rendezvous.route_to", lambda target: NetworkRoute("10.0.0.5", target))
    own = NetworkRoute("127.0.0.1", "127.0.1.1")
    direct, through_a_cloud = NetworkRoute("198.18.2.2", "198.18.1.2"), NetworkRoute("198.18.2.2", "203.0.113.7")
    assert own_address(own, [own, direct], one_host=False) == "198.18.1.2"
    assert own_address(own, [own, through_a_cloud], one_host=False) == "10.0.0.5"
    assert own_address(direct, [own, direct], one_host=False) == "198.18.2.2"
    assert own_address(own, [own, own], one_host=True) == "127.0.0.1"
    assert own_address(own, [own, own], one_host=False) is None
