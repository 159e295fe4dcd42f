"""Fault-tolerant communication for elastic runs: workers exchange updates through a store, and never with each other.

- `protocol/` has the rounds, as a write-once log in the store. Begin reading there.
- `store/` has the clients for hubs, buckets and folders, and `server/` the hub that ``disttrain hub`` serves.
- `private/` signs and encrypts the log with separate keys for each site.
- `averaging/` computes a coordinator's mean. It is the only folder here that imports torch.

``disttrain.elastic_runs`` builds worlds and drivers on this, and ``disttrain.training.federated`` the rounds between real sites.
"""
