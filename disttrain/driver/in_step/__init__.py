"""The routes that exchange gradients in the optimizer's step, and so need a driver. `routes/base.py` is their interface.

`route.py` sends all gradients at once, through a hub or a relay. `delayed.py` applies their mean a step late, with the help of
`trial_steps.py`, `late_sending.py` and `common_steps.py`. `loops_clipping.py` lets the loop's clipping reach the mean.

`chosen.py` is for ``auto``, which changes between these and a route that sends in backward.
"""
