"""``disttrain compare``: trains a config's model briefly with several strategies and optimizers, and says which to take.

Begin with ``compare`` in `command.py`. A *row* is one of the things that are compared (`rows.py`). `study.py` decides which
trainings each row needs, with the search of `rates.py`, and `sizing.py` how long they may be. A *job* is a training or a
measurement (`jobs.py`). `runner.py` runs jobs side by side in a pool of `pools.py`, and keeps their outcomes. `results.py` turns
these into figures, `notes.py` into sentences, and `output.py` into the table, the page and the winner's config.
"""
