"""Fine-tunes a pretrained model with TRL and LoRA over a slow network.

    torchrun --nproc-per-node 2 --master-port 29400 trainer.py

The calls of disttrain.prepare_gloo and disttrain.attach are all that differs from a plain TRL script.
"""

import os

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import disttrain

disttrain.prepare_gloo()  # finds the way to the other hosts; it comes first, because on CPUs SFTConfig connects them already
gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
on_gpu = gpus >= int(os.environ.get("LOCAL_WORLD_SIZE", "1"))  # under torchrun, workers cannot share a GPU
bf16 = on_gpu and torch.cuda.get_device_capability()[0] >= 8  # a T4 or V100 is fast only in float16
# transformers 5.23 has renamed this argument
checkpointing = "activation_checkpointing" if hasattr(SFTConfig, "activation_checkpointing") else "gradient_checkpointing"
arguments = SFTConfig(
    output_dir="runs/trainer",
    max_steps=48,  # sized for the example: a few minutes on two CPU cores
    per_device_train_batch_size=2,
    learning_rate=2e-4,
    logging_steps=16,
    use_cpu=not on_gpu,
    bf16=bf16,
    fp16=on_gpu and not bf16,
    model_init_kwargs={"dtype": "bfloat16" if bf16 else "float32", "device_map": None},
    report_to="none",
    **{checkpointing: on_gpu},
)
trainer = SFTTrainer(
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    args=arguments,
    train_dataset=load_dataset("json", data_files="conversations.jsonl.gz", split="train"),
    peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
)
disttrain.attach(trainer, strategy="quantized")  # gradients in 4 bits; across the Internet, use "auto"
trainer.train()
trainer.save_model()
