# written by disttrain 0.4.0, format 12
imports: []
model:
  name: gpt
  preset: tiny
  vocabulary_size: null
  width: 4
  layers: 1
  heads: 1
  context: null
  bias: true
  dropout: 0.0
data:
  name: answers
  sequence_length: 16
  validation_ratio: 0.05
  paths: ["../east/ours.jsonl", "../north/ours.jsonl", "../south/ours.jsonl"]
  tokenizer: bytes
  tokenizer_revision: null
  prompt: prompt
  chat_template: null
  too_long: cut
  answer: completion
  loss_on: answers
  label: null
partition:
  name: none
objective:
  name: next_token
  mean_over: tokens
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
  name: ddp
  buffers: local
  guard: true
  find_unused_parameters: false
federated:
  clients: 3
  cohort: 2
  rounds: 24
  local_steps: 2
  batch_size: 4
  optimizer: null
  lr: 0.1
  momentum: 0.0
  weight_decay: 0.0
  clip_norm: null
  noise:
    up: 0.0
    down: 0.0
  algorithm:
    name: scaffold
    server_lr: 1.0
  server_optimizer: null
  weighting: auto
  personal: []
  buffers: average
  moving: []
  micro_batch_size: null
  up:
    name: identity
  down:
    name: identity
  mean:
    rule: plain
    trim: 0.2
    max_weight: null
  ordering:
    name: none
  participation:
    name: uniform
  waiting:
    name: all
  dropout: 0.0
  latency:
    seconds: 1s
    client_spread: 0.0
    round_spread: 0.0
  min_completion: 1.0
  decentralized: null
  engine: auto
  ray:
    address: null
  block_size: 16
training:
  steps: 1000
  epochs: null
  batch_size: 16
  gradient_accumulation: 1
  shares: auto
  pace: auto
  sharding: none
  own_data: false
  precision: auto
  compile: false
  clip_norm: 1.0
  validate_every: 4
  validation_batches: 20
  seed: 0
  deterministic: false
  initial_weights: null
  trainable: []
  resume: never
  stop_after: null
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
  name: study
  directory: null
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
