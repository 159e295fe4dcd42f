"""``optimizer.name`` inside a program's own AdamW: its updates are those of the plain references on each host's rows."""

import copy
import gc
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.dtensors import gathered
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.optim import COSMOSConfig, MuonConfig, SGDConfig, SOAPConfig, inside_adamw
from disttrain.optim.matrix_pieces import HostBlock
from disttrain.worlds import drift
from disttrain.worlds.shards import placed_like
from tests.device import DEVICE
from tests.optim.sharded_modules import mesh_of
from tests.programs.unedited.attached import under_attach
from tests.programs.unedited.other_optimizers import BETA, DECAY, LR, RULES, other_optimizer
from tests.reference.soap import ReferenceSOAP
from tests.routes.full_shard.loops import on_hosts


def network(dtype=torch.float64):
    torch.manual_seed(0)
    layers = [nn.Embedding(9, 14), nn.Linear(14, 21), nn.Linear(21, 14), nn.Linear(14, 21), nn.Linear(21, 3), nn.Linear(3, 9)]
    return nn.Sequential(*layers).to(dtype)


def adamw(model, **options):
    return torch.optim.AdamW(model.parameters(), LR, (BETA, 0.99), weight_decay=DECAY, **options)


def step_on_drawn_gradients(model, optimizer, seed):
    generator = torch.Generator().manual_seed(seed)
    drawn = [torch.randn(each.shape, generator=generator, dtype=each.dtype) for each in model.parameters()]
    for parameter, gradient in zip(model.parameters(), drawn, strict=True):
        parameter.grad = placed_like(gradient.to(parameter.device, copy=True), parameter)
    optimizer.step()
    return dict(zip(dict(network().named_parameters()), drawn, strict=False))


def weights_of(model):
    return [gathered(each.detach()).to("cpu", copy=True) for each in model.parameters()]


def in_a_layout(world, rule, layout, hosts):
    config, reference = RULES[rule]
    model, plain = network().to(DEVICE), network()
    if layout == "ddp":
        model = DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=mesh_of(2, 2) if layout == "hybrid" else mesh_of(4))
    holders = {"ddp": "a", "hybrid": "aa", "full": hosts, "whole matrices": "aaaa"}[layout]
    config = config.model_copy(update={"whole_matrices": layout == "whole matrices"})
    references = {}
    for name in ("1.weight", "2.weight", "3.weight", "4.weight"):
        weight = plain.get_parameter(name).detach()
        chunks = torch.arange(len(weight)).chunk(len(holders))
        for host in set(holders[: len(chunks)]):
            rows = torch.cat([chunk for chunk, holder in zip(chunks, holders, strict=False) if holder == host])
            references[name, rows] = reference(weight[rows])
    optimizer, plain_optimizer = adamw(model), adamw(plain)
    with on_hosts(hosts), other_optimizer(config, model), patch.object(inside_adamw, "WAVE_ENTRIES", 200):
        for step in range(4):
            gradients = step_on_drawn_gradients(model, optimizer, step)
            for (name, rows), each in references.items():
                each.step(gradients[name][rows])
    for step in range(4):
        step_on_drawn_gradients(plain, plain_optimizer, step)
    expected = dict(plain.state_dict())
    for (name, rows), each in references.items():
        expected[name][rows] = each.weight
    torch.testing.assert_close(weights_of(model), list(expected.values()), atol=1e-6, rtol=0)
    states = [
        [gathered(each.state[parameter]["exp_avg_sq"]) for parameter in each.state] for each in (optimizer, plain_optimizer)
    ]
    torch.testing.assert_close(*states, check_device=False)


@pytest.mark.parametrize(
    ("rule", "layout", "hosts"),
    [
        ("cosmos", "ddp", "aabb"),
        ("cosmos", "hybrid", "aabb"),
        ("cosmos", "full", "aabb"),
        ("cosmos", "full", "abca"),
        ("cosmos", "whole matrices", "aabb"),
        ("muon", "full", "aaaa"),
        ("muon", "full", "abab"),
    ],
)
def test_the_update_is_the_references_on_each_hosts_rows_and_all_else_is_adamws(workers, rule, layout, hosts):
    workers(4, in_a_layout, rule, layout, hosts)


def test_soap_is_its_reference():
    model = nn.Linear(6, 6, bias=False).double()
    reference = ReferenceSOAP(model.weight.detach(), lr=LR, betas=(BETA, 0.95), weight_decay=0.0)
    optimizer = torch.optim.AdamW(model.parameters(), LR, (BETA, 0.99), weight_decay=0.0)
    with other_optimizer(SOAPConfig(), model):
        for step in range(5):
            step_on_drawn_gradients(model, optimizer, step)
            reference.step(model.weight.grad)
    torch.testing.assert_close(model.weight.detach(), reference.weight, atol=1e-6, rtol=0)


def test_parts_and_stacked_experts_are_matrices_of_their_own():
    model = nn.ParameterDict({"qkv": torch.randn(10, 4).double(), "experts": torch.randn(3, 5, 4).double()})
    parts = lambda of: [*of(model["qkv"]).split([6, 4]), *of(model["experts"])]  # noqa: E731
    references = [RULES["muon"][1](each) for each in parts(torch.detach)]
    optimizer = adamw(model)
    with other_optimizer(MuonConfig(ns_dtype="float64", split={"qkv": (6, 4)}), model):
        for step in range(3):
            step_on_drawn_gradients(model, optimizer, step)
            for reference, gradient in zip(references, parts(lambda each: each.grad), strict=True):
                reference.step(gradient)
    torch.testing.assert_close(parts(torch.detach), [each.weight for each in references], atol=1e-6, rtol=0)


def test_a_class_token_keeps_adamws_update():
    models = [nn.ParameterDict({"token": torch.ones(1, 1, 4), "weight": torch.ones(4, 4)}) for _ in range(2)]
    with other_optimizer(MuonConfig(), models[0]):
        step_on_drawn_gradients(models[0], adamw(models[0]), 0)
    step_on_drawn_gradients(models[1], adamw(models[1]), 0)
    assert [torch.equal(models[0][name], models[1][name]) for name in ("token", "weight")] == [True, False]


def with_a_stack_sharded_by_its_matrices_rows(world):
    torch.manual_seed(0)
    model = nn.Module()
    model.stack = nn.Parameter(torch.randn(2, 12, 4).double())
    parts = lambda stack: [part for matrix in stack for part in matrix.chunk(2)]  # noqa: E731
    config, reference = RULES["cosmos"]
    references = [reference(each) for each in parts(model.stack.detach().clone())]
    fully_shard(model, mesh=mesh_of(4), shard_placement_fn=lambda _: Shard(1))
    optimizer = adamw(model)
    with on_hosts("aabb"), other_optimizer(config, model):
        for step in range(3):
            [gradient] = step_on_drawn_gradients(model, optimizer, step).values()
            for each, part in zip(references, parts(gradient), strict=True):
                each.step(part)
    torch.testing.assert_close(parts(*weights_of(model)), [each.weight for each in references], atol=1e-6, rtol=0)


def test_each_host_takes_its_rows_of_each_matrix_of_a_stack(workers):
    workers(4, with_a_stack_sharded_by_its_matrices_rows)


def test_a_block_has_the_rows_that_its_pieces_touch():
    block = HostBlock(4, [(14, 3), (0, 0), (2, 3), (5, 2)])
    pieces = torch.tensor([[14.0, 15, 16, 2, 3, 4, 5, 6]])
    assert block.filled(pieces).tolist() == [[[0, 0, 2, 3], [4, 5, 6, 0], [0, 0, 14, 15], [16, 0, 0, 0]]]
    assert torch.equal(block.pieces_of(block.filled(pieces)[0]), pieces[0])


def trained(steps=4, overflow_at=None, compiled=False, closure=False, **options):
    model = network(torch.float32)
    optimizer = adamw(model, **options)
    scaler = torch.amp.GradScaler("cpu", 4.0, enabled=overflow_at is not None)

    def loss_at(step, factor=1.0):
        optimizer.zero_grad()
        scaler.scale(model(torch.arange(9).roll(step)[:7]).sin().square().mean() * factor).backward()

    make_a_step = torch.compile(optimizer.step, backend="eager") if compiled else optimizer.step
    with other_optimizer(MuonConfig(ns_dtype="float64"), model):
        for step in range(steps):
            if step == overflow_at:
                loss_at(step, torch.inf)
                scaler.step(optimizer), scaler.update()
            if closure:
                optimizer.step(lambda step=step: loss_at(step))
            else:
                loss_at(step)
                (scaler.step(optimizer), scaler.update()) if scaler.is_enabled() else make_a_step()
    return weights_of(model)


@pytest.mark.parametrize(
    "options",
    [
        {"foreach": True},
        {"fused": True},
        {"fused": True, "overflow_at": 2},
        {"overflow_at": 0},
        {"closure": True},
        {"compiled": True},
    ],
    ids=str,
)
def test_every_form_of_adamws_step_gives_the_same_update_and_a_skipped_step_is_skipped(options):
    torch.testing.assert_close(trained(**options), trained(), atol=2e-4, rtol=0)


def test_a_checkpoint_is_adamws_and_the_momentum_goes_on_after_a_restart():
    model, other = network(), network()
    optimizer, restarted = adamw(model), adamw(other)
    with other_optimizer(RULES["muon"][0], model):
        step_on_drawn_gradients(model, optimizer, 0)
        other.load_state_dict(model.state_dict())
        restarted.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        step_on_drawn_gradients(model, optimizer, 1)
    assert all(each.keys() == {"step", "exp_avg", "exp_avg_sq"} for each in optimizer.state_dict()["state"].values())
    with other_optimizer(RULES["muon"][0], other):
        step_on_drawn_gradients(other, restarted, 1)
    torch.testing.assert_close(weights_of(other), weights_of(model))


def test_after_a_restart_cosmos_goes_on_in_nearly_the_same_direction():
    torch.manual_seed(0)
    model = nn.Linear(48, 48, bias=False)
    optimizer = adamw(model)
    common = torch.randn(48, 48)

    def update(step):
        before = model.weight.detach().clone()
        model.weight.grad = common + torch.randn(48, 48, generator=torch.Generator().manual_seed(step))
        optimizer.step()
        return (model.weight.detach() - before * (1 - LR * DECAY)).flatten()

    with other_optimizer(COSMOSConfig(rank=24), model):
        [update(step) for step in range(30)]
        saved = copy.deepcopy(optimizer.state_dict())
        uninterrupted = update(30)
    optimizer.load_state_dict(saved)
    with other_optimizer(COSMOSConfig(rank=24), model):
        assert torch.cosine_similarity(update(30), uninterrupted, dim=0) > 0.6


def test_a_matrix_that_is_unfrozen_later_gets_the_update_too():
    model = network()
    late = model[2].weight.requires_grad_(False)
    reference = RULES["muon"][1](late.detach())
    optimizer = adamw(model)
    with other_optimizer(RULES["muon"][0], model):
        model(torch.arange(9)).sum().backward()
        optimizer.step()
        late.requires_grad_(True)
        reference.step(step_on_drawn_gradients(model, optimizer, 0)["2.weight"])
    torch.testing.assert_close(late.detach(), reference.weight, atol=1e-6, rtol=0)


class SkippingAdamW(torch.optim.AdamW):
    def step(self):
        pass


@pytest.mark.parametrize(
    ("config", "build", "message"),
    [
        (MuonConfig(), lambda model: torch.optim.SGD(model.parameters()), "the program's torch.optim.sgd.SGD makes another step"),
        (MuonConfig(), lambda model: SkippingAdamW(model.parameters()), "SkippingAdamW makes another step"),
        (MuonConfig(), lambda model: torch.optim.Adam(model.parameters(), weight_decay=0.1), "adds its weight decay"),
        (MuonConfig(), lambda model: adamw(model, maximize=True), "maximizes"),
        (MuonConfig(), lambda model: adamw(copy.deepcopy(model)), "and not copies of them"),
        (MuonConfig(lr=0.1), adamw, "optimizer.lr does not apply"),
        (MuonConfig(split={"qkv": 3}), adamw, "no matrix is called 'qkv'"),
        (SGDConfig(), adamw, "set optimizer.name to cosmos, muon or soap"),
    ],
)
def test_it_is_never_silently_adamw(config, build, message):
    model = network()
    optimizer = build(model)
    with other_optimizer(config, model), pytest.raises(UserError, match=message):
        [step_on_drawn_gradients(model, optimizer, step) for step in range(3)]


class Container(torch.optim.Optimizer):
    """Steps other optimizers, as torchtitan's does."""

    def __init__(self, inner):
        super().__init__(inner.param_groups[0]["params"], {"lr": LR})
        self.inner = inner

    def step(self):
        self.inner.step()


class ConfiguredAdamW(torch.optim.AdamW):
    """Inherits the step, as torchtitan's does."""

    def __init__(self, model):
        super().__init__(model.parameters(), LR, (BETA, 0.99), weight_decay=DECAY)


@pytest.mark.parametrize("inner", [adamw, ConfiguredAdamW])
def test_an_adamw_inside_a_container_gets_the_update(inner):
    models = network(), network()
    for model, optimizer in zip(models, (adamw(models[0]), Container(inner(models[1]))), strict=True):
        with other_optimizer(RULES["muon"][0], model):
            for step in range(4):
                step_on_drawn_gradients(model, optimizer, step)
    torch.testing.assert_close(*map(weights_of, models))


def with_two_optimizers(world):
    models = [fully_shard(network(), mesh=mesh_of(2)) for _ in range(2)]
    optimizers = [adamw(model) for model in models]
    with on_hosts("aa"), other_optimizer(RULES["muon"][0], *models):
        for step in range(2):
            for model, optimizer in zip(models, optimizers, strict=True):
                step_on_drawn_gradients(model, optimizer, step)
                gc.collect()
    torch.testing.assert_close(*map(weights_of, models))


def test_a_policy_and_a_critic_each_get_it(workers):
    workers(2, with_two_optimizers)


def sharded_by_columns(world):
    model = fully_shard(nn.Linear(4, 4, bias=False), mesh=mesh_of(2), shard_placement_fn=lambda _: Shard(1))
    with other_optimizer(MuonConfig(), model), pytest.raises(UserError, match="weight is sharded by columns"):
        step_on_drawn_gradients(model, adamw(model), 0)


def test_other_shardings_are_refused_by_name(workers):
    workers(2, sharded_by_columns)


def on_unlike_processors(world):
    module = network(torch.float32)
    module[3].weight.data.add_(world.rank)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["3.weight"])
    model = DistributedDataParallel(module)
    optimizer = adamw(model)
    unlike = patch.object(drift, "_processor_of", lambda _: f"GPU {world.rank}")
    with (
        other_optimizer(COSMOSConfig(rank=3), model),
        unlike,
        patch.object(drift, "STEPS_BETWEEN", 3),
        patch.object(logger, "warning") as warning,
    ):
        for step in range(5):
            step_on_drawn_gradients(model, optimizer, step)
            if step == 0:
                model.module[1].weight.data.mul_(1 + 1e-2 * world.rank)
    return weights_of(model), str(warning.call_args)


def test_replicas_that_have_rounded_differently_are_made_equal(workers):
    (first, said), (second, _) = workers(2, on_unlike_processors)
    assert list(map(torch.equal, first, second)) == [number != 5 for number in range(11)], "all but the matrix that DDP ignores"
    assert "as happens on unlike processors" in said


def under_the_command(world):
    with under_attach("optimizer.name=cosmos", "optimizer.rank=3", host_size=1) as said:
        model = network(torch.float32)
        torch.distributed.fsdp.fully_shard(model)
        optimizer = adamw(model)
        before = weights_of(model)
        model(torch.arange(9).roll(dist.get_rank())).square().mean().backward()
        optimizer.step()
    update = before[1] * (1 - LR * DECAY) - weights_of(model)[1]
    return float(update.square().mean().sqrt()), str(said)


@pytest.mark.new_processes
def test_the_command_gives_a_loop_cosmos_and_says_so(workers):
    size, said = workers(2, under_the_command)[0]
    assert size == pytest.approx(0.4 * LR, rel=1e-3)
    assert "cosmos works inside the program's AdamW, at its rate. It updates these weights: 945 of the role matrix" in said
    assert "126 of the role embedding, 27 of the role head, 68 of the role bias" in said
