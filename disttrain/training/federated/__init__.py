"""Runs the algorithms of ``disttrain.federated`` on models and data, with simulated clients or between real sites.

- `clients/` computes one client's losses and gradients, in a simulation and at a real site alike. Begin reading there.
- `simulated/` is ``disttrain federated`` in one process, and `consortium/` runs rounds between real sites.
- `federating/` is ``disttrain.federate``, which does either with a user's own model and data.
"""
