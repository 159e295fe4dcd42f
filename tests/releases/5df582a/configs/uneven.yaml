model: {"name": "mlp", "hidden": [4, 4], "activation": "gelu"}
data: {"name": "digits"}
objective: {"name": "classification"}
training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1, "shares": [[3, [6, 2]], [19, [3, 5]]], "pace": [[7, [2, 1]], [15, [1, 1]]]}
optimizer: {"name": "adamw", "lr": 0.01}
strategy: {"name": "thin_link", "period": 4}
recording: {"report": false}
