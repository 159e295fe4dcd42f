"""Trainers as sites: they draw different samples, stop early together, and end with one best model."""

import time
from pathlib import Path

import pytest
import torch
from torch import nn

import disttrain
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.store.joining import JoinLine, open_store
from tests.integrations.hosts import TEXT, digest, llama, said, tokenizer
from tests.integrations.site_processes import as_a_site, line as line
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
STEPS = 400


def start_together(folder, number):
    (folder / f"ready{number}").touch()
    wait_until((folder / "entered").exists if number else (folder / "ready1").exists, seconds=300)


def go_slowly(exchange):
    time.sleep(0.02 if len(exchange.attached.strategy.world.log.last.members) == 2 else 0.2)


def rows(count, seed, flipped=False):
    x = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return [{"x": each, "labels": each[:2].sum() * (-1 if flipped else 1)} for each in x]


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 1))

    def forward(self, x, labels):
        return {"loss": (self.layers(x)[:, 0] - labels).square().mean()}


def held_out(number):
    """The second site has most samples, and they get worse the longer the run trains."""
    return rows(120, 9, flipped=True) if number else rows(8, 9)


def with_transformers(folder, line):
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    class Pacing(TrainerCallback):
        def on_step_begin(self, *_, **__):
            go_slowly(exchange)

    number, words = as_a_site(), said()
    torch.manual_seed(0)
    usual = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "learning_rate": 1e-3, "max_steps": STEPS}
    rhythm = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    arguments = TrainingArguments(str(folder / str(number)), **usual, **rhythm)
    data = {"train_dataset": rows((200, 144)[number], number), "eval_dataset": held_out(number)}
    trainer = Trainer(Regression(), arguments, **data, callbacks=[Pacing(), EarlyStoppingCallback(2)])
    exchange = disttrain.attach(trainer, strategy="thin_link", join=line, site_name=f"site{number}")
    start_together(folder, number)
    assert exchange.part[0] == number
    (folder / "entered").touch()
    trainer.train()
    state = trainer.state
    return digest(trainer.model), state.global_step, state.best_global_step, state.best_model_checkpoint, words()


def test_trainers_with_other_epochs_stop_by_most_samples_and_all_get_the_best_model(launched, tmp_path, line):
    first, second = launched(2, with_transformers, tmp_path, line, timeout=400)
    assert first[:3] == second[:3]
    assert first[2] < first[1] < STEPS / 2
    assert [first[3], second[3]].count(None) == 1, "their checkpoints are of other steps"
    assert "this site would stop early" in second[4]
    assert "this site would stop early" not in first[4]
    for words in (first[4], second[4]):
        assert "by the validation of 2 sites" in words
        assert "validation at    site0: loss" in words
        assert " on 120 samples" in words


def with_lightning(folder, line):
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()

        def training_step(self, batch, _):
            go_slowly(exchange)
            seen.append(batch["labels"].tolist())
            return self.model(**batch)["loss"]

        def validation_step(self, batch, _):
            self.log("val_loss", self.model(**batch)["loss"])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=1e-3)

    number, seen = as_a_site(), []
    torch.manual_seed(0)
    module, keeper = Module(), ModelCheckpoint(folder / str(number), monitor="val_loss")
    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        accelerator="cpu", max_steps=STEPS, callbacks=[keeper, EarlyStopping("val_loss", patience=2)], **silent
    )
    exchange = disttrain.attach(trainer, strategy="thin_link", join=line)
    start_together(folder, number)
    assert exchange.site == number
    (folder / "entered").touch()
    loader = torch.utils.data.DataLoader(rows(200, 0), 8, shuffle=True, generator=torch.Generator().manual_seed(0))
    trainer.fit(module, loader, torch.utils.data.DataLoader(held_out(number), 8))
    last = digest(module)
    module.load_state_dict(torch.load(keeper.best_model_path, weights_only=True)["state_dict"])
    return last, digest(module), trainer.global_step, exchange.summary()["site_validation"], seen[:2]


def test_lightning_stops_by_most_samples_and_names_one_best_model(launched, tmp_path, line):
    first, second = launched(2, with_lightning, tmp_path, line, timeout=400)
    assert first[:4] == second[:4]
    assert first[0] != first[1]
    assert first[2] < STEPS / 2
    assert [each["samples"] for each in first[3].values()] == [8, 120]
    assert first[4] != second[4]


def first_batches_of_trl(folder, line):
    """Returns each trainer's first batch in the first site's place, and in a newcomer's."""
    from types import SimpleNamespace

    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, KTOConfig, KTOTrainer, RLOOConfig, RLOOTrainer

    as_a_site()
    usual = {"use_cpu": True, "bf16": False, "report_to": [], "per_device_train_batch_size": 4, "output_dir": str(folder)}
    prompts = {"prompt": TEXT}
    online = {"reward_funcs": lambda completions, **_: [0.0] * len(completions), "train_dataset": Dataset.from_dict(prompts)}
    pairs = Dataset.from_dict(prompts | {"chosen": TEXT, "rejected": TEXT[::-1]})
    labelled = Dataset.from_dict(prompts | {"completion": TEXT, "label": [True, False] * (len(TEXT) // 2)})
    makers = {
        "grpo": lambda: GRPOTrainer(llama(), args=GRPOConfig(num_generations=2, **usual), processing_class=tokenizer(), **online),
        "rloo": lambda: RLOOTrainer(llama(), args=RLOOConfig(beta=0.0, **usual), processing_class=tokenizer(), **online),
        "dpo": lambda: DPOTrainer(llama(), llama(), DPOConfig(**usual), train_dataset=pairs, processing_class=tokenizer()),
        "kto": lambda: KTOTrainer(llama(), llama(), KTOConfig(**usual), train_dataset=labelled, processing_class=tokenizer()),
    }
    found = {}
    for name, make in makers.items():
        for worker in (0, 1):
            trainer = make()
            disttrain.attach(trainer, strategy="thin_link", join=line)
            hooks = trainer.callback_handler.callbacks[-1]
            hooks._site = SimpleNamespace(worker=worker, is_newcomer=bool(worker), has_a_part=False, reseed=lambda: None)
            hooks._seed_this_site()
            found[name, worker] = repr(next(iter(hooks._get_loader(trainer.get_train_dataloader))))
    return found


def test_trls_trainers_draw_other_samples_on_a_second_site_whatever_seed_they_read(launched, tmp_path, line):
    (found,) = launched(1, first_batches_of_trl, tmp_path, line, timeout=400)
    assert len(found) == 8
    assert [name for name, worker in found if worker and found[name, 0] == found[name, 1]] == []


def beside_a_plain_loop(folder: Path, line: str) -> str:
    from transformers import Trainer, TrainingArguments

    number, words, model = as_a_site(), said(), Regression()
    options = {"strategy": "thin_link", "join": line, "site_name": f"site{number}"}
    if number:
        optimizer = torch.optim.AdamW(model.parameters())
        exchange = disttrain.attach(model, optimizer, steps=32, **options)
        while not exchange.should_stop:
            model(torch.randn(8, 8), torch.zeros(8))["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
        exchange.finish()
    else:
        rhythm = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
        arguments = TrainingArguments(str(folder / "out"), use_cpu=True, report_to=[], max_steps=32, learning_rate=1e-3, **rhythm)
        trainer = Trainer(model, arguments, train_dataset=rows(64, 0), eval_dataset=held_out(1))
        disttrain.attach(trainer, **options)
        trainer.train()
    return words()


def test_a_trainer_names_a_plain_loop_that_does_not_get_the_best_model(launched, tmp_path: Path, line: str) -> None:
    with open_store(JoinLine.parse(line)) as store:
        store.create("terms", RunTerms(least=2).encode())
    assert "site site1 has no Trainer" in launched(2, beside_a_plain_loop, tmp_path, line)[0]
