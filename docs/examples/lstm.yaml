optimizer: {name: adamw, lr: 1e-2}
strategy: {name: ddp}  # between hosts on Ethernet, take quantized; across the Internet, auto
training: {steps: 400, batch_size: 64, gradient_accumulation: 2, resume: auto}
checkpoint: {every: 60, best: validation_loss}
recording: {log_every: 20}
run: {directory: runs/lstm}
