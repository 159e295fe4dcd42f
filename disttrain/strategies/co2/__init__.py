"""CO2: local updates whose exchange overlaps with the next round.

Begin with `algorithm.py`, which has the formulas. `config.py` has the settings, and `long_rounds.py` sends long rounds in
fragments. All build on the engine of `../local_updates/`.
"""
