"""Keeps the model's weights and buffers consistent across workers, whatever a script does to them between steps.

Begin with `weights.py`, the interface, and `whole.py`, whose weights stay in place. Other strategies need one flat vector, and
expect that only the optimizer changes it. But scripts also load, clamp and copy weights: `in_vector.py` handles that, with the
help of `loading.py`, `state_dicts.py`, `constraints.py` and `copies.py`.
`routes/ddp/buffer_broadcast.py` and `buffer_rounds.py` keep buffers equal during a run, and `buffers.py` merges them at its end.
`distributed_checkpoints.py` keeps torch's distributed checkpoints from mixing the workers' models.
`fused_strides.py` serves fused optimizers if weights are in a format such as ``channels_last``.

All of this runs in the loop's thread, partly in the hooks of ``state_dict``, ``load_state_dict`` and the optimizer's step. Only
the exchanges of `buffer_rounds.py`, and one mean of `constraints.py`, are jobs on a lane.
"""
