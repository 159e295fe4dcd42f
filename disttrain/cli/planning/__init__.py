"""``disttrain plan``: predicts before a run which strategy suits a link, and whether several machines beat one.

Begin with ``plan`` in `command.py`. It times a step (`trial.py`), dry-runs each strategy to predict its step time on the link
(`prediction.py`), and compares the strategies (`choice.py`). `messages.py` has the real model's bytes, and `host.py` their way
through a host. The model of a step's time is that of `strategies/auto/step_time.py`.
`memory.py` and `activations.py` estimate the memory of a worker.
`sharding.py` has what FSDP changes, `full_shard.py` the plan for one model on all hosts, `zero.py` that for DeepSpeed, and
`advice.py` further lines of the output.
"""

from disttrain.cli.planning.command import plan

__all__ = ["plan"]
