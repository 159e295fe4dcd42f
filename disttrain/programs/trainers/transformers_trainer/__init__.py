"""Runs a strategy inside the Trainer of transformers, and inside those of TRL.

Begin with `hooks.py`, the callback. It uses `gathering.py` for the loss under rounds, `swapping.py` for another optimizer,
`skips.py` for slower workers, and `validation.py` for early stopping and the best checkpoint of an elastic run.
"""
