model: {"name": "mlp", "hidden": [4, 4], "activation": "gelu"}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1}
optimizer: {"name": "muon", "lr": 0.01, "ns_dtype": "float32"}
strategy: {"name": "thin_link", "period": 4, "delay": 2}
recording: {"report": false}
