# Gradients in four bits, at about DDP's loss and with DDP's hyperparameters. Use this between hosts on Ethernet.
# If workers still wait for the network, add bits: 2.
model: {name: plm, width: 128, layers: 4, heads: 4}
data: {name: python_source, sequence_length: 128}
optimizer: {name: muon, lr: 8e-3, adamw_lr: 4e-3, ns_dtype: float32}
schedule: {name: wsd, warmup_ratio: 0.02, decay_ratio: 0.4}
strategy: {name: quantized}
training: {steps: 800, batch_size: 16, validate_every: 200}
