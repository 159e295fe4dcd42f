"""Trains a site on its own data alone, to show what it has gained from the other sites. Nothing of this leaves the site."""

import math
from functools import partial

from disttrain.config import RunConfig
from disttrain.core.log import logger
from disttrain.federated import FederatedConfig, Federation
from disttrain.federated.algorithms.fedavg import FedAvg
from disttrain.federated.model_layout import PERSONAL, STATISTICS
from disttrain.training.federated.clients.own_data import OwnDataProblem
from disttrain.training.federated.simulated.run import local_lr

LOCAL_SETTINGS = ("rounds", "local_steps", "batch_size", "optimizer", "lr", "momentum", "weight_decay", "clip_norm", "ordering")


def train_alone(config: RunConfig, problem: OwnDataProblem, rounds: int) -> float:
    """Returns the lowest validation loss within ``rounds`` rounds, since a site with few samples would stop early.

    The training uses the run's first weights and local steps, and the server's optimizer if any. Nothing is compressed.
    """
    together, every = config.federated, config.training.validate_every
    assert together is not None
    logger.info(f"the run is over; this site now trains alone for {rounds} rounds")
    algorithm = together.algorithm if isinstance(together.algorithm, FedAvg) else FedAvg()
    settings = {key: getattr(together, key) for key in (*LOCAL_SETTINGS, "server_optimizer")}
    settings["clip_norm"] = together.clip_norm or getattr(together.algorithm, "step_norm", None)
    section, model = FederatedConfig(clients=1, cohort=1, algorithm=algorithm, **settings), problem.model
    problem.stand_for(0)
    engine = problem.engine(section.build())
    arguments = config.training.seed, partial(local_lr, config), None, model.layout, model.first.get(STATISTICS)
    alone, best = Federation(section, engine.clients, engine, problem.start, problem.sizes, *arguments), math.inf
    while alone.round < rounds:
        alone.step()
        if alone.round == rounds or (every and alone.round % every == 0):
            personal = {name: rows[0] for name, rows in alone.kept.items() if name == PERSONAL}
            best = min(best, problem.validate(alone.model | personal)["loss"])
    return best
