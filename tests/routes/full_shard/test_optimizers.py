"""COSMOS, Muon and SOAP that a program builds in a full shard: each host steps its own rows, and a saved state fits any hosts."""

import copy
from contextlib import ExitStack

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from disttrain.core.dtensors import gathered
from disttrain.optim import COSMOSConfig, MuonConfig, SOAPConfig
from disttrain.worlds.shards import placed_like
from tests.integrations.hosts import said
from tests.reference.cosmos import ReferenceCosmos
from tests.routes.full_shard.loops import EXACT, QUANTIZED, Habits, Loop, on_hosts, on_hosts_of

UNEVEN = Habits(width=49)
COSMOS = COSMOSConfig(rank=4, ns_dtype="float64")
MUON = MuonConfig(ns_dtype="float64", split={"first.weight": (20, 29)})


def step_on_drawn_gradients(loop, *steps):
    """Returns the last gradients."""
    for step in steps:
        generator = torch.Generator().manual_seed(step)
        drawn = {name: torch.randn(each.shape, generator=generator) for name, each in loop.model.named_parameters()}
        for name, parameter in loop.model.named_parameters():
            parameter.grad = placed_like(drawn[name].clone(), parameter)
        loop.optimizer.step()
    return drawn


def against_the_reference(world, hosts):
    config = COSMOS.model_copy(update={"split": MUON.split})
    with on_hosts(hosts), Loop(QUANTIZED, UNEVEN, optimizer=config.build) as loop:
        references = []
        for name, weight in loop.model.named_parameters():
            host_of_row = torch.tensor([ord(hosts[row // -(-len(weight) // 4)]) for row in range(len(weight))])
            kinds = 2 * host_of_row + (torch.arange(len(weight)) >= 20) * (name == "first.weight")
            whole = gathered(weight.detach())
            for rows in (kinds == kind for kind in kinds.unique() if weight.ndim == 2):
                references.append((name, rows, ReferenceCosmos(whole[rows], lr=config.lr, rank=4, weight_decay=0.1)))
        for step in range(3):
            gradients = step_on_drawn_gradients(loop, step)
            for name, rows, each in references:
                each.step(gradients[name][rows])
        weights = {name: gathered(each.detach()) for name, each in loop.model.named_parameters()}
    for name, rows, each in references:
        torch.testing.assert_close(weights[name][rows], each.weight.float(), atol=2e-6, rtol=0)
    return len(references)


@pytest.mark.parametrize(("hosts", "blocks"), [("aabb", 16), ("abab", 17), ("abcd", 30)])
def test_the_update_is_the_references_on_each_hosts_rows(workers, hosts, blocks):
    assert workers(4, against_the_reference, hosts)[0] == blocks


def beside_plain_fsdp(world, settings, config):
    on_hosts_of(2)
    words = said()
    plain = Loop(None, optimizer=config.build).train(3).weights()
    with Loop(settings, door="attach", optimizer=config.build) as ours:
        distance = (ours.train(3).weights() - plain).abs().max()
    return float(distance), words(), ours.exchange.summary()


def test_on_each_hosts_rows_it_sends_nothing_between_the_hosts_and_says_so(workers):
    distance, words, summary = workers(4, beside_plain_fsdp, EXACT, COSMOS)[0]
    assert distance > 2e-4
    assert "COSMOS treats each host's own rows as a matrix" in words
    assert summary.get("optimizer_bytes", 0) < 100, "only whether all gradients are finite"


def test_with_whole_matrices_it_ends_as_under_plain_fsdp_and_its_bytes_are_told(workers):
    distance, words, summary = workers(4, beside_plain_fsdp, EXACT, COSMOSConfig(rank=4, whole_matrices=True))[0]
    assert distance < 2e-4
    assert "COSMOS updates whole matrices, as it is asked to" in words
    assert 0 < summary["optimizer_bytes"] < summary["host_bytes"]


def test_ddp_cast_keeps_whole_matrices(workers):
    assert "because ddp_cast keeps FSDP's result" in workers(4, beside_plain_fsdp, {"strategy": "ddp_cast"}, COSMOS)[0][1]


def through_a_checkpoint(first, second, folder):
    dcp.save(dict(zip(("model", "optimizer"), get_state_dict(first.model, first.optimizer), strict=True)), checkpoint_id=folder)
    state = dict(zip(("model", "optimizer"), get_state_dict(second.model, second.optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(second.model, second.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])


def begun_with_whole_matrices(world, folder):
    on_hosts_of(2)
    words = said()
    with Loop(None, optimizer=COSMOS.build) as plain, Loop(QUANTIZED, optimizer=COSMOS.build) as ours:
        step_on_drawn_gradients(plain, 0, 1)
        step_on_drawn_gradients(ours, 9)  # on its hosts' rows, which the load must end
        through_a_checkpoint(plain, ours, folder)
        for each in (plain, ours):
            step_on_drawn_gradients(each, 2, 3)
        assert torch.equal(ours.weights(), plain.weights())
    return words()


def test_a_stored_run_of_whole_matrices_goes_on_as_it_began(workers, tmp_path):
    assert "as it has from its first step on" in workers(4, begun_with_whole_matrices, tmp_path)[0]


def momenta_of(loop):
    states = loop.optimizer.state_dict()["state"].values()
    return [gathered(state[key]) for state in states for key in sorted(state) if key.startswith("momentum")]


def resumed_on_other_hosts(world, folder):
    with ExitStack() as loops:

        def loop_on(hosts, settings=QUANTIZED):
            with on_hosts(hosts):
                return loops.enter_context(Loop(settings, UNEVEN, optimizer=MUON.build))

        first, same, others, plain = loop_on("aabb"), loop_on("aabb"), loop_on("abcd"), loop_on("aabb", None)
        step_on_drawn_gradients(first, 0, 1)
        for number, each in enumerate((same, others, plain)):
            through_a_checkpoint(first, each, folder / str(number))
        for each in (first, same, others, plain):
            step_on_drawn_gradients(each, 2)
        assert torch.equal(same.weights(), first.weights())
        for each in (others, plain):
            torch.testing.assert_close(momenta_of(each), momenta_of(first), atol=0, rtol=0)
        return [each.optimizer.steps_host_rows for each in (same, others, plain)]


def test_the_momentum_goes_on_with_any_hosts_and_without_a_strategy(workers, tmp_path):
    assert workers(4, resumed_on_other_hosts, tmp_path)[0] == [True, True, False]


def resumed_under_attach(world, config):
    on_hosts_of(2)
    with Loop(QUANTIZED, UNEVEN, "attach", config.build) as first:
        first.train(3)
        saved = copy.deepcopy([each.state_dict() for each in (first.model, first.optimizer, first.exchange)])
        expected = first.train(2, first=3).weights()
    with Loop(QUANTIZED, UNEVEN, "attach", config.build) as second:
        for _ in range(2):  # a state that is saved again before any step is whole too
            parts = (second.model, second.optimizer, second.exchange)
            for each, state in zip(parts, saved, strict=True):
                each.load_state_dict(state)
            saved = copy.deepcopy([each.state_dict() for each in parts])
        assert torch.equal(second.train(2, first=3).weights(), expected)
    assert momenta_of(second), "it can still be saved when the strategy has ended"


@pytest.mark.parametrize("config", [COSMOS, SOAPConfig(frequency=2)], ids=["cosmos", "soap"])
def test_with_the_state_of_attach_it_resumes_bitwise(workers, config):
    workers(4, resumed_under_attach, config)
