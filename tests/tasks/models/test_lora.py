"""LoRA on a frozen base: what trains is float32, is all that is stored, and comes back from every export as it was."""

import json

import pytest
import torch
from safetensors.torch import load_file

from disttrain.cli.exporting import export_run
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import leave_out_frozen, left_out, sha256_of_base
from disttrain.core.modules import train_only
from disttrain.recording.weights import export_weights, load_weights
from disttrain.tasks.data.base import CERTAIN, UNSCORED
from disttrain.tasks.models import HuggingFaceConfig, Lora, huggingface
from disttrain.tasks.objectives import NextToken, Preference
from tests.tasks.models.adapters import GPT2, TASK, TOKENS, build, trained, write_run
from tests.tasks.models.pretrained import GENERATION, TEMPLATE, save_model


def test_the_defaults_are_all_linear_layers_and_are_said(base):
    config = HuggingFaceConfig(path=str(base), lora=Lora())
    module = config.build(TASK)
    said = config.choices_made(module)
    assert said["lora"] == "rank 16, alpha 32, dropout 0, on q_proj, k_proj, v_proj, o_proj, gate_proj, up_proj, down_proj"
    assert "in float32; checkpoints hold only their hash" in said["frozen"]
    assert torch.equal(module(TOKENS), HuggingFaceConfig(path=str(base)).build(TASK)(TOKENS))


def test_dropout_works_in_training_only(base):
    module = trained(build(base, dropout=0.5))
    assert not torch.equal(module(TOKENS), module(TOKENS))
    assert torch.equal(module.eval()(TOKENS), module(TOKENS))


@pytest.mark.parametrize("whole", [(), ("embed_tokens", "norm", "o_proj")])
def test_hosts_with_and_without_bfloat16_hold_equal_values_and_train_float32(base, monkeypatch, whole):
    wide = build(base, whole=whole)
    monkeypatch.setattr(huggingface, "_computes_in_bfloat16", lambda device: True)
    narrow = build(base, whole=whole)
    for (name, one), other in zip(narrow.named_parameters(), wide.parameters(), strict=True):
        assert one.dtype == (torch.float32 if one.requires_grad else torch.bfloat16), name
        assert torch.equal(one.float(), other), name
    assert sha256_of_base(narrow, left_out(narrow)) == sha256_of_base(wide, left_out(wide)) != ""
    assert Preference().begin(narrow).state_dict() == Preference().begin(wide).state_dict()
    targets = TOKENS.where(TOKENS > 30, UNSCORED)
    losses = [NextToken().begin(module)(module, TOKENS, targets) for module in (narrow, wide)]
    losses[0].backward()
    assert losses[0].item() == pytest.approx(losses[1].item(), rel=0.01)
    assert all(p.grad.dtype == torch.float32 for p in narrow.parameters() if p.requires_grad)


def test_a_base_in_float32_is_not_rounded_whatever_its_config_says(tmp_path, monkeypatch):
    settings = save_model(tmp_path, dtype=torch.float32) / "config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"dtype": "bfloat16"}))
    monkeypatch.setattr(huggingface, "_computes_in_bfloat16", lambda device: True)
    stored = load_file(tmp_path / "model.safetensors")["model.embed_tokens.weight"]
    for module in (build(tmp_path), HuggingFaceConfig(path=str(tmp_path)).build(TASK)):
        assert torch.equal(module.get_input_embeddings().weight, stored)


def test_gradient_checkpointing_changes_no_gradient_and_keeps_less(base):
    results = []
    for recomputes in (False, True):
        torch.manual_seed(0)
        config = HuggingFaceConfig(path=str(base), lora=Lora(dropout=0.2), gradient_checkpointing=recomputes)
        module, kept = trained(config.build(TASK)), []
        with torch.autograd.graph.saved_tensors_hooks(lambda x, kept=kept: kept.append(x) or x, lambda x: x):
            loss = module(TOKENS).square().mean()
        assert ("backward" in config.choices_made(module)) == recomputes
        results.append((len(kept), torch.autograd.grad(loss, [p for p in module.parameters() if p.requires_grad])))
    assert results[1][0] < results[0][0] / 3
    torch.testing.assert_close(results[0][1], results[1][1], rtol=0, atol=0)


def test_a_file_holds_what_trains_and_is_refused_on_another_base(base, tmp_path):
    module, file = trained(build(base)), tmp_path / "weights.safetensors"
    export_weights(module, file)
    assert all(".lora_" in name for name in load_file(file))
    again = build(base)
    load_weights(again, file)
    assert torch.equal(again(TOKENS), module(TOKENS))
    with pytest.raises(UserError, match="the frozen rest of the model has changed"):
        load_weights(build(save_model(tmp_path / "other", seed=1)), file)
    with pytest.raises(UserError, match=r"give it the same model\.lora, or export their run"):
        load_weights(HuggingFaceConfig(path=str(base)).build(TASK), file)


@pytest.mark.parametrize("trainable", [["*"], ["*.norm.*"]])
def test_lora_can_begin_with_a_run_without_it_and_then_stores_what_that_changed(base, tmp_path, trainable):
    first = HuggingFaceConfig(path=str(base)).build(TASK)
    train_only(first, trainable)
    leave_out_frozen(first)
    export_weights(trained(first), tmp_path / "first")
    changed = {name for name, parameter in first.named_parameters() if parameter.requires_grad}
    assert load_file(tmp_path / "first").keys() == changed
    second = build(base)
    load_weights(second, tmp_path / "first")
    assert torch.equal(second(TOKENS), first(TOKENS))
    export_weights(trained(second), tmp_path / "second")
    assert len([name for name in load_file(tmp_path / "second") if ".lora_" not in name]) == len(changed)
    third = build(base)
    load_weights(third, tmp_path / "second")
    assert torch.equal(third(TOKENS), second(TOKENS))
    with pytest.raises(UserError, match=r"would round .*: set model\.lora\.base_dtype=float32"):
        load_weights(build(base, base_dtype="bfloat16"), tmp_path / "first")
    run = write_run(tmp_path / "run", HuggingFaceConfig(path=str(base), lora=Lora(rank=2)), second)
    with pytest.raises(UserError, match="the adapter has no base to name"):
        export_run(run, adapter=True)


def test_the_reference_shares_the_base_and_is_the_model_as_it_began(base):
    module = trained(build(base))
    objective, before = Preference().begin(module), module(TOKENS)
    for own, its in zip(module.parameters(), objective._reference.parameters(), strict=True):
        assert (own.data_ptr() == its.data_ptr()) == (not own.requires_grad)
    targets = torch.cat([TOKENS, torch.full((2, 1), CERTAIN)], 1)[None]
    assert objective(module, TOKENS[None], targets).item() == pytest.approx(0.693147, abs=1e-6)
    trained(module)
    assert torch.equal(objective._reference(TOKENS), before)


@pytest.mark.parametrize(
    "lora", [None, {}, {"whole": ("embed_tokens", "norm")}, {"targets": ("lm_head", "v_proj"), "alpha": 3.5}], ids=str
)
@pytest.mark.filterwarnings("ignore:Model .* `tie_word_embeddings")
@torch.no_grad()
def test_what_is_loaded_from_an_export_is_what_was_trained(base, tmp_path, lora):
    import peft
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = HuggingFaceConfig(path=str(base), lora=None if lora is None else Lora(rank=2, **lora))
    module = trained(model.build(TASK), 1e-4 if lora is None else 0.1)  # the first is lost if it is rounded to bfloat16
    run, expected = write_run(tmp_path / "run", model, module), module(TOKENS)
    folders = [export_run(run), *([] if lora is None else [export_run(run, adapter=True)])]
    theirs = AutoModelForCausalLM.from_pretrained(folders[0])
    assert (theirs.dtype, theirs.config.use_cache) == (torch.float32, True)
    torch.testing.assert_close(theirs(TOKENS).logits, expected, atol=1e-5, rtol=0)
    for folder in folders:
        assert AutoTokenizer.from_pretrained(folder).chat_template == TEMPLATE
        assert GENERATION.items() <= json.loads((folder / "generation_config.json").read_text()).items()
        again = HuggingFaceConfig(path=str(folder)).build(TASK)
        torch.testing.assert_close(again(TOKENS), expected, atol=1e-5, rtol=0)
    if lora is None:
        with pytest.raises(UserError, match="has trained no adapter"):
            export_run(run, adapter=True)
        return
    assert [p.shape for p in again.parameters() if p.requires_grad] == [p.shape for p in module.parameters() if p.requires_grad]
    theirs = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32), folders[1])
    torch.testing.assert_close(theirs(TOKENS).logits, expected, atol=1e-5, rtol=0)
    with pytest.raises(UserError, match=r"model\.lora\.rank is not that of the adapter at model\.path, which has rank 2"):
        build(folders[1], rank=4)


@torch.no_grad()
def test_adapters_on_new_weights_store_those_too(base, tmp_path):
    from transformers import AutoModelForCausalLM

    model = HuggingFaceConfig(config=GPT2, lora=Lora(rank=2, whole=("wte",)))
    module = trained(model.build(TASK)).eval()
    theirs = AutoModelForCausalLM.from_pretrained(export_run(write_run(tmp_path / "run", model, module)))
    torch.testing.assert_close(theirs(TOKENS).logits, module(TOKENS), atol=1e-5, rtol=0)
    assert theirs.lm_head.weight is theirs.transformer.wte.weight
