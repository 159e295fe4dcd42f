"""A model that is sharded over all hosts: `link.py` measures its bytes and its time, and `losses.py` what compression costs.

`zero_link.py` does what `link.py` does, for DeepSpeed.
"""
