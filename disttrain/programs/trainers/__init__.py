"""Runs a strategy inside the Trainers of transformers, TRL and Lightning. ``attach`` imports it when it is given a Trainer.

Begin with `hosted.py`, which `transformers_trainer/` and `lightning_trainer/` share. `worker_files.py` adds to their checkpoints,
`skipping.py` serves slower workers, and `sharded_trainers.py` FSDP2. `best_checkpoint.py` and `site_seeds.py` are for ``join``.
"""
