"""Gossip, or decentralized SGD: workers average with a few peers. There is no server, and no all-reduce but one at the end.

Begin with `engine.py`, the common base, and then `gossip.py`, the basic algorithm. `communication.py` decides in which rounds a
pair exchanges, and `strategies/topology/` who the pairs are. `worlds/peers.py` fetches their models.
Each other module implements one paper.
"""
