"""The runs that record.py stores for a release. Each stops after step 13 of 24, while the exchange of step 12 is in flight.

A run tries several things at once, because each one makes the tests longer.
"""

STEPS, STOP = 24, 13

COMMON = {"training": {"steps": STEPS, "batch_size": 8, "validate_every": 0, "validation_batches": 1}}
DIGITS = {"model": {"name": "mlp", "hidden": [4, 4]}, "data": {"name": "digits"}, "objective": {"name": "classification"}}
ADAMW = DIGITS | COMMON | {"optimizer": {"name": "adamw", "lr": 0.01}}
TEXT = COMMON | {
    "model": {"name": "plm", "width": 8, "layers": 1, "heads": 1},
    "data": {"name": "text", "paths": ["text"], "sequence_length": 8, "validation_ratio": 0.3},
    "optimizer": {"name": "sgd", "lr": 0.1},
}
MUON = {"name": "muon", "lr": 0.01, "ns_dtype": "float32"}
COSMOS = {"name": "cosmos", "lr": 0.01, "rank": 2, "ns_dtype": "float32"}
DROPOUT = {"model": DIGITS["model"] | {"dropout": 0.1}}
SMOOTH = ADAMW | {"model": DIGITS["model"] | {"activation": "gelu"}}
UNEVEN = {"shares": [[3, [6, 2]], [19, [3, 5]]], "pace": [[7, [2, 1]], [15, [1, 1]]]}
"""Both are unequal at the stop, and change after it."""


def federated(**settings):
    rounds = {"clients": 6, "cohort": 3, "rounds": STEPS, "local_steps": 2, "batch_size": 4}
    return DIGITS | {"partition": {"name": "iid"}, "federated": rounds | settings}


ODD_SHAPES = SMOOTH | {"model": SMOOTH["model"] | {"hidden": [13, 9]}}
"""Two workers cannot divide the rows of its hidden layers evenly."""
BETWEEN_HOSTS = {
    "econtrol": {"name": "econtrol"},
    "delay": {"name": "econtrol", "delay": 1, "delay_after": 4},
    "co2": {"name": "co2", "keeps_progress": True, "fits_link": False, "period": 4},
    "gossip": {"name": "gossip"},
}
ON_TWO_HOSTS = {
    f"{kind}_hosts_{name}": ODD_SHAPES
    | {"strategy": strategy, "training": COMMON["training"] | {"shares": "equal", "pace": "equal"} | sharding}
    for kind, sharding in (("whole", {}), ("sharded", {"sharding": "fsdp"}))
    for name, strategy in BETWEEN_HOSTS.items()
}
"""Each host has two workers."""
ON_TWO_HOSTS["full_shard_econtrol"] = ODD_SHAPES | {
    "strategy": {"name": "econtrol"},
    "training": COMMON["training"] | {"shares": "equal", "pace": "equal", "sharding": "full"},
    "checkpoint": {"every": STOP},  # in 0.5.0, a save has changed the training, so the run without a stop saves there too
}

RUNS = {
    "text": TEXT | {"schedule": {"name": "wsd"}},
    "sharded_optimizer": ADAMW | {"optimizer": MUON | {"sharding": "float32", "split": {"hidden0.linear.weight": 2}}},
    "compressed": ADAMW | {"strategy": {"name": "compressed"}},
    "co2": ADAMW | {"optimizer": COSMOS, "strategy": {"name": "co2", "period": 4}},
    "streaming_diloco": ADAMW
    | {
        "optimizer": {"name": "soap", "lr": 0.01},
        "strategy": {"name": "streaming_diloco", "period": 4, "fragments": 2, "delay": 3},
    },
    "dpsgd": ADAMW | DROPOUT | {"strategy": {"name": "dpsgd"}},
    "federated": federated(algorithm={"name": "scafcom", "compressor": {"name": "top_k", "ratio": 0.2}}),
    "own_script": {"training": {"steps": STEPS, "batch_size": 8}, "strategy": {"name": "local_sgd", "period": 4}},
    "thin_link": SMOOTH | {"optimizer": MUON, "strategy": {"name": "thin_link", "period": 4, "delay": 2}},
    "elastic": SMOOTH | {"strategy": {"name": "thin_link", "period": 4, "delay": 2}},
    "auto": SMOOTH | {"strategy": {"name": "auto", "link": "100kbit", "step_time": "50ms"}},
    "uneven": SMOOTH | {"training": COMMON["training"] | UNEVEN, "strategy": {"name": "thin_link", "period": 4}},
    "econtrol": SMOOTH | {"strategy": {"name": "econtrol", "delay": 1, "delay_after": 4}},
    "quantized": SMOOTH | {"strategy": {"name": "quantized", "bits": 2}},
    "co2_with_progress": SMOOTH | {"strategy": {"name": "co2", "keeps_progress": True, "fits_link": False, "period": 4}},
    "gossip": SMOOTH | {"strategy": {"name": "gossip"}},
    "fedamd": federated(algorithm={"name": "fedamd"}) | {"model": SMOOTH["model"] | {"norm": "batch"}},
    "server_optimizer": federated(server_optimizer={"name": "adamw", "lr": 0.01}) | {"model": SMOOTH["model"]},
    **ON_TWO_HOSTS,
}
