"""The object stores through which the workers of an elastic run communicate: a hub, an S3 bucket or a shared folder.

Begin with `base.py`, the interface, and `joining.py`, which opens the store of a join line (`join_lines.py`). `hub_client.py` and
`buckets.py` implement the interface, over the HTTP client of `transport.py`. `sealing.py` encrypts the objects. `access.py`,
`members.py` and `signing.py` have the rules of private runs that sites and the hub share, and `numbering.py` says which
heartbeats are kept. Nothing here imports torch.
"""
