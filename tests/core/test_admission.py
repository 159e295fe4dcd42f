"""What a trained tensor may be. Anything else is refused by its name, at every entry point."""

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

import disttrain
from disttrain.core.admission import admit
from disttrain.core.errors import UserError
from disttrain.simulation.replicas import Replicas
from tests.driver.loops import started


class Tagged(nn.Parameter):
    """Leaves the computing to torch."""


def with_odd(make):
    module = nn.Linear(4, 4)
    module.odd = make(module)
    return module


def with_a_buffer_as_view():
    module = nn.Linear(4, 4)
    module.register_buffer("first_row", module.weight.detach()[0])
    return module


def with_halves(dim):
    module = nn.Module()
    module.left, module.right = map(nn.Parameter, torch.randn(4, 6).chunk(2, dim))
    return module


REFUSED = {
    "odd has torch.float8_e4m3fn": lambda: with_odd(lambda _: nn.Parameter(torch.ones(4).to(torch.float8_e4m3fn))),
    "odd has the layout torch.sparse_coo": lambda: with_odd(lambda _: nn.Parameter(torch.eye(4).to_sparse())),
    "odd is a TwoTensor": lambda: with_odd(lambda _: nn.Parameter(TwoTensor(torch.ones(4), torch.ones(4)))),
    "odd is a lazy conjugate": lambda: with_odd(lambda _: nn.Parameter(torch.ones(4, dtype=torch.cfloat).conj())),
    "odd has entries that share": lambda: with_odd(lambda _: nn.Parameter(torch.ones(1).expand(4))),
    "odd.weight has no shape yet": lambda: with_odd(lambda _: nn.LazyLinear(4)),
    "weight is on the meta device": lambda: nn.Linear(4, 4, device="meta"),
    "odd shares its memory with weight": lambda: with_odd(lambda module: nn.Parameter(module.weight.T)),
}
FOLLOWED = {
    "weight shares its memory with odd": lambda: with_odd(lambda module: nn.Parameter(module.weight[:, 1], False)),
    "weight shares its memory with first_row": with_a_buffer_as_view,
    "odd is a view of the trained parameter weight": lambda: with_odd(lambda module: module.weight.T),
}
"""These are refused only where weights cannot stay in their memory, as in a simulation."""
ADMITTED = {
    "a tied parameter": lambda: with_odd(lambda module: module.weight),
    "a plain subclass": lambda: with_odd(lambda _: Tagged(torch.ones(4))),
    "channels_last": lambda: nn.Conv2d(2, 4, 3).to(memory_format=torch.channels_last),
    "complex": lambda: nn.Linear(4, 4, dtype=torch.cfloat),
    "a scalar": lambda: with_odd(lambda _: nn.Parameter(torch.ones(()))),
    "no entries": lambda: with_odd(lambda _: nn.Parameter(torch.ones(0, 4))),
    "upper and lower half": lambda: with_halves(0),
    "left and right half": lambda: with_halves(1),
    "frozen and sparse": lambda: with_odd(lambda _: nn.Parameter(torch.eye(4).to_sparse(), False)),
    "spectral_norm's attribute": lambda: nn.utils.spectral_norm(nn.Linear(4, 4)),
    "an LSTM": lambda: nn.LSTM(4, 4),
}


def attached(module):
    return disttrain.attach(module, torch.optim.SGD(module.parameters(), lr=0.5), "co2")


@pytest.mark.parametrize("door", [attached, lambda module: Replicas(module, 2)], ids=["attach", "simulate"])
@pytest.mark.parametrize("words", REFUSED)
def test_anything_else_is_refused_by_name(words, door):
    with pytest.raises(UserError, match=words):
        door(REFUSED[words]())


@pytest.mark.parametrize("words", FOLLOWED)
def test_a_view_that_the_module_keeps_follows_the_weights_and_a_simulation_refuses_it(words):
    with pytest.raises(UserError, match=words):
        Replicas(FOLLOWED[words](), 2)
    views = []
    for attaches in (False, True):
        torch.manual_seed(0)
        module = FOLLOWED[words]()
        optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
        exchange = attaches and disttrain.attach(module, optimizer, "co2")
        module(torch.ones(4)).sum().backward()
        optimizer.step()
        if exchange:
            exchange.finish()
        views.append(module.first_row if hasattr(module, "first_row") else module.odd)
    assert torch.equal(*views)


@pytest.mark.parametrize("case", ADMITTED)
def test_what_is_admitted_is_stepped_as_by_torch(case):
    results = []
    for attaches in (False, True):
        torch.manual_seed(0)
        module = ADMITTED[case]()
        trained = [each for each in module.parameters() if each.requires_grad]
        optimizer = torch.optim.SGD(trained, lr=0.5)
        exchange = attaches and disttrain.attach(module, optimizer, "co2")
        sum(each.abs().square().sum() for each in trained).mul(0.25).backward()
        optimizer.step()
        if exchange:
            exchange.finish()
        results.append(trained)
    assert all(map(torch.equal, *results))


def test_a_sharded_model_may_be_on_the_meta_device_but_not_complex():
    admit(nn.Linear(4, 4, device="meta"), will_be_sharded=True)
    with pytest.raises(UserError, match="weight is complex, and the model is sharded"):
        admit(nn.Linear(4, 4, dtype=torch.cfloat), will_be_sharded=True)


def test_a_parameter_that_is_unfrozen_later_is_checked_then():
    module = with_odd(lambda module: nn.Parameter(module.weight.T, False))
    module.weight.requires_grad_(False)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
    disttrain.attach(module, optimizer, "co2")
    module.requires_grad_(True)
    module(torch.ones(4)).sum().backward()
    with pytest.raises(UserError, match="shares its memory with"):
        optimizer.step()


def refusals_of_run(directory):
    messages = {}
    run = started(directory)
    for words, make in REFUSED.items():
        with pytest.raises(UserError) as refusal:
            run.prepare(make())
        messages[words] = str(refusal.value)
    return messages


def test_run_refuses_the_same(launched, tmp_path):
    for words, message in launched(2, refusals_of_run, tmp_path)[0].items():
        assert words in message


def test_federate_refuses_the_same_but_for_views_that_are_not_trained(tmp_path):
    def federated(module):
        settings = ["federated.rounds=1", "federated.batch_size=1", f"run.directory={tmp_path}"]
        disttrain.federate(module, lambda model, x: model(x).square().mean(), [[torch.ones(4)]] * 2, overrides=settings)

    for words in ("odd is a TwoTensor", "odd.weight has no shape yet", "odd shares its memory with weight"):
        with pytest.raises(UserError, match=words):
            federated(REFUSED[words]())
    module = with_a_buffer_as_view()
    before = module.first_row.clone()
    federated(module)
    assert torch.equal(module.first_row, module.weight[0])
    assert not torch.equal(module.first_row, before)
