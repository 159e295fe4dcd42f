"""Extends the core for elastic runs, in which workers may come and go. They communicate by the log of ``disttrain.hub``.

- `worlds/` presents that log as a ``World``. Begin reading there.
- `driver/` subclasses the core's driver, and keeps a worker in step with the run.
- `sites/` is ``attach(..., join=LINE)``.
"""
