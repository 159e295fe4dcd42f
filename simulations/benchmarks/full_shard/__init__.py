"""A model that is sharded over all hosts: `link.py` measures its bytes and its time, and `losses.py` what compression costs.

`weight_bits.py` has the size of the weights' changes, and `thin_shards.py` the gradients' error with many processes.
"""
