# A small PLM on the source code of your own Python, byte by byte: about two minutes on two cores.
model: {name: plm, width: 128, layers: 4, heads: 4}
data: {name: python_source, sequence_length: 128}
optimizer: {name: muon, lr: 8e-3, adamw_lr: 4e-3, ns_dtype: float32}
schedule: {name: wsd, warmup_ratio: 0.02, decay_ratio: 0.4}
strategy: {name: ddp_cast}  # between hosts on Ethernet, use quantized; across the Internet, auto
training: {steps: 500, batch_size: 16, validate_every: 125}
checkpoint: {every: 250}
recording: {log_every: 25}
