"""The order of disttrain's packages, from the top to the bottom. A package imports from itself and from lower lines only."""

ORDER_OF_ADD_ONS = [
    {"legacy"},  # no other package imports it
    {"cli"},
    {"tools"},
    {"launch"},
    {"federated.federating"},
    {"training.script", "trainers"},
    {"federated.consortium"},
    {"federated.simulated"},
    {"simulation"},
    {"federated.clients"},
    {"training.worker", "training.builtin_loop"},  # these two may import each other
    {"training.checkpoint"},
    {"config"},
    {"federated"},
    {"tasks", "templates", "ray_support"},
    {"hub.sites"},
    {"hub.driver", "privacy"},
    {"hub.worlds"},
    {"hub.averaging", "recording"},
    {"hub"},
]
ORDER_OF_THE_CORE = [
    {"integrations", "testing"},
    {"driver"},
    {"driver.balance"},
    {"strategies"},
    {"strategies.topology"},
    {"compression", "optim"},
    {"worlds.process"},
    {"worlds"},
    {"core"},
]
ORDER = ORDER_OF_ADD_ONS + ORDER_OF_THE_CORE
ADD_ONS = {name.partition(".")[0] for line in ORDER_OF_ADD_ONS for name in line}
CORE = {name.partition(".")[0] for line in ORDER_OF_THE_CORE for name in line}
