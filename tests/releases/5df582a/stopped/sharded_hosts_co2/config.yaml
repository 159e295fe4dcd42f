# written by disttrain 0.4.0, format 12
imports: []
model:
  name: mlp
  hidden: [13, 9]
  activation: gelu
  dropout: 0.0
  norm: none
data:
  name: digits
  validation_ratio: 0.2
partition:
  name: none
objective:
  name: classification
optimizer:
  name: adamw
  lr: 0.01
  roles: {}
  betas: [0.9, 0.95]
  eps: 1e-08
  weight_decay: 0.1
  fused: null
schedule:
  name: constant
  warmup_ratio: 0.0
strategy:
  name: co2
  buffers: local
  guard: true
  compressor:
    name: row_column
    bits: 2
  feedback:
    name: ef14
    decay: 1.0
  reducer: auto
  period: 4
  warmup_steps: 0
  group_size: null
  inner: ddp
  find_unused_parameters: false
  outer_lr: 1.0
  outer_momentum: 0.0
  keeps_progress: true
  fits_link: false
  penalty: none
  clip: null
  warmup_rounds: null
federated: null
training:
  steps: 24
  epochs: null
  batch_size: 8
  gradient_accumulation: 1
  shares: equal
  pace: equal
  sharding: fsdp
  own_data: false
  precision: auto
  compile: false
  clip_norm: 1.0
  validate_every: 0
  validation_batches: 1
  seed: 0
  deterministic: false
  initial_weights: null
  trainable: []
  resume: never
  stop_after: 13
checkpoint:
  every: 500
  keep: 2
  best: null
  best_is: null
recording:
  log_every: 10
  report: false
  wandb: null
  tensorboard: false
  trace: false
  trace_from: 0
  trace_steps: 50
run:
  name: sharded_hosts_co2
  directory: stopped/sharded_hosts_co2
launch:
  backend: auto
  interface: null
  threads: null
  timeout: 300s
  debug: false
  device: auto
  emulated_step_time: null
  emulated_sample_time: null
  emulated_speeds: []
