"""Gives a route to the models of a program that was not written for disttrain: under DDP, FSDP2 or DeepSpeed.

The wrappers in `../attaching/` call `watch.py`, which notices the models, and passes them to a *guest*. The guest of ``disttrain
attach`` is in `averaging.py`, and that of ``disttrain profile`` in `trial.py`. `presence.py` checks that all processes have one.
"""
