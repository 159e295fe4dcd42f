# written by disttrain 0.4.0, format 12
imports: []
model:
  name: plm
  path: null
  revision: null
  preset: tiny
  vocabulary_size: null
  width: 8
  layers: 1
  heads: 1
  feedforward: null
  kv_rank: null
  nope_head: null
  rope_head: null
  value_head: null
  rope_base: 100000.0
data:
  name: text
  sequence_length: 8
  validation_ratio: 0.3
  paths: ["text"]
  tokenizer: bytes
  tokenizer_revision: null
  field: text
partition:
  name: none
objective:
  name: next_token
  mean_over: tokens
optimizer:
  name: sgd
  lr: 0.1
  roles: {}
  momentum: 0.9
  nesterov: false
  weight_decay: 0.0
schedule:
  name: wsd
  warmup_ratio: 0.02
  decay_ratio: 0.2
  decay_shape: "1-sqrt"
  minimum_lr_ratio: 0.0
  constant_ratio: 0.0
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
  name: text
  directory: stopped/text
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
