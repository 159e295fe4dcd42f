model: {"name": "mlp", "hidden": [4, 4]}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1}
optimizer: {"name": "cosmos", "lr": 0.01, "rank": 2, "ns_dtype": "float32"}
strategy: {"name": "co2", "period": 4}
recording: {"report": false}
