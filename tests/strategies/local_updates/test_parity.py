"""Local updates over rows and over processes are the same, but for the order in which an all-reduce sums."""

from tests.strategies.local_updates.methods import COMPRESSED, METHODS
from tests.strategies.trained import every_size


@every_size
def test_every_method(parity, size):
    parity(*(config.build for config in METHODS.values()), tolerance=1e-6, sizes=(size,))


@every_size
def test_compressed_deltas(parity, size):
    parity(*(config.build for config in COMPRESSED.values()), sizes=(size,))
