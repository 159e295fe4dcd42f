"""Our preference losses are TRL's where TRL has them, and the guide's trainer takes one that it has not."""

import re
from pathlib import Path

import pytest
import torch

from disttrain.tasks.objectives import Preference
from disttrain.tasks.objectives.preference_losses import DPO, IPO, SPPO, TDPO
from tests.integrations.hosts import TEXT, llama, quiet, tokenizer

PAGE = Path(__file__).parents[2] / "docs" / "finetune.md"
SAME = {
    "sigmoid": (Preference(loss=DPO(beta=0.3)), {}, 1),
    "robust": (Preference(loss=DPO(beta=0.3), label_smoothing=0.1, robust=True), {"label_smoothing": 0.1}, 1),
    "ipo": (Preference(loss=IPO(beta=0.3)), {}, 1),
    "sppo_hard": (Preference(loss=SPPO(beta=0.3)), {}, 2),
}
"""TRL's name, our objective, TRL's settings, and how many times ours theirs is."""


@pytest.fixture
def given(tmp_path):
    """What a user has already, and a model that differs from its reference."""
    quiet()
    from datasets import Dataset

    pairs = [{"prompt": t[:20], "chosen": t[20:], "rejected": t[25:][::-1]} for t in TEXT]
    model, reference = llama(), llama()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.02 * torch.randn_like(parameter)
    return {
        "folder": str(tmp_path),
        "language_model": model,
        "reference": reference,
        "tokenizer": tokenizer(),
        "pairs": Dataset.from_list(pairs),
    }


@pytest.mark.slow
def test_losses_are_those_of_trl(given):
    from trl import DPOConfig, DPOTrainer

    model, reference = given["language_model"], given["reference"]
    for kind, (objective, settings, factor) in SAME.items():
        arguments = DPOConfig(given["folder"], loss_type=kind, beta=0.3, use_cpu=True, bf16=False, report_to=[], **settings)
        trainer = DPOTrainer(model, reference, arguments, train_dataset=given["pairs"], processing_class=given["tokenizer"])
        batch = next(iter(trainer.get_train_dataloader()))
        tokens, scored = (torch.stack(batch[key].chunk(2), 1) for key in ("input_ids", "completion_mask"))
        targets = torch.nn.functional.pad(tokens.masked_fill(scored == 0, -100)[..., 1:], (0, 1), value=1_000_000)
        ours = objective.against(lambda x: reference(x).logits)(lambda x: model(x).logits, tokens[..., :-1], targets)
        theirs = trainer.compute_loss(trainer.model.eval(), batch)
        assert factor * ours.item() == pytest.approx(theirs.item(), rel=1e-5), kind  # sums of logs in float32


@pytest.mark.slow
@pytest.mark.parametrize("loss", [None, TDPO()], ids=str)
def test_the_guides_trainer_learns_with_a_loss_that_trl_lacks(given, loss):
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    definition, use = code.split("arguments = ")
    exec(compile(definition, PAGE.name, "exec"), given)
    if loss is not None:
        given["PreferenceTrainer"].objective = Preference(loss=loss)
    exec(compile("arguments = " + use, PAGE.name, "exec"), given)
    losses = [record["loss"] for record in given["trainer"].state.log_history if "loss" in record]
    assert given["trainer"].state.global_step == 8
    assert all(0 < loss < 2 for loss in losses)


@pytest.mark.slow
@pytest.mark.parametrize("is_trained_on", [False, True])
def test_under_lora_the_guides_trainer_has_the_reference_of_trl(given, is_trained_on):
    from peft import LoraConfig, get_peft_model
    from trl import DPOConfig, DPOTrainer

    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    exec(compile(code.split("arguments = ")[0], PAGE.name, "exec"), given)
    given["PreferenceTrainer"].objective = Preference(loss=DPO(beta=0.3))
    model, lora = (
        given["language_model"],
        LoraConfig(r=4, target_modules=["q_proj", "v_proj"], init_lora_weights=not is_trained_on),
    )
    adapter = {"model": get_peft_model(model, lora)} if is_trained_on else {"model": model, "peft_config": lora}
    arguments = DPOConfig(given["folder"], beta=0.3, max_steps=4, learning_rate=0.01, use_cpu=True, bf16=False, report_to=[])
    trainer = given["PreferenceTrainer"](
        **adapter, args=arguments, train_dataset=given["pairs"], processing_class=given["tokenizer"]
    )
    batch = next(iter(trainer.get_train_dataloader()))
    assert trainer.compute_loss(trainer.model, batch).item() == pytest.approx(0.693147, abs=1e-5)
    trainer.train()
    ours = trainer.compute_loss(trainer.model.eval(), batch).item()
    assert ours < 0.68
    assert ours == pytest.approx(DPOTrainer.compute_loss(trainer, trainer.model, batch).item(), rel=1e-4)
