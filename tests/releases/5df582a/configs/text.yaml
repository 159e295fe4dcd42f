training: {"steps": 24, "batch_size": 8, "validate_every": 0, "validation_batches": 1}
model: {"name": "plm", "width": 8, "layers": 1, "heads": 1}
data: {"name": "text", "paths": ["text"], "sequence_length": 8, "validation_ratio": 0.3}
optimizer: {"name": "sgd", "lr": 0.1}
schedule: {"name": "wsd"}
recording: {"report": false}
