"""The ways to train: three entry points, and the parts that they share. Begin with `worker/session.py`.

- ``builtin_loop/`` is the loop of ``disttrain train``, which takes model and data from a config.
- ``script/`` is ``disttrain.Run``: a config, batches and checkpoints for a loop that the user writes.
- ``integrations/`` is ``disttrain.attach``: a strategy for an existing loop, or a Trainer of transformers or Lightning.
- ``worker/`` has a worker's life cycle around the loop: connecting, logging, saving and ending.
- ``config/`` reads and checks a run's settings, and ``checkpoint/`` writes and restores its state.
- ``simulation/`` runs many workers in one process, and ``consortium/`` runs federated rounds between real sites.
"""
