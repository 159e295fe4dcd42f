# PLM 1.8b: 1,825,458,176 parameters.
model: {name: plm, preset: 1.8b}
data: {name: text, paths: [data/], tokenizer: data/tokenizer.json, sequence_length: 4096}
optimizer: {name: muon, lr: 8e-3, adamw_lr: 1e-3}
schedule: {name: wsd, warmup_ratio: 0.01, decay_ratio: 0.2, constant_ratio: 0.05, minimum_lr_ratio: 0.1}
strategy: {name: quantized}  # gradients in 4 bits; across the Internet, use auto
training: {steps: 100000, batch_size: 512, gradient_accumulation: 8, precision: bf16, validate_every: 1000}
checkpoint: {every: 1000}
