# Teaches a pretrained model which of two answers is better, by DPO with LoRA:  disttrain train preference.yaml --workers 2
# To go on from a fine-tuned model, export it and add model.path=runs/finetune/transformers to that command.

model: {name: huggingface, path: HuggingFaceTB/SmolLM2-135M-Instruct, lora: {rank: 16}}
# Each line: {"prompt": ..., "chosen": ..., "rejected": ...}, as texts or as lists of messages
data: {name: preferences, paths: [pairs.jsonl.gz]}
objective: {name: preference, loss: {name: dpo, beta: 0.1}}
optimizer: {name: adamw, lr: 5e-5}
strategy: {name: quantized}  # gradients in 4 bits; across the Internet, use auto
schedule: {name: wsd, warmup_ratio: 0.05, decay_ratio: 0.2}
# Sized for the example: a few minutes on two CPU cores. The batch is that of all workers together.
training: {steps: 24, batch_size: 4, validate_every: 0}
recording: {log_every: 8}
