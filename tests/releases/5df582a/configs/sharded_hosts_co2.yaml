model: {"name": "mlp", "hidden": [13, 9], "activation": "gelu"}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1, "shares": "equal", "pace": "equal", "sharding": "fsdp"}
optimizer: {"name": "adamw", "lr": 0.01}
strategy: {"name": "co2", "keeps_progress": true, "fits_link": false, "period": 4}
recording: {"report": false}
