# Three sites fine-tune one model with LoRA, and their rows stay with them.
#   disttrain federated study.yaml --hub ADDRESS    the owner of a real run, who needs no data
#   disttrain federated study.yaml                  its simulation

model: {name: huggingface, path: HuggingFaceTB/SmolLM2-135M-Instruct, lora: {rank: 8}}
# The paths are for the simulation: one for each site, in the order of their names. A real site names its own.
data: {name: answers, paths: [east.jsonl, north.jsonl, south.jsonl]}
federated:
  algorithm: {name: fedavg}
  weighting: rows       # under every algorithm, a site counts by its number of rows
  clients: 3            # the run begins when so many sites are there
  cohort: 3             # so many are asked in a round
  min_sites: 3          # a round waits for so many. With 2, each site can work out the other's update
  waiting: {name: deadline, seconds: 10m}
  # Sized for the example: a few minutes on two CPU cores. Local steps are SGD, unless
  # `optimizer: {name: adamw, lr: 0.001}` stands in place of lr.
  rounds: 6
  local_steps: 4
  batch_size: 2
  lr: 0.3
  clip_norm: 1.0
  up: {name: sign}                # 1 bit for each trained parameter
  down: {name: low_bit, bits: 4}
training: {validate_every: 2}
recording: {log_every: 1}
