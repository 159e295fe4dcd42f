"""A script's run in groups of two processes, under torchrun's variables."""

import os

import disttrain
from disttrain.config.precision import Precision


def run_in_groups(folder, *overrides, strategy="name: local_sgd, period: 4", inner="fsdp", bf16=False):
    """With ``bf16``, the run prepares a module as that of the built-in loop with this precision does."""
    folder.parent.mkdir(exist_ok=True)
    config = folder.parent / f"{folder.name}-{os.environ['RANK']}.yaml"
    config.write_text(f"strategy: {{{strategy}, group_size: 2, inner: {inner}}}\nrecording: {{report: false}}\n")
    run = disttrain.Run.from_config(config, [f"run.directory={folder / 'run'}", *overrides])
    if bf16:
        run.precision = Precision("bf16")
    return run
