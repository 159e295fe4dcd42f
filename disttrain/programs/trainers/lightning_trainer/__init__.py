"""Runs a strategy inside Lightning's Trainer.

Begin with `hooks.py`, the callback. It uses `skips.py` for slower workers, `averages.py` for weight averaging, and
`validation.py` for early stopping and the best checkpoint of an elastic run.
"""
