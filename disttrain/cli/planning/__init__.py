"""``disttrain plan``: predicts before a run which strategy suits a link, and whether several machines beat one.

Begin with ``plan`` in `command.py`. It times a step (`trial.py`), dry-runs each strategy to predict its step time on the link
(`prediction.py`), and compares the strategies (`choice.py`). `memory.py`, `activations.py` and `sharding.py` estimate the memory
of a worker. `advice.py` has further lines of the output.
"""

from disttrain.cli.planning.command import plan

__all__ = ["plan"]
