"""The order of disttrain's packages, from the top to the bottom. A package imports from itself and from lower lines only."""

ORDER_OF_ADD_ONS = [
    {"migrations"},  # no other package imports it
    {"cli"},
    {"tools"},
    {"launch"},
    {"federated_runs"},
    {"simulation", "trainers", "zero"},
    {"training"},
    {"config"},
    {"federated"},
    {"tasks", "templates", "ray_support"},
    {"elastic_runs"},
    {"privacy", "recording"},
    {"hub"},
]
ORDER_OF_THE_CORE = [
    {"integrations", "testing"},
    {"driver"},
    {"strategies"},
    {"compression", "optim"},
    {"worlds"},
    {"core"},
]
ORDER = ORDER_OF_ADD_ONS + ORDER_OF_THE_CORE
ADD_ONS = {name for line in ORDER_OF_ADD_ONS for name in line}
CORE = {name for line in ORDER_OF_THE_CORE for name in line}

REST = "the rest"
"""All of a package that is in none of its listed folders."""
ORDER_OF_FOLDERS = {
    "federated_runs": ["federating", "consortium", "simulated", "clients", REST],
    "training": ["script", REST, "checkpoint"],
    "elastic_runs": ["sites", "driver", "worlds", REST],
    "hub": ["averaging", REST],
    "driver": [REST, "balance"],
    "strategies": [REST, "topology"],
    "worlds": ["process", REST],
}
"""Inside these packages, too, imports point down: a folder imports only from those after it."""
