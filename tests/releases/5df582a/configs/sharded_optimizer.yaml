model: {"name": "mlp", "hidden": [4, 4]}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1}
optimizer: {"name": "muon", "lr": 0.01, "ns_dtype": "float32", "sharding": "float32", "split": {"hidden0.linear.weight": 2}}
recording: {"report": false}
