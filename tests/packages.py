"""The order of disttrain's packages, from the top to the bottom. A package imports from itself and from lower lines only."""

ORDER = [
    {"cli"},
    {"launch", "migrations"},  # no other package imports the latter
    {"training"},
    {"simulation", "programs"},
    {"config", "elastic_runs"},
    {"federated", "integrations"},
    {"tasks", "driver"},
    {"recording", "routes"},
    {"hub", "strategies"},
    {"compression", "optim"},
    {"worlds"},
    {"core"},
]
CORE = {"integrations", "driver", "routes", "strategies", "compression", "optim", "worlds", "core"}
ADD_ONS = {name for line in ORDER for name in line} - CORE

REST = "the rest"
"""All of a package that is in none of its listed folders."""
ORDER_OF_FOLDERS = {
    "training": ["federated", "script", REST, "checkpoint"],
    "training.federated": ["federating", "consortium", "simulated", "clients", REST],
    "programs": ["profiling", "attaching", "unedited", "trainers", REST],
    "elastic_runs": ["sites", "driver", "worlds", REST],
    "hub": ["averaging", REST],
    "driver": [REST, "balance"],
    "strategies": [REST, "topology"],
    "worlds": ["process", REST],
}
"""Inside these packages, too, imports point down: a folder imports only from those after it."""
