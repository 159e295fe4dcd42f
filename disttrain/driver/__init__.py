"""The driver: it runs a strategy inside the optimizer's step, as rounds and the delay need it.

It serves our loop, a script that calls ``attach``, and Trainers. `stepping.py` hooks into the step, and its subclass in
`attachment.py` adds evaluating, ending and saving. Begin with `stepping.py`. A driver holds two objects, which are chosen when
the strategy is attached:

- Its ``weights`` (`model_state/`) stay in place, lie in a strategy's vector, or are FSDP's shards (`sharded/`).
- Its ``route`` brings gradients to the strategy. In backward, one of `routes/` does that, and in the step one of `in_step/`.
  `routing.py` puts them together.

`optimizers/` handles learning rates, loss scaling and gradient accumulation. `balance/` gives slower workers less work, by the
speeds that `status.py` exchanges. `accounts.py` has a worker's clock and metrics.
"""
