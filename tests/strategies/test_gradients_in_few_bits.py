"""ef21, econtrol and their kin: groups that send once, means that come a step late, and steps that are not finite."""

import copy
import io
import time

import pytest
import torch
from torch import nn

from disttrain.compression import EF14, EF21, EControl, RowColumn
from disttrain.core.errors import UserError
from disttrain.core.parameters import lay_out
from disttrain.integrations.choice import chosen
from disttrain.optim import SOAP, build_param_groups
from disttrain.optim.trial_steps import TrialTensors, write_trial_steps
from disttrain.strategies import CompressedConfig, DDPCastConfig, EControlConfig, EF21Config
from disttrain.strategies.roles import delays_gradients
from disttrain.worlds import StackedWorld
from disttrain.worlds.hosts import Hosts
from tests.driver.loops import logged
from tests.integrations.sites import loss_of, network
from tests.strategies.loops import Loop, engine_of, gradients_for

TWO_BITS = {"compressor": RowColumn()}
LATE = {"delay": 1, "delay_after": 4}
slow = pytest.mark.slow


def test_the_names_have_their_rules_and_compressed_keeps_its_defaults():
    assert (chosen("ef21", {}).compressor, chosen("ef21", {}).feedback) == (RowColumn(bits=3), EF21())
    assert (chosen("econtrol", {}).compressor, chosen("econtrol", {}).feedback) == (RowColumn(bits=2), EControl())
    assert chosen("econtrol", {"compressor": {"name": "row_column", "bits": 1}}).feedback == EControl()
    assert (CompressedConfig().compressor.name, CompressedConfig().feedback) == ("int8", EF14())
    assert chosen("compressed", {"compressor": {"name": "row_column"}}).feedback == EF14(decay=0.9)
    assert CompressedConfig(compressor=RowColumn(bits=1)).feedback == EF14(decay=0.8)
    assert CompressedConfig(compressor=RowColumn(), feedback=EF14()).feedback == EF14()


@pytest.mark.parametrize(
    ("names", "size"), [("aaaa", 1), ("ab", 1), ("aaabbb", 3), ("aabbbb", 2), ("aab", 1), ("abab", 1), ("aabbaa", 2)]
)
def test_groups_lie_inside_hosts_and_one_machine_has_none(names, size):
    assert Hosts.of(names, 0).group_size == size


# --- simulated equals real -------------------------------------------------------------------------------------------------


def test_rows_equal_processes_in_groups_and_with_the_delay(parity):
    configs = EControlConfig(group_size=2), CompressedConfig(**TWO_BITS, group_size=2, **LATE), EF21Config(**LATE)
    parity(*(each.build for each in (*configs, DDPCastConfig(group_size=2, **LATE))), sizes=(4,))


@slow
@pytest.mark.parametrize("size", [2, 3])
def test_rows_equal_processes_with_two_phases_between_groups_and_two_buckets(parity, size):
    configs = CompressedConfig(**TWO_BITS, group_size=size), EControlConfig(group_size=size), DDPCastConfig(group_size=size)
    parity(*(each.build for each in configs), sizes=(6,), wide=True)


def test_what_a_group_sends_grows_neither_with_its_members_nor_with_the_groups():
    def bits(groups, size):
        model = nn.Linear(1024, 2048, bias=False)
        layout, strategy = lay_out(list(model.named_parameters())), EControlConfig(group_size=size).build()
        strategy.begin(torch.zeros(groups * size, layout.d, device="meta"), layout, StackedWorld(groups * size))
        return 8 * strategy.mean.wire_bytes / layout.numel

    assert bits(2, 4) == pytest.approx(bits(2, 1), rel=0.01)
    assert bits(8, 2) < 2 * bits(2, 1)
    assert bits(2, 1) == pytest.approx(2 + 16 / 256 + 8 / 128, abs=0.001)  # the scales of the largest tiles


# --- the delay -------------------------------------------------------------------------------------------------------------


def test_after_four_prompt_steps_a_late_mean_is_that_of_the_step_before():
    prompt, late = (engine_of(EControlConfig(delay=delay, delay_after=4), 2) for delay in (0, 1))
    moves = {prompt: [], late: []}
    for step in range(8):
        for engine, own in moves.items():
            engine.replicas.x.zero_()
            engine.step(gradients_for(engine, step))
            own.append(engine.replicas.x.clone())
    assert torch.equal(torch.stack(moves[late]), torch.stack(moves[prompt][:4] + moves[prompt][3:-1]))


@pytest.mark.parametrize(
    "build",
    [
        lambda model: torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0),
        lambda model: torch.optim.Adam(model.parameters(), lr=0.01, maximize=True, fused=True),
        lambda model: SOAP(build_param_groups(model), weight_decay=0, adamw_weight_decay=0, split={"2.weight": 2}),
    ],
    ids=["adamw", "fused", "soap"],
)
def test_a_trial_step_is_the_optimizers_own_and_writes_no_state(build):
    model, generator = network(), torch.Generator().manual_seed(0)
    optimizer = build(model)
    for _ in range(4):
        optimizer.zero_grad()
        loss_of(model, torch.randn(8, 16, generator=generator)).backward()
        places = {p: TrialTensors(p.detach().clone(), 2 * p.grad, 0.5, torch.empty_like(p)) for p in model.parameters()}
        state = copy.deepcopy(optimizer.state_dict()["state"])
        write_trial_steps(optimizer, places)
        torch.testing.assert_close(optimizer.state_dict()["state"], state, rtol=0, atol=0)
        optimizer.step()
    for parameter, place in places.items():
        assert place.step.any()
        torch.testing.assert_close(place.before + place.step, parameter.detach(), rtol=0, atol=1e-6)


def test_other_optimizers_repeat_their_last_update_once_a_mean_is_in_flight():
    engine = engine_of(EControlConfig(**LATE), 2)
    for step in range(3):
        engine.step(gradients_for(engine, step))
        assert not engine.strategy.late_gradients.trial.any()
    before = engine.replicas.x.clone()
    engine.step(gradients_for(engine, 0))
    common = engine.replicas.x.clone()
    with engine.trying():
        torch.testing.assert_close(engine.replicas.x - common, common - before, rtol=0.01, atol=1e-6)
    assert torch.equal(engine.replicas.x, common)


def between_steps(world):
    loop, seen = Loop(world, "econtrol", in_ddp=False, **LATE), []
    common = loop.train(range(6))
    loop.module[0].register_forward_pre_hook(lambda *_: seen.append(loop.weights))
    with torch.no_grad():
        loop.model(loop.batch(0))
    loop.model(loop.batch(0))  # no step follows
    saved = torch.cat([each.flatten() for each in loop.module.state_dict().values()])
    assert torch.equal(seen[0], common)
    assert torch.equal(saved, common)
    loop.model(loop.batch(0))
    loop.exchange.finish()
    assert torch.equal(loop.weights, common)
    return common, seen[1], Loop(world, "econtrol", **LATE).train(range(6), passes=2)


def test_only_passes_with_gradients_see_a_trial_step_and_a_loop_may_accumulate_freely(workers):
    (common, trial, accumulated), (other_common, other_trial, _) = workers(2, between_steps)
    assert torch.equal(common, other_common)
    assert not torch.equal(trial, other_trial)
    assert not torch.equal(trial, common)
    assert (accumulated - common).abs().mean() < 1e-4


def through_its_parts(world):
    loop = Loop(world, "econtrol", in_ddp=False, **LATE)
    loop.model = loop.module.forward  # which passes the module's own hooks by
    return loop.train(range(6)), Loop(world, "econtrol", **LATE).train(range(6))


def test_a_loop_that_calls_the_models_parts_gets_trial_steps_too(workers):
    assert all(torch.equal(*own) for own in workers(2, through_its_parts))


def in_functions(world):
    loop = Loop(world, "econtrol", in_ddp=False, find_unused_parameters=True, **LATE)
    loop.model = lambda x: nn.functional.linear(x, loop.module[0].weight)
    with logged() as lines:
        loop.train(range(4))
    return str(lines)


def test_a_loop_that_calls_no_module_is_warned_once(workers):
    assert workers(2, in_functions)[0].count("delay=1 makes no trial steps") == 1


def resumed(world, strategy, settings, calls_parts, saved_after):
    straight, first, again = (Loop(world, strategy, in_ddp=not calls_parts, **settings) for _ in range(3))
    for loop in (straight, first, again) if calls_parts else ():
        loop.model = loop.module.forward
    first.train(range(saved_after))
    torch.save([first.module.state_dict(), first.optimizer.state_dict(), first.exchange.state_dict()], file := io.BytesIO())
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    for each, state in zip((again.module, again.optimizer, again.exchange), saved, strict=True):
        each.load_state_dict(state)
    results = straight.train(range(25)), *(each.train(range(saved_after, 25)) for each in (first, again))
    is_late = delays_gradients(again.exchange.attached.strategy)
    for loop in (straight, first, again):
        loop.exchange.finish()
    return results, is_late


AUTO_LATE = {"link": "500kbit", "step_time": "25ms", "adapts": False}


@pytest.mark.parametrize(
    ("strategy", "settings", "calls_parts", "saved_after"),
    [("econtrol", LATE, False, 7), ("econtrol", LATE, False, 2), ("econtrol", LATE, True, 7), ("auto", AUTO_LATE, False, 22)],
)
def test_a_resume_under_the_delay_is_bitwise(workers, strategy, settings, calls_parts, saved_after):
    found = workers(2, resumed, strategy, settings, calls_parts, saved_after)
    assert all(is_late for _, is_late in found)
    assert all(torch.equal(each, found[0][0][0]) for results, _ in found for each in results)


def in_join(world):
    loop = Loop(world, "econtrol", **LATE)
    with pytest.raises(UserError, match=r"join\(\) cannot stand in for a worker under delay=1"), loop.model.join():
        loop.train(range(1))


def test_join_and_elastic_runs_are_refused_with_the_delay(workers):
    workers(2, in_join)
    with pytest.raises(ValueError, match="delay=1 needs the same workers"):
        EControlConfig(**LATE).check_elastic()


# --- steps that are not finite -----------------------------------------------------------------------------------------------


def with_a_bad_step(world, settings, scales):
    loop = Loop(world, "econtrol", torch.amp.GradScaler("cpu") if scales else None, **settings)
    loop.train(range(5))
    before = loop.errors
    loop.train([5], factor=(1e38 if scales else torch.nan) if world.rank == world.size - 1 else 1.0)
    torch.testing.assert_close(loop.errors, before, rtol=0, atol=0)
    weights = loop.train(range(6, 10))
    assert not torch.equal(loop.errors["exchanges"], before["exchanges"])
    assert all(each.isfinite().all() for each in (weights, *loop.errors.values()))
    loop.exchange.finish()
    return weights


@pytest.mark.parametrize("scales", [False, True], ids=["nan", "scaler"])
@pytest.mark.parametrize("settings", [{"group_size": 2}, LATE], ids=str)
def test_a_bad_step_of_one_worker_leaves_no_trace_in_anybodys_errors(workers, settings, scales):
    first, *others = workers(4, with_a_bad_step, settings, scales)
    assert all(torch.equal(first, each) for each in others)


@pytest.mark.parametrize("config", [EControlConfig(group_size=2), CompressedConfig(**TWO_BITS, reducer="two_phase")], ids=repr)
def test_one_bad_entry_in_one_members_part_skips_the_step_for_all(config):
    engine = engine_of(config, 4)
    for step in range(4):
        before, gradients = engine.replicas.x.clone(), gradients_for(engine, step)
        if step == 2:
            gradients[3, 0] = torch.inf
        engine.step(gradients)
        assert torch.equal(engine.replicas.x, before) == (step == 2)
    assert all(each.isfinite().all() for each in (engine.replicas.x, *engine.strategy.local.values()))


# --- auto ------------------------------------------------------------------------------------------------------------------


def under_auto(world, links):
    found = []
    for settings in links:
        with logged() as lines:
            loop = Loop(world, "auto", **AUTO_LATE | settings)
            loop.train(range(6))
            loop.exchange.attached.strategy.settle()
            before = loop.exchange.traffic.wire_bytes
            weights = loop.train(range(6, 10))
            loop.exchange.attached.strategy.settle()
            found.append((str(lines), 8 * (loop.exchange.traffic.wire_bytes - before) / 4 / len(weights), weights))
            loop.exchange.finish()
    return found


def test_auto_takes_the_gradients_that_learn_fastest_and_says_that_the_recipe_stays(workers):
    ways = [
        ({"link": "10mbit"}, "as ddp does", 33),
        ({"link": "2mbit"}, "in 16 bits", 17),
        ({"link": "400kbit"}, "as quantized does", 7),
        ({"link": "90kbit", "is_known": False}, "as quantized bits=2 does", 4.5),
        ({"link": "20kbit"}, "later", 4.5),
    ]
    rounds = [{"link": "200kbit"}, {"link": "5mbit", "compresses_gradients": False}]
    first, second = workers(2, under_auto, [settings | {"step_time": "1s"} for settings, _, _ in ways] + rounds)
    for (_, words, most_bits), (text, bits, weights), (_, _, others) in zip(ways, first, second, strict=False):
        assert words in text
        assert "your recipe stays as it is" in text
        assert 0.6 * most_bits < bits < most_bits
        assert torch.equal(weights, others)
    for text, _, _ in first[len(ways) :]:
        assert "has chosen thin_link" in text
        assert "recipe stays" not in text
        assert "fastest worker" not in text


def test_auto_takes_no_delay_in_a_loop_that_it_does_not_know(workers):
    ((text, _, _),) = workers(2, under_auto, [{"is_known": False}])[0]
    assert "it does not know this loop" in text
    assert "has chosen thin_link" in text


def at_uneven_speeds(world, pace):
    with logged() as lines:
        loop = Loop(world, "auto", link="10gbit", adapts=False, pace=pace)
        loop.module.register_forward_hook(lambda *_: time.sleep(0.2 * world.rank))
        loop.train(range(6))
        loop.exchange.finish()
    return str(lines)


def test_auto_says_why_uneven_workers_get_rounds_on_a_fast_link(workers):
    text = workers(2, at_uneven_speeds, "skip")[0]
    assert "has chosen thin_link" in text
    assert "so it would wait for gradients" in text


def test_uneven_workers_that_make_every_step_average_gradients_on_a_fast_link(workers):
    assert "has chosen gradients in every step" in workers(2, at_uneven_speeds, "auto")[0]
