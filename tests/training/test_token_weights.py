"""Every token of a batch counts alike, however many workers and passes share it."""

import json

import pytest
import torch
from safetensors.torch import load_file

from disttrain.config import load_config
from disttrain.recording.run_folder import RunFolder, read_metrics
from disttrain.simulation.in_process import first_model
from disttrain.simulation.run import Simulation
from disttrain.tasks.data import make_order
from disttrain.training.worker.own_data import OwnOrder
from disttrain.worlds.process.shutdown import StopRequest
from tests.training.small_run import train

CONFIG = """
model: {name: gpt, width: 8, layers: 1, heads: 2}
data: {name: answers, paths: [ROWS], sequence_length: 40, validation_ratio: 0.2}
optimizer: {name: sgd, lr: 0.1, momentum: 0}
training: {steps: 2, batch_size: 8, clip_norm: null, validate_every: 0, validation_batches: 1, shares: equal}
recording: {report: false}
"""
COMPRESSED = "strategy={name: compressed, compressor: {name: top_k, ratio: 1.0}}"
TWO_PASSES = "training.gradient_accumulation=2"


@pytest.fixture
def config(tmp_path):
    rows = [{"prompt": f"{number}?", "completion": "abc"[number % 3] * (1 + number * 7 % 30)} for number in range(60)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "run.yaml").write_text(CONFIG.replace("ROWS", str(tmp_path / "rows.jsonl")))
    return tmp_path / "run.yaml"


def simulated(config, name, workers, *overrides, method="loop"):
    folder = RunFolder(config.parent / name)
    folder.claim(resume=False)
    return Simulation(load_config(config, overrides), workers, folder, StopRequest(), method).run()


def weights(config, name):
    return load_file(config.parent / name / "model.safetensors")


def last_loss(config, name):
    return list(read_metrics(config.parent / name / "metrics.jsonl"))[-1]["loss"]


def assert_is_plain_sgd(config, name, own_workers=0):
    """Compares a run with torch's SGD on whole batches. With ``own_workers``, so many have drawn their own samples."""
    settings = load_config(config).config
    corpus = settings.build_corpus()
    module = first_model(settings, corpus.task)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    orders = [OwnOrder(corpus.train, own_workers, 0, worker) for worker in range(own_workers)]
    losses = []
    for step in range(2):
        parts = [
            each.batch(step, 8, torch.tensor([0]))[0] for each in orders or [make_order(settings.partition, corpus.train, 1, 0)]
        ]
        inputs, targets = corpus.train.batch(torch.cat(parts))
        losses.append(torch.nn.functional.cross_entropy(module(inputs).flatten(0, 1), targets.flatten()))
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
    torch.testing.assert_close(weights(config, name), module.state_dict(), atol=1e-6, rtol=0)
    assert last_loss(config, name) == pytest.approx(sum(losses).item() / 2, abs=1e-5)


@pytest.mark.parametrize(
    ("workers", "overrides", "method"),
    [(1, [TWO_PASSES], "loop"), (4, [TWO_PASSES], "vmap"), (2, [TWO_PASSES, "training.shares=[5, 3]"], "loop")],
)
def test_simulated_workers_and_passes_make_the_step_of_the_whole_batch(config, workers, overrides, method):
    simulated(config, "run", workers, *overrides, method=method)
    assert_is_plain_sgd(config, "run")


def test_real_workers_make_it_too_and_equal_their_simulation(launched, config):
    (digest, _), _ = launched(2, train, config, config.parent / "real", TWO_PASSES)
    assert_is_plain_sgd(config, "real")
    assert simulated(config, "rows", 2, TWO_PASSES)["weights_sha256"] == digest


@pytest.mark.slow
def test_the_workers_of_a_host_with_its_own_data_share_a_batch(launched, config):
    launched(2, train, config, config.parent / "real", "training.own_data=true")
    assert_is_plain_sgd(config, "real", own_workers=2)


@pytest.mark.slow
def test_the_processes_of_a_sharded_worker_share_a_batch(launched, config):
    launched(2, train, config, config.parent / "real", "training.sharding=fsdp", TWO_PASSES)
    assert_is_plain_sgd(config, "real")


def site(config, directory):
    RunFolder(directory).claim(resume=True)  # as the launcher does
    train(config, directory, COMPRESSED)


@pytest.mark.slow
def test_the_workers_of_an_elastic_run_share_a_batch(elastic, config):
    run = elastic(2, site, config, config.parent / "real")
    assert run.results().keys() == {0, 1}, run.accounts()
    simulated(config, "rows", 2, COMPRESSED)
    torch.testing.assert_close(weights(config, "real"), weights(config, "rows"), atol=1e-6, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("inner", ["ddp", "zero1", "fsdp"])
def test_under_rounds_each_group_has_a_batch_of_its_own(launched, config, inner):
    rounds = ("strategy.name=local_sgd", "strategy.period=2")
    launched(4, train, config, config.parent / "real", *rounds, "strategy.group_size=2", f"strategy.inner={inner}")
    simulated(config, "rows", 4, *rounds, "strategy.group_size=2")
    simulated(config, "two", 2, *rounds)
    torch.testing.assert_close(
        [weights(config, "real"), weights(config, "rows")], [weights(config, "two")] * 2, atol=1e-6, rtol=0
    )


@pytest.mark.slow
def test_probed_losses_count_by_their_tokens(launched, config):
    (digest, _), _ = launched(2, train, config, config.parent / "real", "strategy.name=one_byte", "optimizer.lr=1e-9")
    assert simulated(config, "rows", 2, "strategy.name=one_byte", "optimizer.lr=1e-9")["weights_sha256"] == digest
    simulated(config, "one", 1, "strategy.name=one_byte", "optimizer.lr=1e-9")
    assert last_loss(config, "real") == pytest.approx(last_loss(config, "one"), abs=1e-5)
