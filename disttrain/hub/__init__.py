"""Fault-tolerant communication for elastic runs: workers exchange updates through a store, and never with each other.

- `protocol/` has the rounds, as a write-once log in the store. Begin reading there.
- `store/` has the clients for hubs, buckets and folders, and `server/` the hub that ``disttrain hub`` serves.
- `private/` signs and encrypts the log with separate keys for each site.

Nothing in this package imports torch.
"""
