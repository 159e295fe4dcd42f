# the script's own model: Sequential, 31 parameters
# the script's own data: TensorDataset
# written by disttrain 0.4.0, format 12
imports: []
optimizer:
  name: adamw
  lr: 0.001
  roles: {}
  betas: [0.9, 0.95]
  eps: 1e-08
  weight_decay: 0.1
  fused: null
schedule:
  name: constant
  warmup_ratio: 0.0
strategy:
  name: local_sgd
  buffers: local
  guard: true
  compressor:
    name: identity
  feedback:
    name: ef14
    decay: 1.0
  reducer: auto
  period: 4
  warmup_steps: 0
  group_size: 1
  inner: ddp
  find_unused_parameters: false
federated: null
training:
  steps: 24
  epochs: null
  batch_size: 8
  gradient_accumulation: 1
  shares: auto
  pace: auto
  sharding: none
  own_data: false
  precision: auto
  compile: false
  clip_norm: 1.0
  validate_every: 100
  validation_batches: 20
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
  name: own_script
  directory: stopped/own_script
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
