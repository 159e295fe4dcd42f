"""``disttrain emulate``: runs real workers in network namespaces on this machine, joined by links of a given bandwidth.

Begin with ``Emulation`` in `command.py`, which runs the workers, applies timed events and writes the report. `network.py` creates
the namespaces and shapes their links.
"""
