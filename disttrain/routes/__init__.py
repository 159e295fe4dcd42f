"""A *route* replaces the collectives by which a library trains one model on several processes, and leaves the recipe alone.

Begin with `base.py`, the interface. `choice.py` picks a model's route, and `account.py` counts its bytes and its time. Each route
has a folder, whose `route.py` has a function ``begin``:

- `ddp/` is a communication hook of torch's DDP.
- `hybrid/` replaces FSDP2's all-reduce between hosts that each have the whole model.
- `full_shard/` replaces FSDP2's all-gather and reduce-scatter, if the model is sharded over several hosts.
- `deepspeed/` replaces the same two collectives in ZeRO-1, 2 and 3.

The first two hand their gradients to a strategy, through `gradient_jobs.py`. The other two hand their buffers to
`shard_exchange/`, which knows no library. `fsdp2/` has what both routes for FSDP2 need.

No other package imports the private names of these libraries. Nothing here imports the driver, so a route works in an unedited
program. `programs/` notices such a program's models, and `integrations/` takes those that ``attach`` is given.
``CONTRIBUTING.md`` lists what a route for a further library needs.

The other files serve all routes:

- At the start, `handshake.py` connects the processes, `refusals.py` refuses what cannot work, and `proofs.py` compares a
  collective with the library's own.
- `parameters.py`, `step_gradients.py` and `partial_gradients.py` look after a model's tensors, and `optimizer_steps.py` notices
  the program's steps.
- `program_traffic.py` counts the bytes of the program's own collectives, and `collectives.py` their waiting.
- `switching.py` changes a model's route again and again, for ``disttrain profile``. It has a class for each library.
"""
