"""Simulates many workers in one process, as rows of tensors, with the strategies, data and results of real processes.

Begin with ``run.py`` (``disttrain simulate``). ``replicas.py`` holds the workers' models as rows, ``gradients.py`` computes their
gradients, and ``engine.py`` steps optimizer and strategy. ``in_process.py`` has the loop that all runs here share.

``federated.py`` is ``disttrain federated``, whose clients ``model_problem.py`` computes together. ``federated_sites.py`` gives
each client data of its own. Like a real site, it computes by ``own_data.py``, ``site_model.py``, ``site_data.py`` and
``site_files.py``. ``site_state.py`` carries buffers and frozen weights, which ``first_pass.py`` finds by ``checksums.py``.
``repeat.py`` and ``late_rows.py`` replay an elastic run from its recorded timing.
"""
