"""`cluster.py` connects to Ray, for the three add-ons that use it: the launcher, federated clients and ``disttrain compare``."""
