"""Compares the whole states of two federations."""

import torch


def state_of(fed):
    server, clients, facts = fed.state()
    return {**server, **{f"client {name}": each for name, each in clients.items()}}, facts


def equal(first, second):
    (tensors, facts), (others, other_facts) = state_of(first), state_of(second)
    assert facts == other_facts
    assert tensors.keys() == others.keys()
    for name in tensors:
        assert torch.equal(tensors[name], others[name]), name
