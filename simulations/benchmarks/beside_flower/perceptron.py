"""The model's loss and local steps in NumPy. Flower starts a process for each round and site, which so need not import torch."""

import numpy as np

Weights = list[np.ndarray]
"""Each layer's matrix and bias, as torch has them."""


def _forward(weights: Weights, inputs: np.ndarray) -> tuple[list[np.ndarray], np.ndarray]:
    """Returns each layer's inputs, and the logarithms of the classes' probabilities."""
    seen = [inputs]
    for matrix, bias in zip(weights[:-2:2], weights[1:-2:2], strict=True):
        seen.append(np.maximum(seen[-1] @ matrix.T + bias, 0))
    logits = seen[-1] @ weights[-2].T + weights[-1]
    return seen, logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)


def loss(weights: Weights, inputs: np.ndarray, labels: np.ndarray) -> float:
    return -float(_forward(weights, inputs)[1][np.arange(len(labels)), labels].mean())


def descend_(weights: Weights, inputs: np.ndarray, labels: np.ndarray, lr: float) -> None:
    seen, log_probabilities = _forward(weights, inputs)
    error = np.exp(log_probabilities)
    error[np.arange(len(labels)), labels] -= 1
    error *= lr / len(labels)
    for layer, below in reversed(list(enumerate(seen))):
        next_error = (error @ weights[2 * layer]) * (below > 0)
        weights[2 * layer] -= error.T @ below
        weights[2 * layer + 1] -= error.sum(0)
        error = next_error
