"""The checks behind ``disttrain.testing.check_compressor``. They need the extra `testing`, and no run imports them.

It tries the properties of `properties.py` on the inputs of `inputs.py`, and then solves the small problem of `convergence.py`.
"""

from importlib.util import find_spec

from disttrain.core.errors import needs_extra

if find_spec("hypothesis") is None:
    raise ModuleNotFoundError(f"hypothesis is missing. {needs_extra('testing', 'disttrain.testing')}", name="hypothesis")
