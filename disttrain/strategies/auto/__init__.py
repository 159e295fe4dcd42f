"""``auto``: measures steps and the link, and then runs ``thin_link`` with fitting rounds, or averages gradients in every step.

Begin with `strategy.py`, which holds the two strategies and changes between them; `peers.py` makes the workers equal for that.
`chooser.py` says when. For it, `measuring.py` takes the measurements, `estimates.py` smooths them, and `decision.py` turns them
into a period and a delay, or into one of the ways of `gradients.py`. `choice.py` holds the result. `speedup.py` estimates the
gain over one machine, and `announcements.py` logs the choice. ``disttrain plan`` uses the same decision and estimates.
"""
