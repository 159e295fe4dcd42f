"""Compares the end of a resumed run with the weights that its release has stored."""

from itertools import product

import torch
from safetensors.torch import load_file

from tests.releases.archives import folder_of

NEAR = 0.02
"""The distance to the stored result, as a share of the way since the checkpoint. Other processors round differently."""
UNDER_A_SUCCESSOR = {("93ea49e", "co2"): 0.7, ("93ea49e", "eager_diloco"): 0.35, ("93ea49e", "predicted_mean"): 0.55}
"""The limit for runs that go on under another strategy. `test_retired_strategies.py` compares what they keep."""
CUT_ANEW = dict.fromkeys([("3c59eab", "sharded_hosts_econtrol"), ("3c59eab", "sharded_hosts_delay")], 0.2)
"""The limit for runs whose gradients are now cut into other parts, which round differently in two bits. `test_sharded_hosts.py`
compares their states and losses."""
ROUNDS_CUT_ANEW = {("3c59eab", "whole_hosts_co2"): 0.2}
"""The same for deltas. `test_rounds_in_groups.py` compares the states."""
WITH_FEEDBACK = ["econtrol", "whole_hosts_econtrol", "whole_hosts_delay", "sharded_hosts_econtrol", "sharded_hosts_delay"]
NOW_IN_TILES = dict.fromkeys(product(["3c59eab", "5df582a"], WITH_FEEDBACK), 0.3)
"""Tiles round every entry anew, which moves such a run by about 0.2. `test_stored.py` also resumes it with its former scales."""
WITH_EXACT_WEIGHTS = {("0c2bfdd", "full_shard_econtrol"): 0.25}
"""The release has rounded the weights, and had other tiles. `tests/routes/full_shard/test_tiles.py` compares the states."""


def distance(one, other):
    one, other = load_file(one), load_file(other)
    assert one.keys() == other.keys()
    return float(torch.cat([(one[name] - other[name]).flatten() for name in one]).norm())


def assert_ends_as_stored(result, release, name, begun, in_tiles=True):
    expected = folder_of(release) / "expected" / f"{name}.safetensors"
    off = distance(result, expected) / distance(folder_of(release) / begun, expected)
    print(f"{release} {name}: off by {off:.2g}")
    limits = UNDER_A_SUCCESSOR | CUT_ANEW | ROUNDS_CUT_ANEW | WITH_EXACT_WEIGHTS | (NOW_IN_TILES if in_tiles else {})
    assert off <= limits.get((release, name), NEAR)
