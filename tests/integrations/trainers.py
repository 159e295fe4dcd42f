"""Small runs in the Trainers of transformers and TRL."""

import disttrain
from tests.integrations.hosts import STRATEGIES, TEXT, counted_collectives, digest, llama, quiet, tokenizer, tokens

CO2_ALONE = {"all_reduce": 7}
"""What CO2 calls in 8 steps with period 3, besides swapping hashes and facts: four lanes begin, and three rounds."""
COMMON = {"use_cpu": True, "bf16": False, "report_to": [], "disable_tqdm": True, "learning_rate": 1e-3}


def trainer(folder, steps=8, save_steps=5, parts=None, **settings):
    """A trainer; ``parts`` replace its model or data, and ``settings`` its arguments."""
    from transformers import Trainer, TrainingArguments

    rows = [{"input_ids": row, "labels": row} for row in tokens()]
    usual = {"per_device_train_batch_size": 4, "logging_steps": 4, "ddp_find_unused_parameters": False, "ddp_timeout": 147}
    arguments = TrainingArguments(str(folder), max_steps=steps, save_steps=save_steps, **COMMON | usual | settings)
    return Trainer(args=arguments, **{"model": llama(), "train_dataset": rows, "eval_dataset": rows[:16]} | (parts or {}))


def trained(each, checkpoint=None, strategy="thin_link"):
    disttrain.attach(each, strategy=strategy, **{} if strategy == "ddp" else {"period": 3})
    each.train(resume_from_checkpoint=checkpoint and str(checkpoint))
    return digest(each.model)


def saved_and_resumed(folder, names, optimizer):
    """By strategy: the weights' digest of a run, of its resumption, the payload bytes, and the run's collectives."""
    quiet()
    found = {}
    for name in names:
        digests, collectives = [], []
        for checkpoint in (None, f"{folder}/{name}/checkpoint-5"):
            each = trainer(folder / name)
            exchange = disttrain.attach(each, optimizer, name, **STRATEGIES[name])
            counts = counted_collectives()
            each.train(resume_from_checkpoint=checkpoint)
            digests.append(digest(each.model))
            sent = exchange.attached.strategy.world.traffic.payload_bytes
            collectives.append(dict(counts))
        found[name] = *digests, sent, collectives[0]
    return found


def trl(kind, folder, **settings):
    from datasets import Dataset
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

    common = COMMON | {"output_dir": str(folder), "per_device_train_batch_size": 4, "max_steps": 8, "logging_steps": 8,
                       "save_strategy": "no"} | settings  # fmt: skip
    pairs = Dataset.from_list([{"prompt": t[:20], "chosen": t[20:], "rejected": t[20:][::-1]} for t in TEXT])
    if kind == "sft":
        data = Dataset.from_list([{"text": t} for t in TEXT])
        return SFTTrainer(llama(), SFTConfig(**common, max_length=64), train_dataset=data, processing_class=tokenizer())
    if kind == "grpo":
        settings = GRPOConfig(**common, num_generations=4, max_completion_length=6)
        prompts = pairs.select_columns("prompt")
        return GRPOTrainer(llama(), _brevity, args=settings, train_dataset=prompts, processing_class=tokenizer())
    adapters = {"peft_config": LoraConfig(r=4, target_modules=["q_proj", "v_proj"])} if kind == "lora" else {"ref_model": llama()}
    settings = DPOConfig(**common, max_length=64)
    return DPOTrainer(llama(), args=settings, train_dataset=pairs, processing_class=tokenizer(), **adapters)


def _brevity(completions, **_):
    return [-float(len(each)) for each in completions]


def aligned(folder, kinds, names):
    """By trainer and strategy: the weights' digest, the parameters exchanged, and the collectives while it trained."""
    quiet()
    found = {}
    for kind in kinds:
        for name in names:
            each = trl(kind, folder)
            exchange = disttrain.attach(each, strategy=name, **STRATEGIES[name])
            counts = counted_collectives()
            each.train()
            found[kind, name] = digest(each.model), exchange.attached.strategy.layout.numel, dict(counts)
    return found
