"""The driver: it runs a strategy inside a torch training step, in our loop, a user's script or a Trainer.

`stepping.py` hooks into the optimizer's step, and its subclass in `attachment.py` adds evaluating, ending and saving. Begin with
`stepping.py`. A driver holds two objects, which are chosen when the strategy is attached:

- Its ``weights`` (`model_state/`) stay in place, lie in a strategy's vector, or are FSDP's shards (`sharded/`).
- Its ``route`` (`in_step/`) brings gradients to the strategy: by DDP's hook, after FSDP's reduction, or in the optimizer's step.
  `routing.py` chooses it for a whole model. ``comm_hook`` and ``disttrain attach`` use the same routes without a driver.

A model that FSDP2 shards over several hosts has the route of `routes/full_shard/`. That replaces FSDP's two collectives, and so
also sends the weights. It uses the settings of a strategy, but no ``Strategy`` object.

`routes/ddp/` controls what torch's DDP sends, and `optimizers/` handles learning rates, loss scaling and gradient accumulation.
`routes/ddp/inner.py` and `routes/fsdp2/inner.py` have all private names of DDP and FSDP2 that we use, and check them at the
start. `routes/program_traffic.py` counts the collectives that pass the strategy by. `balance/` gives slower workers less work, by
the speeds that `status.py` exchanges.
"""
