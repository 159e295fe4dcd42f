"""Names and stored formats of earlier releases. Nothing imports this package until something old is used: see
``core/forwarding.py``.

To keep something working, add a line to one of the tables::

    names.py        a module that has moved, or a name that has left a module
    settings.py     a config's name, key or value that is retired
    defaults.py     a default that has changed
    flags.py        an option of the command line that is retired
    migrations.py   a stored format that has changed; format_1.py is the longest step; preparation_1.py: unfinished tokens
    references.py   the reference of a preference run, as version 0.1 loaded it
    calls.py        arguments that have changed; members.py: methods that are retired

``old_*.py`` hold the retired behaviour of settings, and ``api_*.py`` the classes and functions that have no equal today.
"""

import sys
import warnings


def deprecated(old: str, instead: str) -> None:
    """Gives a DeprecationWarning that points at the user's line."""
    level = 1
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(("disttrain.", "importlib", "_frozen_importlib")):
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # warnings skips these frames by itself
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated: {instead}", DeprecationWarning, stacklevel=level)
