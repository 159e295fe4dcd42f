"""Sends few bits between the hosts of a model that a library such as FSDP2 shards over all of them: a *full shard*.

The library keeps its shards, its optimizer and its checkpoints. Only its two collectives are replaced:

- The reduce-scatter adds the gradients inside each host. Each sum then goes once to the process that owns it, compressed.
- The all-gather stays inside each host, which has a copy of the weights. At the start of a pass, each process sends what has
  changed in its shards, without loss.

"SDP4Bit: Toward 4-bit Communication Quantization in Sharded Data Parallelism for LLM Training" (arXiv 2410.15526) has the same
two ideas, but rounds the weights' changes too. We divide the copy among a host's GPUs, and quantize gradients by ``row_column``,
which gives a scale to each row and each column of a tile, a small block of a matrix.

Begin with `exchange.py`. `gradients.py` and `weights.py` have the two directions, and `hosts.py` their collectives. `passes.py`
decides when to look for changed weights, and `proof.py` compares both collectives with a library's. Nothing here knows a sharding
library: `../full_shard/` and `../deepspeed/` are the callers.
"""
