"""Turns plain values into config objects, whether they come from a file, the command line or the arguments of ``attach``.

Begin with `validation.py`. `paths.py` names a value's path, `errors.py` words its mistakes, and `spellings.py` accepts values
such as ``1_000``.
"""
