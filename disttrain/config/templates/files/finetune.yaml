# Fine-tunes a pretrained model with LoRA:  disttrain train finetune.yaml --workers 2
# Afterwards, `disttrain export runs/finetune` writes the result for transformers.

# A name on Hugging Face, or a folder. Without lora, all weights train: then use a rate near 2e-5.
model: {name: huggingface, path: HuggingFaceTB/SmolLM2-135M-Instruct, lora: {rank: 16}}
# Each line: {"messages": [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]}
data: {name: answers, paths: [conversations.jsonl.gz]}
optimizer: {name: adamw, lr: 2e-4}
strategy: {name: quantized}  # gradients in 4 bits; across the Internet, use auto
schedule: {name: wsd, warmup_ratio: 0.05, decay_ratio: 0.2}
# Sized for the example: a few minutes on two CPU cores. The batch is that of all workers together. For your own
# data, replace the steps by epochs: 1.
training: {steps: 48, batch_size: 4, validate_every: 0}
recording: {log_every: 8}
