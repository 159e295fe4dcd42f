model: {name: gpt, width: 4, layers: 1, heads: 1}
data: {name: answers, paths: [../east/ours.jsonl, ../north/ours.jsonl, ../south/ours.jsonl], sequence_length: 16}
federated: {clients: 3, cohort: 2, min_completion: 1, rounds: 24, local_steps: 2, batch_size: 4, algorithm: {name: scaffold}}
training: {validate_every: 4}
recording: {report: false}
