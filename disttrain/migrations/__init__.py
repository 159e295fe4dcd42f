"""Reads what earlier releases have stored. Other packages reach it only through ``migration`` in `core/versions.py`.

Begin with `steps.py`, which leads from each version of a stored format to the next::

    steps.py               the chain; format_1.py is its longest step
    resuming.py            the settings that a resumed run takes from its stored config
    retired_settings.py    the keys and values that only a stored config may have
    retired_strategies.py  the strategies under which runs of retired ones go on
    strategy_states.py     states that only the running strategy can lay out, with whole_rounds.py and complex_vectors.py
    relayed_states.py      the same for the processes of a sharded host, which convert theirs together
    group_shards.py        the files of a group's members under inner=fsdp, which are one sharded worker now
    shard_tiles.py         a full shard's error feedback in other tiles, and with shard_groups.py in other groups
    trainer_groups.py      the groups of an optimizer that has replaced a Trainer's
    preparation_1.py       an unfinished folder of tokens
    references.py          the reference of a preference run, as version 0.1 loaded it
    variants/              retired settings that decide a stored run's samples, or the shapes of its state
"""
