model: {"name": "mlp", "hidden": [4, 4], "activation": "gelu", "norm": "batch"}
data: {"name": "digits"}
objective: {"name": "classification"}
partition: {"name": "iid"}
federated: {"clients": 6, "cohort": 3, "rounds": 24, "local_steps": 2, "batch_size": 4, "algorithm": {"name": "fedamd"}}
recording: {"report": false}
