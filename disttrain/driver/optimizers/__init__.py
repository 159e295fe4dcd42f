"""Adapts a script's optimizers to a run with a strategy. `driver/stepping.py` uses these parts in the optimizer's step hooks.

- In each step: `accumulation.py` (gradient accumulation), `loss_scaling.py` (GradScaler) and `learning_rates.py` (the schedule).
- `resetting.py` resets an optimizer's state. `successors.py` notices an optimizer that the strategy does not follow.
- `routes/optimizer_steps.py` tells a route of the steps of all optimizers, also without a driver.
- `traffic.py` checks and times an optimizer that sends by itself. `zero.py` is the optimizer of ``strategy.inner=zero1``.
"""
