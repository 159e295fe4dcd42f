"""The log of an elastic run as a ``World``, so that strategies need not know of it.

Begin with `elastic_world.py`. Its lane is in `round_lane.py`, and both build on `gathering_world.py`. `recorded_world.py` replays
an elastic run in one process.
"""
