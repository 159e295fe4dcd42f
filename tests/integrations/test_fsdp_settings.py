"""On a hybrid mesh, FSDP2's settings keep their meaning or are refused, and the route proves itself against FSDP's own code."""

from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import pytest
import torch
from hypothesis import given, strategies as st
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard import _fsdp_param_group
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter

import disttrain
from disttrain.core.errors import UserError
from disttrain.integrations.choice import chosen
from disttrain.routes import proofs
from disttrain.routes.base import RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.gradient_jobs import GradientJobs
from disttrain.routes.hybrid import proof
from disttrain.routes.hybrid.replicas import ReplicaSwitch
from disttrain.worlds.world import World
from tests.integrations.fixed_sites import weights_of
from tests.integrations.sharded_loops import WIDTH, Model
from tests.newer_torch import by_uneven_columns, needs_torch, with_wide_gradients
from tests.optim.sharded_modules import mesh_of

EXACT = {"strategy": "compressed", "compressor": {"name": "identity"}, "feedback": {"name": "none"}}
DOORS = ("attach", "command")


class Program:
    """Trains on two hosts. ``set_up`` gets each block with its number. Without a ``door``, torch alone trains."""

    def __init__(
        self, world, door=None, set_up=lambda block, number: None, settings=EXACT, hosts=2, dtype=None, outputs=1, **policy
    ):
        torch.manual_seed(0)
        self.model = Model()
        self.model.last = nn.Linear(WIDTH, outputs)
        self.model.to(dtype)
        self.rank = world.rank
        self.dtype = dtype
        mesh = mesh_of(hosts, world.size // hosts)
        self.blocks = [*self.model.blocks, self.model]
        for number, block in enumerate(self.blocks):
            fully_shard(block, mesh=mesh, mp_policy=MixedPrecisionPolicy(**policy))
            set_up(block, number)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.002)
        self.undo = ExitStack()
        self.finish = lambda: None
        others = {key: value for key, value in settings.items() if key != "strategy"}
        if door == "attach":
            exchange = disttrain.attach(self.model, self.optimizer, pace="equal", **settings)
            self.undo.callback(exchange.attached.detach)
            self.finish = exchange.finish
        if door == "command":
            self.undo.callback(route_for(self.model, RouteSetup(chosen(settings["strategy"], others))).close)

    def backward(self, step, scale=1.0):
        x = torch.randn(8, 5, generator=torch.Generator().manual_seed(100 * step + self.rank)).to(self.dtype)
        (scale * (self.model(x)["output"].float() - x[:, :1]).square().mean()).backward()

    def train(self, before_step=lambda program, step: None, scale=1.0, steps=3):
        """Returns the change of the weights."""
        first = weights_of(self.model).float()
        with self.undo:
            for step in range(steps):
                before_step(self, step)
                self.backward(step, scale)
                self.optimizer.step()
                self.optimizer.zero_grad()
            change = weights_of(self.model).float() - first
            self.finish()
        return change


def summed(factor, block, number=0):
    block.set_gradient_divide_factor(factor)
    block.set_force_sum_reduction_for_comms(True)  # gloo cannot multiply in a reduction


def in_one_block(block, number):
    if number == 1:
        summed(1.0, block)


class CountingReduceScatter(DefaultReduceScatter):
    calls = 0

    def __call__(self, *arguments, **options):
        self.calls += 1
        return super().__call__(*arguments, **options)


def by_the_step(program, step):
    for block in program.blocks:
        summed(1.0 + step, block)


def in_two_passes(program, step):
    program.model.set_requires_all_reduce(False)
    program.backward(step + 50)
    program.model.set_requires_all_reduce(True)


CASES = {
    "no division": ({"set_up": partial(summed, 1.0)}, {}),
    "by the size of a host": ({"set_up": lambda block, _: block.set_gradient_divide_factor(2.0)}, {}),
    "a factor in one block": ({"set_up": in_one_block}, {}),
    "a factor for each step": ({}, {"before_step": by_the_step}),
    "only sums": ({"set_up": lambda block, _: block.set_force_sum_reduction_for_comms(True)}, {}),
    "passes without the all-reduce": ({"set_up": partial(summed, 3.0)}, {"before_step": in_two_passes}),
    "hosts of one process": ({"set_up": partial(summed, 3.0), "hosts": 4}, {}),
    "in bfloat16": ({"set_up": partial(summed, 3.0), "param_dtype": torch.bfloat16}, {}),
    "in float16": ({"set_up": partial(summed, 6.0), "param_dtype": torch.float16}, {}),
    "reduced in bfloat16": ({"reduce_dtype": torch.bfloat16}, {}),
    "zeros": ({}, {"scale": 0.0}),
}
if torch.__version__ < "2.13":  # FSDP itself may then ask gloo to multiply in this reduction
    del CASES["by the size of a host"]


def beside_torch(world, door):
    for name, (options, training) in CASES.items():
        expected = Program(world, **options).train(**training)
        with patch.object(proof, "difference_of", wraps=proof.difference_of) as comparison:
            found = Program(world, door, **options).train(**training)
        assert comparison.call_count == (2 if name == "a factor in one block" else 1), name
        tolerance = 0.02 if "float16" in name else 1e-4
        assert (found - expected).norm() <= tolerance * expected.norm(), name


@pytest.mark.parametrize("door", DOORS)
def test_each_setting_of_a_reduction_gives_torchs_result_and_passes_one_proof(workers, door):
    workers(4, beside_torch, door)


def under_other_strategies(world):
    expected = Program(world, set_up=partial(summed, 1.0)).train()
    for settings in ({"strategy": "ddp"}, {"strategy": "local_sgd", "period": 1}, EXACT | {"delay": 1}):
        found = Program(world, "attach", partial(summed, 1.0), settings).train()
        assert (found - expected).norm() <= 1e-4 * expected.norm(), settings


def test_a_divide_factor_keeps_its_meaning_under_ddp_rounds_and_the_delay(workers):
    workers(4, under_other_strategies)


def with_and_without_the_proof(world):
    found = []
    for proves in (True, False):
        own = CountingReduceScatter()
        settings = {"strategy": "quantized", "bits": 2}
        program = Program(world, "attach", lambda block, _, own=own: block.set_custom_reduce_scatter(own), settings)
        with ExitStack() as stack:
            if not proves:
                stack.enter_context(patch.object(proof.ReductionProof, "run"))
            found.append((program.train(), own.calls, torch.get_rng_state()))
    torch.testing.assert_close(*found, rtol=0, atol=0)
    for settings in ({"strategy": "quantized"}, {"strategy": "ddp_cast"}):
        assert Program(world, "attach", settings=settings, dtype=torch.bfloat16).train().isfinite().all()


def test_the_proof_changes_no_result_calls_nothing_of_the_program_and_passes_weights_in_bfloat16(workers):
    workers(4, with_and_without_the_proof)


def under_each_strategy(world):
    weighted = {"strategy": "ddp", "batch_size": 8 * (1 + world.rank // 2)}  # FSDP's own all-reduce cannot weigh the hosts
    choosing = {"strategy": "auto", "link": "10gbit", "step_time": "1s", "adapts": False}
    named = [{"strategy": name} for name in ("quantized", "ef21", "econtrol", "compressed", "ddp_cast")]
    for settings in (*named, {"strategy": "quantized", "bits": 2, "delay": 1}, weighted, choosing):
        with patch.object(proof, "difference_of", wraps=proof.difference_of) as comparison:
            Program(world, "attach", partial(summed, 1.0), settings, param_dtype=torch.bfloat16).train(steps=7)
        assert comparison.call_count == 1, settings


def test_every_strategy_that_averages_gradients_is_proven_once_without_a_false_alarm(workers):
    workers(4, under_each_strategy)


def with_hooks(world):
    def on_the_all_reduce(block, number):
        block.set_all_reduce_hook(lambda gradients: gradients.clamp_(-0.1, 0.1))

    def on_a_parameter(block, number):
        next(block.parameters()).register_post_accumulate_grad_hook(lambda parameter: None)

    for door in DOORS:
        with pytest.raises(UserError, match="set_all_reduce_hook would see only its own host's"):
            Program(world, door, on_the_all_reduce)
        with pytest.raises(UserError, match=r"register_post_accumulate_grad_hook on \S*weight"):
            Program(world, door, on_a_parameter)
    late = Program(world, "command")
    with pytest.raises(UserError, match="set_all_reduce_hook"):
        late.train(lambda program, step: step == 1 and on_the_all_reduce(program.model, 0))
    expected = Program(world, set_up=on_the_all_reduce).train()
    assert torch.equal(Program(world, "attach", on_the_all_reduce, {"strategy": "ddp"}).train(), expected)


def test_hooks_that_expect_the_mean_are_refused_by_name_and_work_under_ddp(workers):
    workers(4, with_hooks)


def a_factor():
    begin = GradientJobs.__init__
    return patch.object(
        GradientJobs, "__init__", lambda jobs, strategy, lane, factor, *a, **b: begin(jobs, strategy, lane, factor / 2, *a, **b)
    )


def swapped_shards(world):
    """The second host's processes join the other shard's group."""
    from disttrain.worlds.sharded_world import ShardedWorld

    lane_of_peers = ShardedWorld._lane_of_peers
    crossed = [0, 3] if world.rank in (0, 3) else [1, 2]
    return patch.object(
        ShardedWorld, "_lane_of_peers", lambda self, name, peers: lane_of_peers(self, name, peers._replace(across=crossed))
    )


def a_host_left_out():
    return patch.object(World, "mean", lambda lane, x: lane.gather(x)[:, 0], create=True)


def an_unknown_setting():
    """A later torch might add the replicas' gradients in another way."""
    reduce = _fsdp_param_group.foreach_reduce

    def by_the_replicas(parameters, gradients, *rest, **options):
        _, replicas = (each for each in rest if isinstance(each, torch.distributed.ProcessGroup))
        return reduce(parameters, [gradient * replicas.size() for gradient in gradients], *rest, **options)

    return patch.object(_fsdp_param_group, "foreach_reduce", by_the_replicas)


def with_faults(world, door, settings):
    faults = {
        "it gives 0.5 times as much": [a_factor(), an_unknown_setting()],
        "as if shards were swapped": [swapped_shards(world)],
        "it lacks the gradients of host 1": [a_host_left_out()],
    }
    for message, planted in faults.items():
        for fault in planted:
            for scale in (1.0, 0.0):
                with fault:
                    program = Program(world, door, settings=settings, outputs=2)  # shards of one size
                    first = weights_of(program.model)
                    with pytest.raises(UserError, match=message):
                        program.train(scale=scale)
                assert torch.equal(weights_of(program.model), first)


@pytest.mark.parametrize(
    ("door", "settings"),
    [
        ("command", {"strategy": "quantized"}),
        ("attach", {"strategy": "quantized"}),
        ("attach", {"strategy": "ddp_cast", "delay": 1}),
    ],
    ids=["command", "attach", "delay"],
)
def test_the_proof_stops_a_factor_swapped_shards_and_a_missing_host_before_the_first_update(workers, door, settings):
    workers(4, with_faults, door, settings)


def without_the_correction(world):
    with patch.object(ReplicaSwitch, "_hook_for", return_value=None), pytest.raises(UserError, match=r"blocks\.1: it gives 0\.5"):
        Program(world, "attach", in_one_block).train()


def test_the_proof_finds_a_setting_of_a_single_block_that_the_route_ignores(workers):
    workers(4, without_the_correction)


def in_another_way(world):
    """A later torch might reduce by a function that the proof does not watch."""
    program = Program(world, "attach")
    unseen = patch.object(proof.ReductionProof, "_note")
    with unseen, pytest.raises(UserError, match="cannot prove"):
        program.train()


def test_a_reduction_that_the_proof_cannot_see_is_refused(workers):
    workers(4, in_another_way)


@given(
    st.integers(2, 64),
    st.sampled_from([1, 2, 8]),
    st.sampled_from([torch.bfloat16, torch.float16, torch.float32]),
    st.integers(0, 99),
)
def test_rounding_in_a_ring_of_any_size_is_no_difference_and_one_missing_host_is(hosts, shards, dtype, seed):
    size = hosts * shards
    real = torch.rand(size, proofs.REAL_ENTRIES, generator=torch.Generator().manual_seed(seed))  # all of one sign, the worst case
    pieces = torch.cat([real, torch.eye(size)], dim=1).to(dtype)
    of_hosts = pieces.view(hosts, shards, -1).float().mean(1).to(dtype)
    ring = torch.zeros_like(of_hosts[0])
    for own in of_hosts:
        ring += own
    exact = of_hosts.float().mean(0)
    rounding = torch.finfo(dtype).eps
    assert proofs.difference_of(exact, ring / hosts, rounding, shards) == ""
    assert proofs.difference_of(of_hosts[:-1].float().mean(0), ring / hosts, rounding, shards).endswith(f"host {hosts - 1}")


def on_hosts_of_one_process(world):
    expected = Program(world, hosts=2).train()
    assert torch.equal(Program(world, "attach", settings={"strategy": "ddp"}, hosts=2).train(), expected)


def test_under_ddp_a_host_may_have_one_process_so_that_fsdp_never_scatters(workers):
    workers(2, on_hosts_of_one_process)


class OwnAllReduce:
    """Ignores the group that FSDP gives it, as one with its own memory may."""

    def __init__(self, group):
        self.group = group

    def __call__(self, tensor, group, op, async_op=False):
        torch.distributed.all_reduce(tensor, op, self.group)


def with_an_own_all_reduce(world):
    def set_up(block, number):
        block.set_custom_all_reduce(OwnAllReduce(next(block.parameters()).device_mesh.get_group(0)))

    expected = Program(world, set_up=set_up).train()
    assert torch.equal(Program(world, "attach", set_up, {"strategy": "ddp"}).train(), expected)
    for door, settings in [("command", EXACT), ("attach", EXACT), ("attach", {"strategy": "local_sgd", "period": 2})]:
        with pytest.raises(UserError, match="remove that call of set_custom_all_reduce"):
            Program(world, door, set_up, settings).train()


@needs_torch("2.16", "set_custom_all_reduce")
def test_an_own_all_reduce_works_under_ddp_and_is_refused_where_a_strategy_replaces_it(workers):
    workers(4, with_an_own_all_reduce)


class FinalizingProgram(Program):
    def backward(self, step, scale=1.0):
        self.model.set_manual_backward_finalization(True)
        super().backward(step, scale)
        self.model.finalize_backward()


def finalized_by_the_loop(world):
    expected = FinalizingProgram(world).train()
    for settings in (EXACT, {"strategy": "ddp"}):
        assert (FinalizingProgram(world, "attach", settings=settings).train() - expected).norm() <= 1e-4 * expected.norm()
    with pytest.raises(UserError, match="remove set_manual_backward_finalization"):
        FinalizingProgram(world, "command").train()


@needs_torch("2.15", "finalize_backward")
def test_a_reduction_after_backward_is_exchanged_in_the_step_or_refused(workers):
    workers(4, finalized_by_the_loop)


WAYS = [
    ("command", EXACT),
    ("attach", EXACT),
    ("attach", EXACT | {"delay": 1}),
    ("attach", {"strategy": "ddp"}),
    ("attach", {"strategy": "local_sgd", "period": 1}),
]


def with_settings_of_parameters(world, shard):
    with patch(f"{__name__}.fully_shard", shard):
        expected = Program(world).train()
        for door, settings in WAYS:
            assert (Program(world, door, settings=settings).train() - expected).norm() <= 1e-4 * expected.norm(), settings


@needs_torch("2.15", "a grad_dtype for sharded parameters")
def test_a_gradient_may_have_another_dtype_than_its_parameter(workers):
    workers(4, with_settings_of_parameters, with_wide_gradients)


@needs_torch("2.16", "uneven shards of other axes than the first")
def test_shards_of_columns_may_be_uneven(workers):
    workers(4, with_settings_of_parameters, by_uneven_columns)
