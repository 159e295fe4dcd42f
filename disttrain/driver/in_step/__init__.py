"""The routes by which a step's gradients reach a strategy. A driver has one, which is chosen when the strategy is attached.

Begin with `routes/base.py`, the interface. Gradients leave

- in backward, by DDP's hook (`routes/ddp/route.py`) or after FSDP's reduction (`routes/hybrid/in_backward.py`). Both collect them
  in `routes/gradient_jobs.py`, and send only what a pass has added to the means in `routes/optimizer_steps.py`;
- in the optimizer's step (`route.py`), through a hub or a relay;
- a step late (`delayed.py`), with the help of `trial_steps.py`, `late_sending.py` and `common_steps.py`.

`chosen.py` is for ``auto``, which changes between these. `routes/full_shard/` replaces FSDP's collectives between hosts.
`routes/partial_gradients.py` watches sharded gradients between the passes of a step that sends only in its last.
"""
