# For configs/your_own_script.py: the script has its own model, data and loop; everything else is here.
optimizer: {name: adamw, lr: 1e-2}
schedule: {name: cosine, warmup_ratio: 0.05}
strategy: {name: quantized}  # gradients in 4 bits; across the Internet, use auto
training: {steps: 300, batch_size: 64}
checkpoint: {every: 100}
recording: {log_every: 50}
