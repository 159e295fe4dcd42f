# One bit for each parameter after a round, sent while workers go on training. On a real thin link, use auto or add fragments: 8.
model: {name: plm, width: 128, layers: 4, heads: 4}
data: {name: python_source, sequence_length: 128}
optimizer: {name: muon, lr: 8e-3, adamw_lr: 4e-3, ns_dtype: float32}
schedule: {name: wsd, warmup_ratio: 0.02, decay_ratio: 0.4}
strategy: {name: thin_link}
training: {steps: 800, batch_size: 16, validate_every: 200}
