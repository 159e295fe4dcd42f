"""``disttrain.federate``: a site of a federated run, or a simulation of all sites, with the user's own module, loss and data.

Begin with `federate.py`. `user_data.py` reads the user's data and loss, `trainer_parts.py` takes them from a Trainer,
`user_metrics.py` serves metrics over all held-out samples, `fingerprints.py` hashes the data, and `private_model.py` makes
gradients differentially private. The rounds are those of ``disttrain.training.federated.consortium``.
"""
