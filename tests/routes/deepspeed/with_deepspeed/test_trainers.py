"""``disttrain.attach`` before a Trainer that builds DeepSpeed's engines."""

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

import disttrain
from tests.routes.deepspeed.with_deepspeed.loops import logged
from tests.routes.deepspeed.with_deepspeed.trainers import dpo_trainer, is_exact, lightning_trainer
from tests.routes.full_shard.loops import EXACT, QUANTIZED, on_hosts_of


def dpo_and_its_resume(stage, folder):
    from transformers import TrainerCallback

    class SavesAlone(TrainerCallback):
        def on_train_end(self, args, state, control, model, **_):
            if state.is_world_process_zero:
                model.state_dict()

    dist.init_process_group("gloo")
    on_hosts_of(1)
    settings = {"save_strategy": "steps", "save_steps": 3, "eval_strategy": "steps", "eval_steps": 2}
    results = []
    for name, checkpoint in (("straight", None), ("resumed", str(folder / "straight/checkpoint-3"))):
        trainer = dpo_trainer(stage, folder / name, 7, **settings)
        trainer.add_callback(SavesAlone())
        handle = disttrain.attach(trainer, **QUANTIZED)
        with logged() as messages:
            trainer.train(resume_from_checkpoint=checkpoint)
        trainer.save_model(folder / name)
        dist.barrier()
        saved = load_file(folder / name / "model.safetensors")
        assert is_exact(trainer.model, saved)
        results.append((saved, handle.summary(), "\n".join(messages)))
    torch.testing.assert_close(results[0][0], results[1][0], rtol=0, atol=0)
    return results[0][1:]


@pytest.mark.parametrize("stage", [2, 3])
def test_dpo_saves_exactly_resumes_bitwise_and_says_what_it_has_gained(launched, tmp_path, stage):
    for summary, said in launched(2, dpo_and_its_resume, stage, tmp_path):
        assert summary["steps"] == 7
        assert summary["host_bytes"] < 0.5 * summary["own_exchange"]["bytes"]
        assert f"quantized runs under ZeRO-{stage}" in said
        assert ("frozen engine travel only if they change" in said) == (stage == 3)
        assert "less than DeepSpeed's estimated" in said
        assert "only some processes" not in said


def with_lightning(stage):
    dist.init_process_group("gloo")
    on_hosts_of(1)
    ends = []
    for settings in (None, EXACT, QUANTIZED):
        trainer, (model, loader) = lightning_trainer(stage, steps=4)
        handle = settings and disttrain.attach(trainer, **settings)
        trainer.fit(model, loader)
        assert is_exact(model)
        ends.append(float(trainer.strategy.model.get_global_grad_norm()))
    assert ends[1] == pytest.approx(ends[0], rel=1e-4)
    return handle.summary()


@pytest.mark.parametrize("stage", [2, 3])
def test_lightnings_deepspeed_strategy_is_served(launched, stage):
    for summary in launched(2, with_lightning, stage):
        assert summary["steps"] == 4
        assert summary["host_bytes"] < 0.3 * summary["own_exchange"]["bytes"]
