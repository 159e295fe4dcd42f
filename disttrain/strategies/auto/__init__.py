"""``auto``: measures steps and the link, and then runs ``thin_link`` with fitting rounds, or averages gradients in every step.

Begin with `strategy.py`, which holds the two strategies and changes between them; `peers.py` makes the workers equal for that.
`chooser.py` says when. For it, `measuring.py` takes the measurements, `estimates.py` smooths them, and `decision.py` turns them
into a period and a delay, or into one of the ways of `gradients.py`. `choice.py` holds the result. `speedup.py` estimates the
gain over one machine, and `announcements.py` logs the choice.

`step_time.py` models the step of each way, from `timeline.py`, `compressing.py` and `gpu_costs.py`. `experience.py` corrects that
by what the run has measured. ``disttrain plan`` uses the same model and decision.
"""
