"""Everything that a run writes or shows: its folder, its console output, its HTML report, and ``disttrain status``.

Begin with ``run_folder.py``, which names the files of a run. ``recorder.py`` writes the metrics of logged steps to
``metrics.jsonl``, the console (``display.py``) and wandb or TensorBoard (``trackers.py``). ``summary.py`` and ``weights.py`` have
the results. ``rounds.py``, ``shares.py`` and ``timeline.py`` record what a simulation needs to replay a run.

``report/`` builds an HTML page from run folders. ``status/`` monitors an elastic run through its store.
"""
