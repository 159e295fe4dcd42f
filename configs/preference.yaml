# DPO: which line comes next in the source code of your own Python, the true one or one with its words shuffled? Start from the
# quickstart's model with training.initial_weights=runs/quickstart.
model: {name: plm, width: 128, layers: 4, heads: 4}
data: {name: next_line, sequence_length: 128}
objective: {name: preference, loss: {name: dpo, beta: 0.1}}
optimizer: {name: muon, lr: 2e-3, adamw_lr: 1e-3, ns_dtype: float32}
schedule: {name: wsd, warmup_ratio: 0.05, decay_ratio: 0.5}
strategy: {name: quantized}  # gradients in 4 bits; across the Internet, use auto
training: {steps: 100, batch_size: 16, validate_every: 50, validation_batches: 39}
recording: {log_every: 25}
