"""Hosts with data of their own count by their samples, and all see each one's validation. No run keeps a spoilt checkpoint."""

import json
import os
import time
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from disttrain.config import ConfigError, load_config
from disttrain.core.errors import UserError
from disttrain.elastic_runs.driver.member import SiteDiverged
from disttrain.recording.summary import summary_lines
from disttrain.training.checkpoint.store import CheckpointStore, seal
from tests.training.small_run import interrupted, train, write_config

CONFIG = """
model: {name: gpt, width: 16, layers: 1, heads: 2}
data: {name: answers, paths: [rows.jsonl], sequence_length: 32, validation_ratio: 0.2}
optimizer: {name: adamw, lr: 0.01}
training: {steps: 16, batch_size: 4, validate_every: 8, own_data: true, pace: equal}
recording: {report: false}
"""
ROWS = (120, 20)


@pytest.fixture
def hosts(tmp_path):
    (tmp_path / "run.yaml").write_text(CONFIG)
    for host, count in enumerate(ROWS):
        rows = (json.dumps({"prompt": f"case {host} {n}:", "completion": ("heart", "skin")[host]}) for n in range(count))
        (tmp_path / f"{host}.jsonl").write_text("\n".join(rows))
    return tmp_path


def with_its_own_file(folder, *overrides):
    rank, sessions = os.environ["RANK"], []
    paths = f"data.paths=[{folder / rank}.jsonl]"
    try:
        digest, summary = train(folder / "run.yaml", folder / f"run{rank}", paths, *overrides, before_fit=sessions.append)
    except UserError as error:
        return str(error)
    strategy = sessions[0].strategy
    weights = strategy.context.gradient_weights if strategy.replicated else strategy.work
    return digest, summary or {"site_validation": sessions[0].account.site_validations}, float(weights)


@pytest.mark.parametrize("strategy", ["ddp", "thin_link"])
def test_hosts_count_by_their_samples_and_all_have_every_figure(launched, hosts, strategy):
    (digest, summary, weight), (other_digest, other, other_weight) = launched(
        2, with_its_own_file, hosts, f"strategy.name={strategy}"
    )
    assert digest == other_digest
    site_validations = summary["site_validation"]
    assert site_validations == other["site_validation"]
    held_out = [site_validations[host]["samples"] for host in (0, 1)]
    assert weight / other_weight == pytest.approx((ROWS[0] - held_out[0]) / (ROWS[1] - held_out[1]))
    assert site_validations[0]["loss"] < summary["validation_loss"] < site_validations[1]["loss"]
    assert f"validation at    worker 1: loss {site_validations[1]['loss']:.4f} on {held_out[1]} samples" in summary_lines(
        summary, "byte"
    )


def after_a_site_has_left(folder):
    def remember_it(session):
        session.site_validation_sums[7] = torch.tensor([1e9, 1e9], dtype=torch.float64)

    settings = (f"data.paths=[{folder}/0.jsonl]", "checkpoint.best=validation_loss", "training.validate_every=0")
    return train(folder / "run.yaml", folder / "run", *settings, before_fit=remember_it)[1]


def test_an_absent_sites_figure_stays_out_of_the_result_and_only_keeps_the_best_comparable(launched, hosts):
    (summary,) = launched(1, after_a_site_has_left, hosts)
    assert summary["validation_loss"] == pytest.approx(summary["site_validation"][0]["loss"])
    assert summary["best"]["value"] == pytest.approx(1.0, abs=1e-4)


def with_two_workers_on_the_second_host(folder):
    rank = int(os.environ["RANK"])
    paths = f"data.paths=[{folder / str(min(rank, 1))}.jsonl]"
    return train(folder / "run.yaml", folder / f"run{rank}", paths, "training.batch_size=6")[1]


def test_the_held_out_samples_of_a_host_with_two_workers_count_once(launched, hosts):
    (hosts / "1.jsonl").write_text((hosts / "1.jsonl").read_text().replace("skin", "lungs"))  # all answers are equally long
    summary = launched(3, with_two_workers_on_the_second_host, hosts)[0]
    site_validations = [summary["site_validation"][worker] for worker in (0, 1)]
    pooled = sum(each["loss"] * each["samples"] for each in site_validations) / sum(each["samples"] for each in site_validations)
    assert summary["validation_loss"] == pytest.approx(pooled)


def test_the_refusal_of_other_data_names_the_setting(launched, hosts):
    assert all("training.own_data=true" in each for each in launched(2, with_its_own_file, hosts, "training.own_data=false"))


def with_its_own_template(folder):
    (folder / "other.jinja").write_text("{% for each in messages %}{{ each.content }}{% endfor %}")
    return with_its_own_file(folder, *[f"data.chat_template={folder / 'other.jinja'}"] * int(os.environ["RANK"]))


@pytest.mark.slow
def test_hosts_with_their_own_data_must_encode_them_alike(launched, hosts):
    assert all("differ in the chat template" in each for each in launched(2, with_its_own_template, hosts))


def test_own_data_cannot_be_partitioned(hosts):
    with pytest.raises(ConfigError, match="own_data=true leaves each host its own data"):
        load_config(hosts / "run.yaml", ["partition.name=iid"])


def blows_up(config, folder, *overrides):
    def from_step_7(session):
        record = session.record

        def record_and_spoil(*arguments, **options):
            record(*arguments, **options)
            if session.step >= 7:
                next(session.attached.module.parameters()).data.fill_(torch.nan)

        session.record = record_and_spoil

    try:
        train(config, folder, "training.steps=40", "training.validate_every=0", *overrides, before_fit=from_step_7)
    except RuntimeError as error:
        return type(error), str(error)


def blows_up_on_a_slow_disk(config, folder):
    def seal_slowly(path):
        time.sleep(0.5)
        return seal(path)

    with patch("disttrain.training.checkpoint.store.seal", seal_slowly):
        return blows_up(config, folder)


@pytest.mark.parametrize("run", [blows_up, blows_up_on_a_slow_disk])
def test_a_run_whose_weights_are_lost_says_so_and_keeps_its_last_sound_checkpoint(launched, tmp_path, run):
    ((_, message),) = launched(1, run, write_config(tmp_path), tmp_path / "run")
    assert message == "diverged: after 10 steps the weights are not finite any more; the checkpoint of step 5 is kept"


def test_an_elastic_run_that_diverges_saves_its_last_common_model(elastic, tmp_path):
    (tmp_path / "run").mkdir()
    run = elastic(1, blows_up, write_config(tmp_path), tmp_path / "run", "strategy.name=local_sgd", "strategy.period=4")
    kind, message = run.results()[0]
    assert kind is SiteDiverged
    assert "the run has diverged" in message
    store = CheckpointStore(tmp_path / "run" / "checkpoints", 0, lambda: [0], token="t")
    assert store.steps()[0] == 16
    assert store.load(16).shared["strategy"]["anchor"].isfinite().all()
    assert all(each.isfinite().all() for each in store.load(16).own["model"].values())


def is_spoiled_before_a_checkpoint(config: Path, folder: Path) -> int:
    def in_step_9(session) -> None:
        record = session.record

        def record_and_spoil(*arguments, **options) -> None:
            record(*arguments, **options)
            if session.step == 9 and session.world.rank == 0:
                next(session.attached.module.parameters()).data.fill_(torch.nan)

        session.record = record_and_spoil

    return train(config, folder, "strategy={name: dpsgd, period: 4}", before_fit=in_step_9)[1].get("recoveries", 0)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2])
def test_a_checkpoint_does_not_end_a_site_under_gossip_that_is_about_to_recover(elastic, tmp_path: Path, size: int) -> None:
    (tmp_path / "run").mkdir()
    run = elastic(size, is_spoiled_before_a_checkpoint, write_config(tmp_path), tmp_path / "run")
    assert list(run.results(25).values()) == [1, 0][:size]


@pytest.mark.slow
def test_a_sharded_group_cannot_span_hosts_with_their_own_data(launched, hosts: Path) -> None:
    said = launched(2, with_its_own_file, hosts, "strategy={name: diloco, period: 4, group_size: 2, inner: fsdp}")
    assert all("the processes of a sharded worker" in each for each in said)


def in_a_common_folder(config: Path, folder: Path, *overrides: str) -> str:
    return train(config, folder, f"data.paths=[{config.parent / os.environ['RANK']}.jsonl]", *overrides)[0]


@pytest.mark.slow
def test_hosts_with_their_own_data_resume_from_a_common_folder(launched, hosts: Path) -> None:
    straight, resumed = interrupted(
        launched, 2, hosts / "run.yaml", hosts, "strategy.name=thin_link", function=in_a_common_folder
    )
    assert resumed == straight
