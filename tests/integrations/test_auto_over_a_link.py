"""A TRL script with ``strategy="auto"``, as a user has it, over emulated links; and a Trainer over a fast one."""

import json
import re
from pathlib import Path

import pytest

import disttrain
from tests.cli.emulation.emulated import Emulation, needs_root
from tests.integrations.hosts import digest, quiet
from tests.integrations.trainers import trainer

SCRIPT = """
import json, os, sys, time
sys.path.insert(0, {root!r})
from tests.integrations.hosts import TEXT, digest, llama, quiet, tokenizer

quiet()
import disttrain
from datasets import Dataset
from transformers import TrainerCallback
from trl import SFTConfig, SFTTrainer

class Slowly(TrainerCallback):
    def on_step_begin(self, *_, **__):
        time.sleep(0.2)

folder, found = sys.argv[1].removeprefix("run.directory="), []
for checkpoint in (None, f"{{folder}}/checkpoint-14"):
    usual = dict(use_cpu=True, bf16=False, report_to=[], disable_tqdm=True, gradient_checkpointing=False, logging_steps=6)
    arguments = SFTConfig(folder, max_steps=44, save_steps=14, per_device_train_batch_size=2, learning_rate=1e-3, **usual)
    data = Dataset.from_dict({{"text": TEXT}})
    trainer = SFTTrainer(llama(128), arguments, train_dataset=data, processing_class=tokenizer(), callbacks=[Slowly()])
    disttrain.attach(trainer, strategy="auto")
    trainer.train(resume_from_checkpoint=checkpoint)
    found.append((digest(trainer.model), [each["loss"] for each in trainer.state.log_history if "loss" in each]))
with open(f"{{folder}}/found-{{os.environ['RANK']}}.json", "w") as file:
    json.dump(found, file)
"""


@needs_root
@pytest.mark.slow
@pytest.mark.timed
def test_trl_chooses_trains_and_resumes_bitwise_over_10_mbit(tmp_path):
    emulation = Emulation(tmp_path, bandwidth="10mbit", script=SCRIPT.format(root=str(Path(__file__).parents[2])))
    code, output, error = emulation.end(timeout=400)
    assert code == 0, error
    said = output + error + "".join(path.read_text() for path in (emulation.run / "logs").iterdir())
    rate = re.search(r"step 4: auto has chosen gradients in 2 bits, applied a step later.* the link carries ([\d.]+)mbit", said)
    assert rate, said
    assert 5 < float(rate[1]) < 12
    assert "this should beat one machine alone" in said
    assert "not beat one machine alone" not in said
    assert "step 15: auto goes on with gradients in 2 bits" in said
    assert "auto changes to" not in said, "the first steps of the delay wait, and that says nothing about the link"
    one, other = (json.loads((emulation.run / f"found-{rank}.json").read_text()) for rank in (0, 1))
    assert len({digest for digest, _ in one + other}) == 1
    losses = one[0][1]
    assert losses[-1] < losses[0] - 1


def over_a_fast_link(folder):
    quiet()
    found = []
    for checkpoint in (None, f"{folder}/checkpoint-7"):
        each = trainer(folder, steps=14, save_steps=7, gradient_accumulation_steps=2)
        exchange = disttrain.attach(each, strategy="auto", link="100gbit", step_time="1s")
        each.train(resume_from_checkpoint=checkpoint)
        found.append((digest(each.model), exchange.attached.strategy.metrics["period"], exchange.summary()["wire_bytes"]))
    return found, 4 * each.model.num_parameters()


@pytest.mark.slow
def test_a_trainer_averages_gradients_once_in_a_step_over_a_fast_link(launched, tmp_path):
    (one, model_bytes), (other, _) = launched(2, over_a_fast_link, tmp_path)
    assert {each[:2] for each in one + other} == {(one[0][0], 1)}
    assert 10 <= one[0][2] / model_bytes < 16, "ten steps, the mean of the models, two moments, and the end"
