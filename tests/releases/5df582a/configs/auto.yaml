model: {"name": "mlp", "hidden": [4, 4], "activation": "gelu"}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1}
optimizer: {"name": "adamw", "lr": 0.01}
strategy: {"name": "auto", "link": "100kbit", "step_time": "50ms"}
recording: {"report": false}
