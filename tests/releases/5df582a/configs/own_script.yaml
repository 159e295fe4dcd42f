training: {"steps": 24, "batch_size": 8}
strategy: {"name": "local_sgd", "period": 4}
recording: {"report": false}
