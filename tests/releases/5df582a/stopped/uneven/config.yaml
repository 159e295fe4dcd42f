# written by disttrain 0.4.0, format 12
imports: []
model:
  name: mlp
  hidden: [4, 4]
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
  name: thin_link
  buffers: local
  guard: true
  compressor:
    name: sign
    block: 1024
  feedback:
    name: ef14
    decay: 0.95
  reducer: auto
  period: 4
  warmup_steps: 0
  group_size: 1
  inner: ddp
  find_unused_parameters: false
  fragments: 1
  delay: 2
  waits: true
  refines_steps: false
  momentum_pull: null
  outer_lr: null
  outer_momentum: 0.0
  isotropic: false
  optimizer_kind: null
  offload: null
federated: null
training:
  steps: 24
  epochs: null
  batch_size: 8
  gradient_accumulation: 1
  shares: [[3, [6, 2]], [19, [3, 5]]]
  pace: [[7, [2, 1]], [15, [1, 1]]]
  sharding: none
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
  name: uneven
  directory: stopped/uneven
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
