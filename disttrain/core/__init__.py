"""Helpers that all other packages use.

Begin with ``component.py``, which has the base of all configs and their registries, and ``parameters.py``, which has the flat
vector of parameters that strategies exchange; ``admission.py`` lists what they may be. ``errors.py`` and ``log.py`` are for
messages to the user, and ``random.py`` for reproducible draws. ``versions.py`` has the formats of all that is stored.
"""
