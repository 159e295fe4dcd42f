# written by disttrain 0.4.0, format 12
imports: []
model:
  name: mlp
  hidden: [4, 4]
  activation: relu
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
  name: muon
  lr: 0.01
  roles: {}
  weight_decay: 0.1
  conv: false
  experts: false
  split:
    hidden0.linear.weight: 2
  sharding: float32
  adamw_lr: 0.002
  adamw_betas: [0.9, 0.95]
  adamw_weight_decay: 0.1
  momentum: 0.95
  nesterov: true
  adjust: match_rms_adamw
  ns_dtype: float32
schedule:
  name: constant
  warmup_ratio: 0.0
strategy:
  name: ddp
  buffers: local
  guard: true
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
  name: sharded_optimizer
  directory: stopped/sharded_optimizer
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
