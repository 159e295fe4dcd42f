"""In the groups of 0.3.0, every worker kept the states of the whole model. Each now cuts out its part."""

import pytest
import torch

from disttrain.config import load_config
from disttrain.core.parameters import lay_out
from disttrain.migrations.whole_rounds import in_parts
from disttrain.strategies import CO2Config
from disttrain.training.checkpoint.store import CheckpointStore
from disttrain.worlds import StackedWorld
from tests.releases.archives import folder_of


def begun(config, layout, num_workers):
    strategy = config.build()
    strategy.begin(torch.zeros(num_workers, layout.d), layout, StackedWorld(num_workers))
    strategy.settle()
    return strategy


def packed(vector, layout):
    return torch.cat([param.flat(vector) for param in layout.params], dim=1)


@pytest.mark.parametrize(("name", "kinds"), [("co2", ("sent", "landed", "error.0")), ("gossip", ("landed",))])
def test_the_parts_join_to_the_stored_states(name, kinds):
    config = load_config(folder_of("3c59eab") / f"configs/whole_hosts_{name}.yaml").config
    model = config.model.build_for(config.build_corpus().task, torch.device("cpu"))
    layout = lay_out(list(model.named_parameters()), 16)
    strategy = begun(config.strategy.model_copy(update={"group_size": 2}), layout, 2)
    store = CheckpointStore(folder_of("3c59eab") / f"stopped/whole_hosts_{name}/checkpoints", 0, lambda: [0], token="")
    snapshot = store.load(store.steps()[0])
    stored = snapshot.shared["strategy"] | snapshot.own["strategy"]
    states, parts = in_parts(strategy, stored), strategy.parts[0] if name == "co2" else strategy.parts
    assert {key: each.shape for key, each in states.items()} == {
        key: each.shape for key, each in (strategy.shared | strategy.local).items()
    }
    for kind in kinds:
        whole = parts.whole(states[kind])
        assert torch.equal(packed(whole, layout) if kind == "error.0" else whole, stored[kind])


def test_no_error_of_a_server_is_lost():
    layout, config = lay_out([("matrix", torch.empty(96, 40))]), CO2Config(reducer="two_phase", fits_link=False)
    old, new = begun(config, layout, 3), begun(config.model_copy(update={"group_size": 2}), layout, 6)
    for state in old.local.values():
        state.normal_()
    first = {name: each[:1] for name, each in (old.shared | old.local).items()}
    states = in_parts(new, first)
    expected = first["error.0"].clone()
    expected[:, : 32 * 40] += 3 * first["server_error.0"]
    torch.testing.assert_close(new.parts[0].whole(states["error.0"]), expected)
    assert not states["server_error.0"].any()
