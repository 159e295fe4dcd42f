"""An ordinary program with TRL's GRPO under ZeRO-3, which knows nothing of disttrain. It generates in the trainer.

    sudo env PYTHONPATH=.venv-deepspeed/0.20.4 python -m simulations.benchmarks.full_shard.emulated_hosts -- \\
        disttrain attach torchrun --nnodes 2 --nproc-per-node 2 --node-rank {host} --master-addr {master} \\
        -m simulations.benchmarks.full_shard.grpo_program

A random Llama, whose weights have a large model's size, has a reference model, and makes two passes in each iteration. It prints
its number of parameters, and a line for each iteration.
"""

from tempfile import TemporaryDirectory
from typing import Any

import torch
from datasets import Dataset
from transformers import LlamaConfig, LlamaForCausalLM, TrainerCallback

from simulations.benchmarks.full_shard.fsdp_program import tell
from tests.integrations.hosts import TEXT, tokenizer
from tests.routes.deepspeed.with_deepspeed.on_cpus import let_trainers_take_cpus_for_gpus
from tests.routes.deepspeed.with_deepspeed.trainers import config_of

ITERATIONS = 10


class TellsSteps(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        tell(f"step {state.global_step}")


def vowels(completions: list[str], **_: Any) -> list[float]:
    return [float(sum(letter in "aeiou" for letter in each)) for each in completions]


def main() -> None:
    let_trainers_take_cpus_for_gpus()
    from trl import GRPOConfig, GRPOTrainer

    words = tokenizer()
    torch.manual_seed(0)
    sizes = {"hidden_size": 512, "intermediate_size": 1536, "num_hidden_layers": 2, "num_attention_heads": 8}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(words), initializer_range=0.018, **sizes))
    parameters = model.num_parameters()
    with TemporaryDirectory() as folder:
        model.save_pretrained(folder)  # TRL loads the reference from there
        batches = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_generations": 4}
        quiet = {"report_to": [], "disable_tqdm": True, "save_strategy": "no"}
        recipe = {"learning_rate": 1e-6, "lr_scheduler_type": "constant", "beta": 0.04, "max_completion_length": 8, "bf16": True}
        arguments = GRPOConfig(folder, max_steps=ITERATIONS, deepspeed=config_of(3), **recipe, **batches, **quiet)
        prompts = Dataset.from_dict({"prompt": [each[:20] for each in TEXT]})
        trainer = GRPOTrainer(folder, vowels, arguments, prompts, processing_class=words, callbacks=[TellsSteps()])
        tell(f"parameters {parameters}")
        trainer.train()


if __name__ == "__main__":
    main()
