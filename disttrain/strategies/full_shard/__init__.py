"""Sends few bits between the hosts of a model that a library such as FSDP2 shards over all of them: a *full shard*.

The library keeps its shards, its optimizer and its checkpoints. Only its two collectives are replaced:

- The reduce-scatter adds the gradients inside each host. Each sum then goes once to the process that owns it, compressed.
- The all-gather stays inside each host, which has a copy of the weights. In the first all-gather after a step, each process
  sends the difference between its shards and that copy, compressed.

"SDP4Bit: Toward 4-bit Communication Quantization in Sharded Data Parallelism for LLM Training" (arXiv 2410.15526) has the same
two ideas. We divide the copy among a host's GPUs, and quantize by ``row_column``, which gives a scale to each row and each
column of a tile, a small block of a matrix.

Begin with `exchange.py`. `gradients.py` and `weights.py` have the two directions, and `hosts.py` their collectives. `messages.py`
lays shards out for the compressor, and `writes.py` notices weights that have changed. Nothing here knows a sharding library.
"""
