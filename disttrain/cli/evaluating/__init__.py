"""``disttrain evaluate``: measures a trained model on some data, beside the model that it began as."""

from disttrain.cli.evaluating.command import evaluate

__all__ = ["evaluate"]
