"""Whole runs on a pretrained model: from the hub through SFT and DPO to ``generate``, and every command on the way."""

import json
import os
import subprocess
import sys
import time

import pytest
import torch
from safetensors.torch import load_file

from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.weights import load_weights
from disttrain.tasks.data.base import UNSCORED, TokenTask
from disttrain.tasks.models import HuggingFaceConfig
from disttrain.training.builtin_loop.loop import fit
from disttrain.training.checkpoint.store import CheckpointStore
from disttrain.training.worker.resolving import resolve
from disttrain.training.worker.session import Session
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import StopRequest
from tests.tasks.models.commands import command, summaries_of, summary, train_here
from tests.tasks.models.pretrained import SMOL, VOCABULARY, save_model, write_config
from tests.training.small_run import train

LORA = {"lora": {"rank": 2}}


def newest_checkpoint(run):
    store = CheckpointStore(run / "checkpoints", 0, lambda: [0], token="")
    return store.load(store.steps()[0])


@torch.no_grad()
def assert_generates_as_trained(run, atol=1e-5):
    """Exports a run, and compares ``generate`` in transformers with the model that was trained, step by step."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    assert command("export", run) == 0
    theirs, tokenizer = (auto.from_pretrained(run / "transformers") for auto in (AutoModelForCausalLM, AutoTokenizer))
    question = [{"role": "user", "content": "3 + 1?"}]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    prompt.pop("token_type_ids", None)  # transformers 4 adds them for a tokenizer of no particular model, as the tests have
    answer = theirs.generate(**prompt, max_new_tokens=4, do_sample=False, output_logits=True, return_dict_in_generate=True)
    ours = load_config(run / "config.yaml").config.model.build(TokenTask(1, 1))
    before = ours(answer.sequences)
    load_weights(ours, run)
    logits = ours(answer.sequences)
    assert (logits - before).abs().max() > 100 * atol
    torch.testing.assert_close(theirs(answer.sequences).logits, logits, atol=atol, rtol=0)
    torch.testing.assert_close(torch.stack(answer.logits, 1), logits[:, -len(answer.logits) - 1 : -1], atol=atol, rtol=0)


@torch.no_grad()
def assert_adapter_is_as_trained(run):
    from peft import AutoPeftModelForCausalLM

    assert command("export", run, "--adapter") == 0
    ours, tokens = load_config(run / "config.yaml").config.model.build(TokenTask(1, 1)), torch.arange(0, 240, 10)[None]
    load_weights(ours, run)
    theirs = AutoPeftModelForCausalLM.from_pretrained(run / "adapter", dtype=torch.float32)
    torch.testing.assert_close(theirs(tokens).logits, ours(tokens), atol=1e-5, rtol=0)


@pytest.mark.parametrize("export", ["transformers", pytest.param("adapter", marks=pytest.mark.slow)])
def test_from_the_hub_through_sft_and_dpo_to_generate(hub, base, tmp_path, export):
    commit = hub.push("a/b", base)
    assert train_here(write_config(tmp_path, {"path": "a/b"} | LORA), tmp_path / "sft", "checkpoint.best=validation_loss") == 0
    assert load_config(tmp_path / "sft" / "config.yaml").config.model.revision == commit
    stored = [load_file(tmp_path / "sft" / f"{name}.safetensors") for name in ("model", "best")]
    assert all(".lora_" in name for weights in [*stored, newest_checkpoint(tmp_path / "sft").shared["model"]] for name in weights)
    hub.push("a/b", save_model(tmp_path / "newer", seed=1))
    assert command("export", tmp_path / "sft", *["--adapter"] * (export == "adapter")) == 0
    config = write_config(tmp_path, {"path": str(tmp_path / "sft" / export)} | LORA, preference=True)
    assert train_here(config, tmp_path / "dpo", "recording.log_every=1") == 0
    first = json.loads((tmp_path / "dpo" / "metrics.jsonl").read_text().splitlines()[0])
    assert first["loss"] == pytest.approx(0.693147, abs=1e-5), "the reference is the result of the first run"
    assert summary(tmp_path / "dpo")["validation_loss"] < first["loss"]
    assert_generates_as_trained(tmp_path / "dpo")


def test_a_resumed_run_keeps_its_commit_when_main_has_moved(hub, base, tmp_path):
    commit, config = hub.push("a/b", base), write_config(tmp_path, {"path": "a/b", "lora": {"rank": 2, "dropout": 0.1}})
    assert train_here(config, tmp_path / "straight") == 0
    assert train_here(config, tmp_path / "halves", "training.stop_after=2") == 0
    hub.push("a/b", save_model(tmp_path / "newer", seed=1))
    hub.fetched.clear()
    assert train_here(config, tmp_path / "halves", "training.resume=auto") == 0
    assert summary(tmp_path / "halves")["weights_sha256"] == summary(tmp_path / "straight")["weights_sha256"]
    assert newest_checkpoint(tmp_path / "halves").shared["config"]["model"]["revision"] == commit
    assert not hub.fetched


def test_a_base_that_has_changed_is_refused_unless_the_checkpoint_holds_it(base, tmp_path, capsys, monkeypatch):
    config, part = write_config(tmp_path, {"path": str(save_model(tmp_path / "base"))}), 'training.trainable=["*norm*"]'
    assert train_here(config, tmp_path / "straight", part) == 0
    assert train_here(config, tmp_path / "small", part, "training.stop_after=2") == 0
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("disttrain.training.checkpoint.state.left_out", lambda module: set())
        assert train_here(config, tmp_path / "whole", part, "training.stop_after=2") == 0
    assert [len(newest_checkpoint(tmp_path / run).shared["model"]) for run in ("small", "whole")] == [3, 11]
    save_model(tmp_path / "base", seed=1)
    assert train_here(config, tmp_path / "small", part, "training.resume=auto") == 2
    assert "the frozen rest of the model has changed" in capsys.readouterr().err
    assert train_here(config, tmp_path / "whole", part, "training.resume=auto") == 0
    assert summary(tmp_path / "whole")["weights_sha256"] == summary(tmp_path / "straight")["weights_sha256"]
    assert "model.embed_tokens.weight" in load_file(tmp_path / "whole" / "model.safetensors")


def test_a_tokenizer_may_have_a_token_that_its_model_lacks_unless_the_data_has_it(tmp_path, capsys):
    """Gemma 3's small models have no embedding for their tokenizer's last token, which stands for an image."""
    from transformers import AutoTokenizer

    folder = save_model(tmp_path / "base")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens([f"<unused{number}>" for number in range(VOCABULARY - len(tokenizer))] + ["<image>"])
    tokenizer.save_pretrained(folder)
    config = write_config(tmp_path, {"path": str(folder)} | LORA)
    assert train_here(config, tmp_path / "without", "training.steps=1") == 0
    rows = tmp_path / "answers.jsonl"
    rows.write_text(rows.read_text().replace("39 + 1?", "<image>"))
    assert train_here(config, tmp_path / "with") == 2
    assert f"vocab_size={VOCABULARY} is too small for the data" in capsys.readouterr().err


def test_a_preference_run_keeps_the_reference_that_an_earlier_release_has_rounded(tmp_path, monkeypatch, capsys):
    config = write_config(tmp_path, {"path": str(save_model(tmp_path / "base", dtype=torch.float32))}, preference=True)
    load = HuggingFaceConfig._module
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(HuggingFaceConfig, "_module", lambda self, sizes, _: load(self, sizes, torch.bfloat16).float())
        assert train_here(config, tmp_path / "straight") == 0
        assert train_here(config, tmp_path / "parts", "training.stop_after=1") == 0
    assert train_here(config, tmp_path / "parts", "training.resume=auto", "training.stop_after=2") == 0
    assert train_here(config, tmp_path / "parts", "training.resume=auto") == 0
    assert summary(tmp_path / "parts")["weights_sha256"] == summary(tmp_path / "straight")["weights_sha256"]
    save_model(tmp_path / "base", seed=1, dtype=torch.float32)
    assert train_here(config, tmp_path / "parts", "training.resume=auto", "training.steps=6") == 2
    assert "the reference model differs" in capsys.readouterr().err


def test_weights_are_as_readable_as_the_files_beside_them(base, tmp_path):
    before = os.umask(0o022)
    try:
        assert train_here(write_config(tmp_path, {"path": str(base)} | LORA), tmp_path / "run", "training.steps=1") == 0
        assert command("export", tmp_path / "run") == command("export", tmp_path / "run", "--adapter") == 0
    finally:
        os.umask(before)
    assert [file.stat().st_mode & 0o777 for file in (tmp_path / "run").rglob("*.safetensors")] == [0o644] * 3


def test_a_pretrained_model_without_a_tokenizer_is_not_given_bytes(base, tmp_path):
    for name in ("config.json", "model.safetensors"):
        (tmp_path / name).write_bytes((base / name).read_bytes())
    config = write_config(tmp_path, {"path": str(tmp_path)})
    source = "data={name: python_source, max_bytes: 400kB, validation_ratio: 0.5"
    with pytest.raises(UserError, match="has no tokenizer, and was not pretrained on bytes"):
        load_config(config, [source + "}"]).config.build_corpus()
    assert load_config(config, [source + ", tokenizer: bytes}"]).config.build_corpus().unit == "byte"


def test_simulate_merge_and_plan_work_with_lora(base, tmp_path, capsys):
    config = write_config(tmp_path, {"path": str(base)} | LORA)
    assert train_here(config, tmp_path / "real") == 0
    assert command("simulate", config, f"run.directory={tmp_path / 'simulated'}", "launch.threads=1", "--workers", 1) == 0
    real, simulated = summary(tmp_path / "real"), summary(tmp_path / "simulated")
    assert real["weights_sha256"] == simulated["weights_sha256"]
    assert real["tokens"] == simulated["tokens"] < 4 * 4 * 40, "rows have less than 40 of the 64 tokens"
    assert train_here(config, tmp_path / "next", f"training.initial_weights={tmp_path / 'real'}") == 0
    assert summary(tmp_path / "next")["validation_loss"] < real["validation_loss"]
    assert command("merge", tmp_path / "real", tmp_path / "next", "--output", tmp_path / "mean") == 0
    one, other, mean = (load_file(tmp_path / run / "model.safetensors") for run in ("real", "next", "mean"))
    torch.testing.assert_close(mean, {name: (one[name] + other[name]) / 2 for name in one})
    assert_generates_as_trained(tmp_path / "mean")
    assert command("plan", config, "launch.emulated_step_time=5ms", "launch.threads=1") == 0
    assert "rank 2, alpha 4" in capsys.readouterr().out.rpartition("written")[2]


def with_a_hub_of_its_own(endpoints, cache, *arguments):
    """Trains as a worker whose host sees its own state of the hub."""
    from huggingface_hub import constants, file_download

    rank = RankInfo.from_environment().rank
    constants.ENDPOINT = endpoints[rank]
    constants.HUGGINGFACE_CO_URL_TEMPLATE = endpoints[rank] + "/{repo_id}/resolve/{revision}/{filename}"
    file_download.HUGGINGFACE_CO_URL_TEMPLATE = constants.HUGGINGFACE_CO_URL_TEMPLATE  # its own copy, before 1.0
    constants.HF_HUB_CACHE = constants.HF_ASSETS_CACHE = str(cache / str(rank))
    return train(*arguments)


@pytest.mark.slow
def test_two_hosts_take_worker_0s_commit_and_equal_their_simulation(launched, hub, base, tmp_path, capfd):
    ahead = type(hub)()
    try:
        commit = hub.push("a/b", base)
        ahead.push("a/b", base)
        ahead.push("a/b", save_model(tmp_path / "newer", seed=1))
        config, settings = write_config(tmp_path, {"path": "a/b"} | LORA), ["strategy.name=thin_link", "training.steps=16"]
        ends = launched(2, with_a_hub_of_its_own, [hub.endpoint, ahead.endpoint], tmp_path, config, tmp_path / "run", *settings)
    finally:
        ahead.close()
    assert [path.name for path in (tmp_path / "1" / "models--a--b" / "snapshots").iterdir()] == [commit]
    assert command("simulate", config, *settings, f"run.directory={tmp_path / 'sim'}", "launch.threads=1", "--workers", 2) == 0
    assert ends[0][0] == ends[1][0] == summary(tmp_path / "sim")["weights_sha256"]
    own = load_config(config).config
    module, (inputs, targets) = own.model.build(TokenTask(1, 1)), own.build_corpus().validation.batch(torch.arange(8))
    load_weights(module, tmp_path / "run")
    expected = torch.nn.functional.cross_entropy(module(inputs).flatten(0, 1), targets.flatten(), ignore_index=UNSCORED)
    assert ends[0][1]["validation_loss"] == pytest.approx(expected.item(), rel=1e-5)
    assert command("merge", tmp_path / "run") == 0


@pytest.mark.slow
def test_lora_with_tied_embeddings_and_checkpointing_works_under_ddp_and_fsdp(launched, base, tmp_path):
    config = write_config(tmp_path, {"path": str(base), "lora": {"rank": 2, "whole": ["embed_tokens"]}})
    recomputed = "model.gradient_checkpointing=true"
    sharded = "strategy={name: local_sgd, period: 2, group_size: 2, inner: fsdp}"
    plain, saving, in_shards = launched(2, summaries_of, config, tmp_path, [[], [recomputed], [recomputed, sharded]])[0]
    assert saving["weights_sha256"] == plain["weights_sha256"]
    assert in_shards["validation_loss"] == pytest.approx(plain["validation_loss"], rel=1e-4)
    assert load_file(tmp_path / "2" / "model.safetensors").keys() == load_file(tmp_path / "0" / "model.safetensors").keys()


def elastically(config, folder, *settings):
    """Trains slowly until worker 2 has joined; returns the parameters."""
    RunFolder(folder).claim(resume=True)
    loaded = load_config(config, [f"run.directory={folder}", *settings])
    session = Session(loaded.config, RankInfo.from_environment(), StopRequest(), resolve)
    after_step = session.strategy.after_step
    session.strategy.after_step = lambda: time.sleep(0.3 * (len(session.world.members) < 3)) or after_step()
    fit(session)
    return [parameter.tolist() for parameter in session.attached.module.parameters()]


@pytest.mark.slow
def test_a_newcomer_joins_a_lora_run(elastic, base, tmp_path):
    config = write_config(tmp_path, {"path": str(base)} | LORA)
    settings = ["strategy={name: thin_link, reducer: gather}", "training.steps=240", "training.validate_every=0"]
    run = elastic(2, elastically, config, tmp_path / "run", *settings, "checkpoint.every=0", "launch.threads=1")
    run.wait_until((tmp_path / "run" / "config.yaml").exists)
    run.join()
    results = run.results()
    assert len(results) == 3, run.accounts()
    assert results[0] == results[1] == results[2]


@pytest.mark.slow
def test_the_chain_with_a_model_of_the_hub(tmp_path):
    """The adapter gives the logits to 1e-5. The merged model rounds otherwise, by about as much as transformers' own cache does:
    logits reach 40, where float32 has steps of 4e-6, and there are thirty layers.
    """
    pytest.importorskip("peft")
    short = ["training.steps=2", "training.batch_size=2", "training.validation_batches=1", "optimizer.lr=2e-4"]
    config = write_config(tmp_path, {"path": SMOL, "lora": {"rank": 16}})
    arguments = [config, *short, f"run.directory={tmp_path / 'sft'}", "strategy={name: thin_link, period: 2, delay: 0}"]
    subprocess.run([sys.executable, "-m", "disttrain", "train", *arguments, "--workers", "2"], check=True)
    assert (tmp_path / "sft" / "model.safetensors").stat().st_size < 20e6
    assert command("export", tmp_path / "sft") == 0
    config = write_config(tmp_path, {"path": str(tmp_path / "sft" / "transformers"), "lora": {"rank": 16}}, preference=True)
    assert train_here(config, tmp_path / "dpo", *short) == 0
    assert_generates_as_trained(tmp_path / "dpo", atol=2e-4)
    assert_adapter_is_as_trained(tmp_path / "dpo")
