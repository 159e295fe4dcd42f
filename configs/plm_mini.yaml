# PLM mini (105 M parameters with a 32,768-token vocabulary) on your own text, for one GPU or more.
model: {name: plm, preset: mini}
data:
  name: text
  paths: [data/]                  # files or folders
  tokenizer: data/tokenizer.json  # or `bytes`
  sequence_length: 1024
optimizer: {name: muon, lr: 8e-3, adamw_lr: 4e-3}
schedule: {name: wsd, warmup_ratio: 0.01, decay_ratio: 0.2, constant_ratio: 0.05, minimum_lr_ratio: 0.1}
strategy: {name: quantized}  # gradients in 4 bits; across the Internet, use auto
training: {steps: 20000, batch_size: 256, gradient_accumulation: 4, precision: bf16, validate_every: 500}
checkpoint: {every: 1000}
