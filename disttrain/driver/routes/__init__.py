"""The routes by which a step's gradients reach a strategy. A driver has one, which is chosen when the strategy is attached.

Begin with `base.py`, the interface. Gradients leave

- in backward, by DDP's hook (`../ddp/hook.py`) or after FSDP's reduction (`../sharded/shard_gradients.py`). Both collect them in
  `gradient_jobs.py`, and send only what a pass has added to the means in `waiting_means.py`;
- in the optimizer's step (`in_step.py`), through a hub or a relay;
- a step late (`delayed.py`), with the help of `trial_steps.py`, `late_sending.py` and `common_steps.py`.

`chosen.py` is for ``auto``, which changes between these. `../full_shard/` replaces FSDP's collectives between hosts.
`partial_gradients.py` watches sharded gradients between the passes of a step that sends only in its last.
"""
