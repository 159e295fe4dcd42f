"""Records every step of a gossip strategy."""

import numpy as np
import torch

from tests.strategies.local_updates.drive import GAMMA, begun

D, STEPS = 4, 10


def track(strategy, gradient, x0, n):
    """Parameters after every step, and what the optimizer stepped by, ``[steps, n, d]``."""
    begun(strategy, n, x0)
    trace, estimates = [], []
    for step in range(1, STEPS + 1):
        x = strategy.x
        own = torch.from_numpy(np.array([gradient(worker, step, row.numpy()) for worker, row in enumerate(x)]))
        (estimate,) = strategy.reduce(strategy.layout.params, [own])
        estimates.append(estimate.numpy().copy())
        assert strategy.before_step()
        x -= GAMMA * estimate
        strategy.after_step()
        trace.append(x.numpy().copy())
    return np.array(trace), np.array(estimates)
