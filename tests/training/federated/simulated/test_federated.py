"""``disttrain federated``: a run from a config, its records, what it refuses, and going on with it."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, dropout

from disttrain.config import ConfigError, load_config
from disttrain.core.errors import install_hint
from disttrain.recording.display import Display
from disttrain.recording.run_folder import read_metrics
from disttrain.tasks.data import LabelledDataset
from disttrain.tasks.objectives import Classification
from disttrain.training.federated.simulated.model_problem import ModelProblem
from tests.simulation.commands import algorithm, config as config, federate
from tests.simulation.odd_models import Branches
from tests.training.small_run import summary_of

D = 64 * 16 + 16 + 16 * 10 + 10


ALGORITHMS = {
    "fedavg": (*algorithm("fedavg"), "federated.momentum=0.5"),
    "fedprox": algorithm("fedprox", "mu=0.5"),
    "fedavgm": algorithm("fedavgm"),
    "fedadam": algorithm("fedadam"),
    "fedadagrad": algorithm("fedadagrad"),
    "fedyogi": algorithm("fedyogi"),
    "scaffold": algorithm("scaffold"),
    "scallion": algorithm("scallion", "compressor={name: rand_k, ratio: 0.1, unbiased: true}"),
    "scafcom": algorithm("scafcom", "compressor={name: top_k, ratio: 0.1}"),
    "fedamd": algorithm("fedamd", "probability=0.4"),
    "fedamd_sequential": algorithm("fedamd_sequential"),
    "mifa": algorithm("mifa"),
    "feddyn": algorithm("feddyn"),
    "fedpage": algorithm("fedpage", "probability=0.3"),
    "rerce": (*algorithm("rerce", "rho=0.1"), "federated.noise.up=1e-6"),
    "rerce_continual": (*algorithm("rerce_continual", "rho=0.1"), "federated.noise.down=1e-6"),
    "curriculum": ("federated.ordering.name=curriculum", "federated.participation.name=curriculum"),
    "anti_curriculum": ("federated.ordering.name=anti_curriculum", "federated.participation.name=anti_curriculum"),
    "random order": (*algorithm("mifa"), "federated.ordering={name: random, pacing: {until: 0.5}}"),
}


@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.slow
def test_every_algorithm_learns_and_resumes_bitwise(config, tmp_path, name):
    faults = (
        "federated.dropout=0.2",
        "federated.latency={seconds: 1s, client_spread: 0.5}",
        "checkpoint.every=5",
        "training.validate_every=2",
    )
    options = (*ALGORITHMS[name], *faults, "federated.engine=batched")
    assert federate(config, tmp_path / "whole", *options) == 0
    assert federate(config, tmp_path / "halves", *options, "training.stop_after=7") == 0
    assert summary_of(tmp_path / "halves")["status"] == "stopped"
    assert federate(config, tmp_path / "halves", *options, "training.resume=auto") == 0
    whole, halves = summary_of(tmp_path / "whole"), summary_of(tmp_path / "halves")
    assert whole["weights_sha256"] == halves["weights_sha256"]
    varying = ("seconds", "peak_memory_bytes", "final_loss")  # the loss is since the last record, of which there is one more
    assert {k: v for k, v in whole.items() if k not in varying} == {k: v for k, v in halves.items() if k not in varying}
    first = next(read_metrics(tmp_path / "whole" / "metrics.jsonl"))
    assert whole["validation_loss"] < first["validation_loss"]


def test_the_run_folder_tells_what_was_done(config, tmp_path):
    assert federate(config, tmp_path / "run", "training.validate_every=6", "checkpoint.every=5") == 0
    records = list(read_metrics(tmp_path / "run" / "metrics.jsonl"))
    assert [record["step"] for record in records] == [4, 6, 8, 12]
    assert [record["step"] for record in records if "validation_accuracy" in record] == [6, 12]
    last, summary = records[-1], summary_of(tmp_path / "run")
    assert last["bytes_up"] == last["bytes_down"] == 12 * 6 * D * 4
    assert last["gradient_evaluations"] == 12 * 6 * 3 * 4
    assert (last["clients_used"], last["clients_lost"], last["virtual_seconds"]) == (72, 0, 36.0)
    assert (summary["status"], summary["mode"], summary["steps"], summary["algorithm"]) == ("finished", "federated", 12, "fedavg")
    assert summary["validation_accuracy"] == last["validation_accuracy"]
    assert sum(each.numel() for each in load_file(tmp_path / "run" / "model.safetensors").values()) == D
    assert sorted(path.name for path in (tmp_path / "run" / "checkpoints").iterdir()) == ["step_00000010", "step_00000012"]
    again = load_config(tmp_path / "run" / "config.yaml").config
    assert again.federated == load_config(config).config.federated
    assert "round 12/12" in (tmp_path / "run" / "logs" / "console.log").read_text()


def test_the_screen_explains_the_engine_and_its_bar_counts_every_round(config, tmp_path, monkeypatch, capsys):
    shown = []
    monkeypatch.setattr(Display, "advance", lambda display, step: shown.append(f"{display.step_name} {step}"))
    assert federate(config, tmp_path / "run", "federated.engine=serial") == 0
    assert shown == [f"round {number}" for number in range(13)]
    assert "engine    serial, one client after another: as asked" in capsys.readouterr().out


def test_engines_agree(config, tmp_path):
    options = algorithm("scaffold")
    for engine in ("serial", "batched"):
        assert federate(config, tmp_path / engine, *options, f"federated.engine={engine}") == 0
    serial, batched = (load_file(tmp_path / engine / "model.safetensors") for engine in ("serial", "batched"))
    for name, weights in serial.items():
        torch.testing.assert_close(weights, batched[name], rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", ["fedavg", "scafcom", "fedamd"])
def test_a_models_blocks_have_the_same_bits_alone_and_together(config, tmp_path, monkeypatch, name):
    options = (
        *ALGORITHMS[name],
        "federated.engine=batched",
        "federated.block_size=2",
        "federated.cohort=7",
        "federated.rounds=6",
    )
    assert federate(config, tmp_path / "together", *options) == 0
    monkeypatch.setattr("disttrain.training.federated.simulated.run.MOST_TOGETHER", 0)
    assert federate(config, tmp_path / "alone", *options) == 0
    assert summary_of(tmp_path / "together")["weights_sha256"] == summary_of(tmp_path / "alone")["weights_sha256"]


def test_late_and_lost_clients_are_counted(config, tmp_path):
    options = ("federated.dropout=0.3", "federated.waiting={name: deadline, seconds: 4s}",
               "federated.latency={seconds: 1s, client_spread: 0.5}")  # fmt: skip
    assert federate(config, tmp_path / "run", *options) == 0
    summary = summary_of(tmp_path / "run")
    assert summary["clients_used"] + summary["clients_lost"] == 72
    assert 10 < summary["clients_lost"] < 50
    assert summary["bytes_up"] == summary["clients_used"] * D * 4
    assert summary["bytes_down"] == 72 * D * 4
    assert summary["virtual_seconds"] <= 48


def test_a_trace_tells_who_is_there(config, tmp_path, capsys):
    trace = tmp_path / "trace.csv"
    trace.write_text("client,from,until\n" + "".join(f"{client},0,{6 + client}\n" for client in range(4)))
    assert federate(config, tmp_path / "run", f"federated.participation={{name: trace, path: {trace}}}") == 0
    summary = summary_of(tmp_path / "run")
    assert (summary["clients_used"], summary["void_rounds"]) == (6 + 7 + 8 + 9, 3)
    trace.write_text("client,from,until\n20,0,5\n")
    assert federate(config, tmp_path / "other", f"federated.participation={{name: trace, path: {trace}}}") == 2
    assert "names client 20, and there are clients 0 to 19" in capsys.readouterr().err


def test_an_expert_orders_samples(config, tmp_path, capsys):
    assert federate(config, tmp_path / "expert") == 0
    by_expert = f"federated.ordering={{name: curriculum, expert: {tmp_path / 'expert'}}}"
    assert federate(config, tmp_path / "run", by_expert, "federated.rounds=40") == 0
    scored = summary_of(tmp_path / "run")["samples_scored"]
    assert 31 * 6 * 60 < scored < 32 * 6 * 80, "in each of the first 32 rounds, those of six clients, who own 71 each"
    assert f"and losses of {scored:,}" in capsys.readouterr().out
    assert federate(config, tmp_path / "run", by_expert.replace("expert}", "run}"), "training.resume=auto") == 2
    assert "federated.ordering.expert: " in capsys.readouterr().err
    assert federate(config, tmp_path / "other", by_expert, "model.hidden=[8]") == 2
    error = capsys.readouterr().err
    assert "federated.ordering.expert=" in error
    assert "they are of another model" in error


def losses_of(module, inputs, targets):
    """On single samples, as a client with all of them sees them."""
    problem = ModelProblem(module, Classification(), LabelledDataset(inputs, targets), [np.arange(len(inputs))], 0, 2)
    return problem, problem.sample_losses(problem.start[None], torch.tensor([0]))[0]


def test_a_constant_buffer_with_nan_is_not_refused_as_changed():
    module, inputs, targets = nn.Linear(4, 10), torch.ones(7, 4), torch.arange(7)
    _, expected = losses_of(module, inputs, targets)
    module.register_buffer("missing", torch.tensor([1.0, torch.nan]))
    assert torch.equal(losses_of(module, inputs, targets)[1], expected)


def test_losses_of_samples_are_those_of_evaluation_whether_vmap_can_or_not():
    inputs, targets = torch.randn(7, 1, 8, 8), torch.arange(7)
    for module in (nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.Dropout(0.5)), Branches()):
        problem, losses = losses_of(module, inputs, targets)
        module.eval()
        expected = torch.stack([cross_entropy(module(inputs[i : i + 1]), targets[i : i + 1]) for i in range(7)])
        torch.testing.assert_close(losses, expected.detach())
        assert problem._scores_at_once != isinstance(module, Branches)


def test_a_model_that_draws_even_in_evaluation_is_scored_alike_each_time():
    class Forgetful(nn.Linear):
        def forward(self, x):
            return dropout(super().forward(x.flatten(1)), 0.5)

    problem, first = losses_of(Forgetful(64, 10), torch.randn(5, 1, 8, 8), torch.arange(5))
    before = torch.get_rng_state()
    assert torch.equal(first, problem.sample_losses(problem.start[None], torch.tensor([0]))[0])
    assert torch.equal(before, torch.get_rng_state())


def test_a_model_with_dropout_draws_by_round_and_client(config, tmp_path):
    options = ("model.dropout=0.3",)
    assert federate(config, tmp_path / "whole", *options) == 0
    assert federate(config, tmp_path / "halves", *options, "training.stop_after=5") == 0
    assert federate(config, tmp_path / "halves", *options, "training.resume=auto") == 0
    assert summary_of(tmp_path / "whole")["weights_sha256"] == summary_of(tmp_path / "halves")["weights_sha256"]
    assert summary_of(tmp_path / "whole")["engine"] == "serial"


def test_a_signal_stops_and_saves(config, tmp_path, monkeypatch):
    assert federate(config, tmp_path / "whole", "federated.engine=batched") == 0
    asked = iter([False] * 5)
    monkeypatch.setattr("disttrain.worlds.process.shutdown.StopRequest.__bool__", lambda self: next(asked, True))
    assert federate(config, tmp_path / "halves", "federated.engine=batched") == 143
    monkeypatch.undo()
    assert summary_of(tmp_path / "halves")["steps"] == 5
    assert federate(config, tmp_path / "halves", "federated.engine=batched", "training.resume=auto") == 0
    assert summary_of(tmp_path / "whole")["weights_sha256"] == summary_of(tmp_path / "halves")["weights_sha256"]


def test_a_language_model_on_clients_texts(tmp_path):
    path = tmp_path / "text.yaml"
    path.write_text(
        "model: {name: plm, width: 32, layers: 1, heads: 2}\n"
        "data: {name: python_source, sequence_length: 32, max_bytes: 200kB, validation_ratio: 0.2}\n"
        "partition: {name: source, on_small: repair}\n"
        "federated: {clients: 12, cohort: 4, rounds: 6, local_steps: 3, batch_size: 2, lr: 0.5, algorithm: {name: scaffold}}\n"
        "recording: {log_every: 1, report: false}\n"
    )
    assert federate(path, tmp_path / "run") == 0
    losses = [record["loss"] for record in read_metrics(tmp_path / "run" / "metrics.jsonl")]
    assert losses[-1] < losses[0]


def test_the_schedule_is_over_rounds(config, tmp_path):
    assert federate(config, tmp_path / "run", "schedule.name=cosine") == 0
    rates = [record["learning_rate"] for record in read_metrics(tmp_path / "run" / "metrics.jsonl")]
    assert rates == sorted(rates, reverse=True)
    assert rates[-1] < 0.2 * rates[0]


def test_clients_without_samples_are_skipped_if_the_partition_allows_them(config, tmp_path):
    options = ("partition={name: dirichlet, alpha: 0.05, min_samples: 0}", "federated.clients=100")
    assert federate(config, tmp_path / "run", *options) == 0
    assert federate(config, tmp_path / "other", options[0].replace("samples: 0", "samples: 1"), options[1]) == 2


WRONG = {
    "cohort that rounds to zero": (["federated.cohort=0.001"], "rounds to zero"),
    "cohort beyond the clients": (["federated.cohort=21"], "must be at most federated.clients=20"),
    "momentum in SCAFFOLD": ([*algorithm("scaffold"), "federated.momentum=0.9"], "momentum=0.9 must be 0"),
    "weight decay in SCAFCOM": ([*algorithm("scafcom"), "federated.weight_decay=0.1"], "weight_decay=0.1 must be 0"),
    "clipping in FedPAGE": ([*algorithm("fedpage"), "federated.clip_norm=1"], "set clip_norm=null"),
    "noise upwards in SCAFFOLD": ([*algorithm("scaffold"), "federated.noise.up=0.1"], "and noise.up with it: set 0"),
    "an order of large batches": ([*algorithm("fedamd"), "federated.ordering.name=curriculum"], "have no order: set ordering"),
    "losses of no model": ([*algorithm("rerce"), "federated.participation.name=curriculum"], "does not send clients the model"),
    "an expert who is not there": (["federated.ordering={name: curriculum, expert: nowhere}"], "no nowhere"),
    "unknown ordering": (["federated.ordering.name=curiculum"], 'did you mean "curriculum"'),
    "a start of nothing": (["federated.ordering={name: random, pacing: {start: 0}}"], "start: must be greater than 0"),
    "a setting that never was": (["federated.ray.workers=8"], "unknown key"),
    "negative noise": (["federated.noise.up=-1"], "federated.noise.up: must be at least 0"),
    "unknown algorithm": ([*algorithm("fedavgg")], 'unknown algorithm "fedavgg"; did you mean "fedavg'),
    "unknown participation": (["federated.participation.name=unifrom"], 'did you mean "uniform"'),
    "no trace": (["federated.participation={name: trace, path: nowhere.csv}"], "cannot read nowhere.csv: No such file"),
    "unknown waiting": (["federated.waiting.name=deadlines"], 'did you mean "deadline"'),
    "unknown key": (["federated.client=3"], "unknown key"),
    "a biased compressor in SCALLION": ([*algorithm("scallion", "compressor={name: top_k}")], "scallion is for unbiased"),
    "an unbiased one in SCAFCOM": ([*algorithm("scafcom", "compressor={name: qsgd}")], "scafcom is for contractions"),
    "an optimizer": (["optimizer.lr=0.1"], "optimizer: would be ignored in a federated run"),
    "a strategy": (["strategy.name=local"], "strategy: would be ignored"),
    "steps": (["training.steps=10"], "set federated.rounds"),
    "no partition": (["partition.name=none"], "clients must own their samples"),
    "a GPU": (["launch.device=cuda"], "clients are simulated on the CPU"),
    "settings of Ray without it": (["federated.ray.address=auto"], "federated.ray: would be ignored with federated.engine=auto"),
    "nobody at Ray's address": (["federated.engine=ray", "federated.ray.address=127.0.0.1:1"], "nobody answers there"),
    "no address": (["federated.engine=ray", "federated.ray.address=ray://head"], "must be host:port of the cluster's head"),
    "stopping after the end": (["training.stop_after=13"], "must be at most federated.rounds=12"),
    "BatchNorm": (["model.norm=batch", "federated.engine=batched"], "neither with BatchNorm"),
    "personal layers": (["federated.personal=[head.*]"], "validation data of their own"),
    "tokens": (["data={name: python_source, sequence_length: 16}"], "classif"),
}  # fmt: skip


@pytest.mark.parametrize("case", WRONG)
def test_a_mistake_is_one_message_and_exit_code_2(config, tmp_path, capsys, case):
    overrides, message = WRONG[case]
    if case != "no partition" and case == "tokens":
        overrides = [*overrides, "partition={name: iid}"]
    assert federate(config, tmp_path / "run", *overrides) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("disttrain: ") == 1
    assert "Traceback" not in error
    assert not (tmp_path / "run").exists()


def test_a_config_without_the_section_is_refused(tmp_path, capsys):
    path = tmp_path / "plain.yaml"
    path.write_text("model: {name: mlp}\ndata: {name: digits}\nobjective: {name: classification}\n")
    assert federate(path, tmp_path / "run") == 2
    assert "no section federated" in capsys.readouterr().err


def test_stopping_counts_rounds_and_not_the_steps_of_other_runs(config, tmp_path):
    assert load_config(config, ["federated.rounds=5000", "training.stop_after=2000"]).config.training.stop_after == 2000
    with pytest.raises(ConfigError, match=r"stop_after=2000 must be at most training\.steps=1000"):
        load_config(config, ["federated=null", "training.stop_after=2000"])


def test_other_commands_refuse_the_section(config):
    with pytest.raises(ConfigError, match="is for `disttrain federated`"):
        load_config(config).config.check_world(1)


def test_what_diverges_ends_with_exit_code_1(config, tmp_path, capsys):
    assert federate(config, tmp_path / "run", "federated.lr=1e30", "federated.rounds=40") == 1
    assert "diverged" in capsys.readouterr().err


def test_another_runs_checkpoint_is_refused(config, tmp_path, capsys):
    assert federate(config, tmp_path / "run", "training.stop_after=3") == 0
    capsys.readouterr()
    assert federate(config, tmp_path / "run", "training.resume=auto", *algorithm("scaffold")) == 2
    assert "federated.algorithm.name: fedavg there, scaffold here" in capsys.readouterr().err
    assert federate(config, tmp_path / "run", "training.resume=auto", "federated.ordering.name=curriculum") == 2
    assert "federated.ordering.name: none there, curriculum here" in capsys.readouterr().err
    assert federate(config, tmp_path / "run", "training.resume=auto", "federated.participation.name=curriculum") == 2
    assert "what clients keep is {'loss': [20, 1]} here, and {} there" in capsys.readouterr().err


def test_another_algorithm_on_the_command_line_takes_its_own_defaults(tmp_path):
    path = tmp_path / "scafcom.yaml"
    path.write_text("federated: {algorithm: {name: scafcom, beta: 0.5}}\n")
    loaded = load_config(path, ["federated.algorithm.name=fedamd"])
    assert loaded.config.federated.algorithm.name == "fedamd"
    assert any("replaces scafcom" in notice for notice in loaded.notices)


def test_an_algorithm_of_the_users_own(config, tmp_path):
    """That of docs/extend.md."""
    page = (Path(__file__).parents[4] / "docs/extend.md").read_text()
    (tmp_path / "my_algorithm_of_a_test.py").write_text(page.rpartition("```python\n")[2].partition("```")[0])
    own = ("imports=[my_algorithm_of_a_test]", *algorithm("sign_of_mean", "step=0.02"))
    assert federate(config, tmp_path / "run", *own, "federated.rounds=40") == 0
    assert summary_of(tmp_path / "run")["validation_accuracy"] > 0.5


def test_without_ray_its_engine_is_refused(config, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("disttrain.worlds.process.ray_cluster.importlib.util.find_spec", lambda name: None)
    assert federate(config, tmp_path / "run", "federated.engine=ray") == 2
    assert f"federated.engine=ray needs Ray, which is not installed: {install_hint('ray')}" in capsys.readouterr().err


def test_validation_uses_every_sample_once_whatever_the_size_of_its_batches(config, tmp_path, monkeypatch):
    assert federate(config, tmp_path / "whole") == 0
    monkeypatch.setattr("disttrain.training.federated.simulated.run.VALIDATION_BATCH", 256)  # of some 360 samples
    assert federate(config, tmp_path / "parts") == 0
    assert summary_of(tmp_path / "parts")["validation_loss"] == pytest.approx(summary_of(tmp_path / "whole")["validation_loss"])


@pytest.mark.parametrize(("processes", "warns"), [("1", False), ("2", True)])
def test_a_launcher_with_several_processes_is_told_that_each_makes_a_whole_run(
    config, tmp_path, monkeypatch, capsys, processes, warns
):
    monkeypatch.setenv("WORLD_SIZE", processes)
    assert federate(config, tmp_path / "run", "federated.rounds=1", "recording.report=false") == 0
    assert ("start only one" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("setting", ["model.norm=batch", "federated.micro_batch_size=3", "training.precision=bf16"])
def test_clients_of_a_partition_have_what_real_sites_have(config, tmp_path, setting):
    common = "federated.optimizer={name: adamw, lr: 0.02}", "federated.rounds=25", "partition.name=iid"
    assert federate(config, tmp_path / "plain", *common) == federate(config, tmp_path / "other", *common, setting) == 0
    plain, other = (summary_of(tmp_path / each)["validation_loss"] for each in ("plain", "other"))
    assert max(plain, other) < 1
    assert other == pytest.approx(plain, rel={"model": 0.9, "federated": 1e-3, "training": 0.05}[setting.partition(".")[0]])


def test_a_run_of_the_papers_fedamd_stays_one_when_it_is_resumed(config, tmp_path, capsys):
    paper = algorithm("fedamd", "variant=paper", "large_batch=all", "step_norm=null", "probability=0.5")
    assert (
        federate(config, tmp_path / "whole", *paper)
        == federate(config, tmp_path / "halves", *paper, "training.stop_after=5")
        == 0
    )
    assert federate(config, tmp_path / "halves", *algorithm("fedamd"), "training.resume=auto") == 0
    assert summary_of(tmp_path / "halves")["weights_sha256"] == summary_of(tmp_path / "whole")["weights_sha256"]
    assert "federated.algorithm.variant stays paper" in "".join(capsys.readouterr())


def test_a_stored_config_of_fedamd_keeps_its_meaning(config):
    config.write_text("# written by disttrain 0.2.0, format 8\nfederated: {algorithm: {name: fedamd, probability: 0.5}}\n")
    stored = load_config(config).config.federated.algorithm
    assert (stored.variant, stored.large_batch, stored.step_norm) == ("paper", "all", None)


LANGUAGE = """
model: {name: plm, width: 16, layers: 1, heads: 2}
data: {name: python_source, sequence_length: 16, max_bytes: 300kB}
partition: {name: iid}
federated: {clients: 20, cohort: 2, rounds: 10, local_steps: 5, batch_size: 8}
training: {validate_every: 0}
recording: {report: false}
"""


def test_fedamd_learns_language_at_its_defaults(config, tmp_path):
    config.write_text(LANGUAGE)
    assert [federate(config, tmp_path / name, *algorithm(name)) for name in ("fedavg", "fedamd")] == [0, 0]
    plain, anchored = (summary_of(tmp_path / name) for name in ("fedavg", "fedamd"))
    assert anchored["validation_loss"] < min(4, plain["validation_loss"] + 0.2)
    assert anchored["gradient_evaluations"] < 5 * plain["gradient_evaluations"]
