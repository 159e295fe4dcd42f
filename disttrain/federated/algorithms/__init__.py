"""The federated algorithms, one family in each file. Each file begins with its paper and its update rules.

Begin with ``fedavg.py``; the base class is ``AlgorithmConfig`` in ``../work.py``. A new file registers its algorithms once
``disttrain/federated/__init__.py`` imports it.

In the formulas, N is the number of clients, K the local steps, η_l their learning rate, and ξ a minibatch. "Down" is what the
server sends, and "up" what a client replies.
"""
