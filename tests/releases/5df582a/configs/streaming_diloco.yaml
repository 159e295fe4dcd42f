model: {"name": "mlp", "hidden": [4, 4]}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1}
optimizer: {"name": "soap", "lr": 0.01}
strategy: {"name": "streaming_diloco", "period": 4, "fragments": 2, "delay": 3}
recording: {"report": false}
