"""QLoRA with the real bitsandbytes: our base is the one that transformers loads in NF4, on every host and after every export."""

import json
import os
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from disttrain.cli.evaluating import evaluate
from disttrain.cli.exporting import export_run
from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import left_out, sha256_of_base
from disttrain.recording.weights import export_weights, load_weights
from disttrain.tasks.models import HuggingFaceConfig, Lora, four_bits
from disttrain.tasks.objectives import Preference
from disttrain.training.worker.handshake import shared_settings
from disttrain.worlds.by_value import is_frozen
from tests.launch.launchers import ROOT, Launched
from tests.manual.frames import line_to_join
from tests.tasks.models.adapters import GPT2, TASK, TOKENS, build, trained, write_run
from tests.tasks.models.commands import command, summaries_of, summary, train_here
from tests.tasks.models.pretrained import VOCABULARY, follow_the_hint, write_config

pytestmark = pytest.mark.skipif(not four_bits.is_installed(), reason="needs the extra qlora")
QLORA = {"lora": {"rank": 2, "base_bits": 4}}


def loaded_by_peft(adapter):
    """The library's own layers, on a base that transformers has quantized."""
    from peft import AutoPeftModelForCausalLM
    from transformers import BitsAndBytesConfig

    four_bits.library()
    nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = AutoPeftModelForCausalLM.from_pretrained(
        adapter, is_trainable=True, quantization_config=nf4, dtype=torch.float32, device_map="cpu"
    )
    assert any(type(part).__name__ == "Linear4bit" for part in model.modules())
    return model.train()  # otherwise some CPUs take a kernel in bfloat16


def gradients(module, logits):
    return torch.autograd.grad(logits.square().mean(), [p for p in module.parameters() if p.requires_grad])


def test_logits_and_gradients_are_those_of_peft_on_transformers_nf4(base, tmp_path, monkeypatch):
    monkeypatch.setattr(four_bits, "ENTRIES_AT_ONCE", 192)
    config = HuggingFaceConfig(path=str(base), lora=Lora(rank=2, base_bits=4))
    ours = trained(config.build(TASK))
    theirs = loaded_by_peft(export_run(write_run(tmp_path / "run", config, ours), adapter=True))
    torch.testing.assert_close(ours(TOKENS), theirs(TOKENS).logits, atol=1e-5, rtol=0)
    torch.testing.assert_close(gradients(ours, ours(TOKENS)), gradients(theirs, theirs(TOKENS).logits), atol=1e-5, rtol=1e-4)
    assert (build(base, base_bits=4)(TOKENS) - build(base)(TOKENS)).abs().max() > 1e-2, "it is another function"


def test_a_weight_takes_four_and_a_half_bits_and_still_counts_as_a_parameter(base):
    config = HuggingFaceConfig(path=str(base), lora=Lora(rank=2, base_bits=4))
    module, entries = config.build(TASK), 4 * 16 * 16 + 3 * 16 * 32
    assert sum(p.nbytes for layer in four_bits.layers_of(module).values() for p in layer.parameters()) == entries * 4.5 / 8
    assert four_bits.num_parameters(module) == sum(p.numel() for p in build(base).parameters())
    assert f"in 4 bits ({entries:,} of them, as NF4) and float32" in config.choices_made(module)["frozen"]
    shapes = [{name: (p.shape, p.dtype) for name, p in each.named_parameters()} for each in (module, config.outline(None))]
    assert shapes[0] == shapes[1]


@pytest.mark.parametrize("whole", [(), ("norm", "o_proj")])
def test_hosts_in_other_dtypes_have_one_base(base, whole):
    wide, narrow = (build(base, base_bits=4, base_dtype=dtype, whole=whole) for dtype in ("float32", "bfloat16"))
    pairs = zip(wide.parameters(), narrow.parameters(), strict=True)
    assert all(torch.equal(one.float(), other.float()) for one, other in pairs if is_frozen(one))
    assert sha256_of_base(wide, left_out(wide)) == sha256_of_base(narrow, left_out(narrow))
    assert {p.dtype for p in wide.parameters()} == {torch.float32, torch.uint8}
    expected = gradients(wide, wide(TOKENS))
    with torch.autocast("cpu", torch.bfloat16):
        mixed = wide(TOKENS)
    for module, logits in ((narrow, narrow(TOKENS)), (wide, mixed)):
        assert logits.dtype == torch.bfloat16
        found, wanted = (torch.cat([each.flatten() for each in side]) for side in (gradients(module, logits.float()), expected))
        assert (found - wanted).norm() < 0.1 * wanted.norm()


def test_a_base_in_4_bits_meets_no_other(base, tmp_path):
    config = write_config(tmp_path, {"path": str(base)} | QLORA)
    own, other = (shared_settings(load_config(config, each).config) for each in ([], ["model.lora.base_bits=null"]))
    assert [key for key in own if own[key] != other[key]] == ["model.lora.base_bits"]
    export_weights(build(base), tmp_path / "weights")
    with pytest.raises(UserError, match=r"the frozen rest of the model has changed.*base_bits"):
        load_weights(build(base, base_bits=4), tmp_path / "weights")


def test_the_reference_shares_codes_and_scales(base):
    module = trained(build(base, base_bits=4))
    reference = Preference().begin(module)._reference
    for own, its in zip(module.parameters(), reference.parameters(), strict=True):
        assert (own.data_ptr() == its.data_ptr()) == (not own.requires_grad)
    assert torch.equal(reference(TOKENS), module(TOKENS))


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
@torch.no_grad()
def test_the_merged_model_computes_what_was_trained(base, tmp_path, kind):
    """GPT-2 has transposed matrices, and biases."""
    import transformers

    if kind == "gpt2":
        settings = transformers.AutoConfig.for_model(**GPT2, vocab_size=VOCABULARY, initializer_range=0.2)
        trained(transformers.GPT2LMHeadModel(settings)).half().save_pretrained(base := tmp_path / "base")
    config = HuggingFaceConfig(path=str(base), lora=Lora(rank=2, base_bits=4))
    module = trained(config.build(TASK))
    theirs = transformers.AutoModelForCausalLM.from_pretrained(export_run(write_run(tmp_path / "run", config, module)))
    torch.testing.assert_close(theirs(TOKENS).logits, module(TOKENS), atol=2e-5, rtol=0)
    for layer in four_bits.layers_of(module).values():
        x = torch.randn(3, layer.in_features)
        matrix = layer.weight if kind == "gpt2" else layer.weight.T
        torch.testing.assert_close(x @ matrix + (0 if layer.bias is None else layer.bias), layer(x))


def test_a_run_learns_resumes_and_is_simulated_evaluated_and_exported(base, tmp_path, capsys, monkeypatch):
    config, run = write_config(tmp_path, {"path": str(base), "gradient_checkpointing": True} | QLORA), tmp_path / "run"
    assert train_here(config, run, "training.stop_after=2") == 0
    assert train_here(config, run, "training.resume=auto", "model.lora.base_bits=null") == 2
    assert "model.lora.base_bits: 4 there, None here" in capsys.readouterr().err
    assert train_here(config, run, "training.resume=auto") == 0
    assert command("simulate", config, f"run.directory={tmp_path / 'simulated'}", "launch.threads=1", "--workers", 1) == 0
    assert summary(tmp_path / "simulated")["weights_sha256"] == summary(run)["weights_sha256"]
    assert all(".lora_" in name for name in load_file(run / "model.safetensors"))
    figures = evaluate(str(run))
    assert figures["base"]["loss"] > figures["trained"]["loss"] == pytest.approx(summary(run)["validation_loss"], rel=1e-5)
    assert command("export", run, "--adapter") == 0
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: False)  # that kernel needs wider layers than these
    assert follow_the_hint(capsys)["model"].is_loaded_in_4bit
    (file,) = load_config(config).config.data.paths
    evaluate(str(run / "adapter"), file)
    hinted = capsys.readouterr().out.partition("by QLoRA, add ")[2].splitlines()[0].split()
    assert evaluate(str(run / "adapter"), file, hinted)["trained"] == pytest.approx(evaluate(str(run), file)["trained"], rel=1e-4)


def test_mistakes_are_named(base, monkeypatch):
    with pytest.raises(UserError, match="base_bits=4 is for pretrained weights"):
        HuggingFaceConfig(config=GPT2, lora=Lora(base_bits=4)).build(TASK)
    with pytest.raises(UserError, match="no frozen linear layer"):
        build(base, base_bits=4, targets=("embed_tokens",), whole=("self_attn", "mlp"))
    monkeypatch.setattr(four_bits, "is_installed", lambda: False)
    with pytest.raises(UserError, match="base_bits=4 needs the packages of the extra `qlora`"):
        HuggingFaceConfig(path=str(base), lora=Lora(base_bits=4)).check()


ON_A_CPU_WITH_BFLOAT16 = """
import sys, types
from importlib.machinery import SourceFileLoader

fetched = []
sys.modules["kernels"] = kernels = types.SimpleNamespace(get_kernel=lambda name, **_: fetched.append(name))
execute = SourceFileLoader.exec_module

def exec_module(self, module):
    execute(self, module)
    if module.__name__ == "bitsandbytes.functional":
        module.has_avx512bf16 = lambda: True

SourceFileLoader.exec_module = exec_module
{}
print(len(fetched), sys.modules["kernels"] is kernels)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("importing", "fetches"), [("import bitsandbytes", 1), ("from disttrain.tasks.models.four_bits import library; library()", 0)]
)
def test_our_import_fetches_no_kernel_where_a_plain_one_does(importing, fetches):
    code = ON_A_CPU_WITH_BFLOAT16.format(importing)
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == f"{fetches} True\n"
    assert fetches or "kernels" not in done.stderr


@pytest.mark.slow
def test_two_workers_learn_the_same_under_ddp_and_fsdp(launched, base, tmp_path):
    config = write_config(tmp_path, {"path": str(base)} | QLORA)
    sharded = "strategy={name: local_sgd, period: 2, group_size: 2, inner: fsdp}"
    plain, in_shards = launched(2, summaries_of, config, tmp_path, [[], [sharded]])[0]
    assert in_shards["validation_loss"] == pytest.approx(plain["validation_loss"], rel=1e-4)
    assert evaluate(str(tmp_path / "1"))["base"]["loss"] > plain["validation_loss"]


@pytest.mark.slow
def test_two_sites_end_with_one_adapter_that_peft_loads(base, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config, program = write_config(tmp_path, {"path": str(base)} | QLORA), [sys.executable, "-m", "disttrain"]
    variables = {"PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path]), "HF_HUB_OFFLINE": "1"}
    settings = ["strategy.name=auto", "training.steps=24", "training.validate_every=0", "run.directory=first"]
    sites = [Launched([*program, "train", config, *settings, "--elastic", "--min-workers=2", "--name=first"], variables)]
    try:
        join = [*program, "join", line_to_join(sites[0])]
        sites.append(Launched([*join, "--name=second", "run.directory=second"], variables))
        ends = [site.end(400) for site in sites]
    finally:
        for site in sites:
            site.kill()
    assert [code for code, _, _ in ends] == [0, 0], ends
    assert summary(tmp_path / "first")["weights_sha256"] == summary(tmp_path / "second")["weights_sha256"]
    assert any(len(json.loads(line)["contributors"]) == 2 for line in (tmp_path / "first/rounds.jsonl").open())
    assert command("export", "second", "--adapter") == 0
    ours = build(base, base_bits=4)
    before = ours(TOKENS)
    load_weights(ours, tmp_path / "first")
    assert (ours(TOKENS) - before).abs().max() > 0.1
    torch.testing.assert_close(loaded_by_peft("second/adapter")(TOKENS).logits, ours(TOKENS), atol=1e-5, rtol=0)
