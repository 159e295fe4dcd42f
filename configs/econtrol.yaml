# Gradients in two bits with EControl's error feedback, at about DDP's loss and with DDP's recipe. The workers of a host send once.
# The strategy ef21 has EF21's rule, and three bits. On Ethernet, use quantized.yaml, which needs far less memory.
model: {name: plm, width: 128, layers: 4, heads: 4}
data: {name: python_source, sequence_length: 128}
optimizer: {name: muon, lr: 8e-3, adamw_lr: 4e-3, ns_dtype: float32}
schedule: {name: wsd, warmup_ratio: 0.02, decay_ratio: 0.4}
strategy: {name: econtrol}
training: {steps: 800, batch_size: 16, validate_every: 200}
