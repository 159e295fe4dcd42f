"""``disttrain evaluate``: measures a trained model on some data, and compares it with the model before training.

Begin with ``evaluate`` in `command.py`. `subjects.py` finds out which model the user means, and `samples.py` reads the data.
"""

from disttrain.cli.evaluating.command import evaluate

__all__ = ["evaluate"]
