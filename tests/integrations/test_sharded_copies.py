"""Under rounds, bounds, masks, copies of the weights and distributed checkpoints hold for sharded workers as for whole ones."""

import os

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.optim.swa_utils import AveragedModel

import disttrain
from disttrain.cli.commands.stores import new_run
from disttrain.core.dtensors import gathered, shard_of
from disttrain.core.errors import UserError
from tests.driver.lookahead import Lookahead
from tests.driver.loops import all_equal, logged, slow_after
from tests.integrations.fixed_sites import TWO_BY_TWO, UNEQUAL, Loop, sharded, site_and_mesh, weights_of
from tests.optim.sharded_modules import Odd, give_gradients, mesh_of
from tests.training.script_models import Blocks

STEPS, BOUND = 14, 0.25
slow = pytest.mark.slow


def kept_through_rounds(site, mesh, strategy, clamps, **settings):
    """Trains by Lookahead, with an average, a second copy and a frozen teacher. Returns them all, and the weights on the way."""
    torch.manual_seed(0)
    model, copy = Odd(), Odd()
    model.layers[4].requires_grad_(False)
    average = AveragedModel(model)
    for each in (model, average.module, copy):
        sharded(each, mesh)
    optimizer = Lookahead([p for p in model.parameters() if p.requires_grad])
    exchange = disttrain.attach(model, optimizer, strategy, steps=STEPS, pace="equal", **settings)
    if "join" in settings:
        exchange.merge_average(copy)
    while exchange.step < STEPS:
        with torch.no_grad():
            average.update_parameters(model)
            for own, followed in zip(
                (*copy.parameters(), model.layers[4].weight), (*model.parameters(), model.layers[2].weight), strict=True
            ):
                own.lerp_(followed, 0.5 if exchange.step else 0.0)
        give_gradients(model, 100 * site + exchange.step + 4)
        model.layers[4].zero_grad()
        optimizer.step()
        for parameter in optimizer.param_groups[0]["params"] if clamps else ():
            shard_of(parameter).mul_(0.99).clamp_(-BOUND, BOUND)[..., :1] *= parameter.ndim == 1
        if exchange.step == 9:
            with exchange.exported():
                assert all(torch.equal(shard_of(p), shard_of(state["slow"])) for p, state in optimizer.state.items())
            on_the_way = weights_of(model)
    exchange.finish()
    if "join" not in settings:
        exchange.merge_average(copy)
    results = {name: weights_of(each) for name, each in {"model": model, "average": average, "copy": copy}.items()}
    results["slow"] = torch.cat([gathered(state["slow"]).flatten() for state in optimizer.state.values()])
    return results | {"qkv": gathered(model.qkv.weight.detach())}, on_the_way


def among_fixed_workers(world, sites, strategy, clamps):
    with logged() as said:
        found = kept_through_rounds(*site_and_mesh(sites), strategy, clamps, period=4)
    assert not any("Lookahead" in line or "averages" in line for line in said)
    return found


@pytest.mark.parametrize(
    ("sites", "strategy", "clamps"),
    slow_after(
        1, [(UNEQUAL, "diloco", True), (TWO_BY_TWO, "co2", True), (TWO_BY_TWO, "gossip", False), (UNEQUAL, "thin_link", False)]
    ),
)
def test_sharded_workers_end_with_the_weights_and_copies_of_whole_ones(workers, sites, strategy, clamps):
    whole = workers(2, among_fixed_workers, None, strategy, clamps)
    everybody = workers(sites[-1][-1] + 1, among_fixed_workers, sites, strategy, clamps)
    for ranks, expected in zip(sites, whole, strict=True):
        for rank in ranks:
            torch.testing.assert_close(everybody[rank], expected)
    results = [each for each, _ in everybody]
    torch.testing.assert_close(results, results[:1] * len(results), rtol=0, atol=0)
    if clamps:
        assert results[0]["qkv"].abs().max() == BOUND
        assert not results[0]["qkv"][:, 0].any()


def as_a_sharded_or_a_whole_site(folder, line):
    """Processes 0 and 1 are one site, and process 2 is another."""
    os.chdir(folder)
    site, mesh = int(os.environ["RANK"]) // 2, None
    if site:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            os.environ.pop(name, None)
    else:
        os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
        dist.init_process_group("gloo")
        mesh = mesh_of(2)
    return kept_through_rounds(site, mesh, "diloco", True, period=4, join=line, site_name=f"site{site}")


@slow
@pytest.mark.new_processes
def test_a_sharded_site_ends_with_the_weights_and_copies_of_a_whole_one(launched, tmp_path, capsys):
    new_run(str(tmp_path / "store"), min_workers=2)
    line = capsys.readouterr().out.split()[0]
    results, on_the_way = zip(*launched(3, as_a_sharded_or_a_whole_site, tmp_path, line), strict=True)
    assert not torch.equal(on_the_way[0], on_the_way[2])
    torch.testing.assert_close(results, results[:1] * 3, rtol=0, atol=0)
    assert results[0]["qkv"].abs().max() <= BOUND


def clamped_in_a_run(folder, settings):
    config = folder / f"{os.environ['RANK']}.yaml"
    config.write_text("optimizer: {name: adamw, lr: 0.05}\ntraining: {steps: 10, batch_size: 8}\nrecording: {report: false}\n")
    run = disttrain.Run.from_config(config, [f"run.directory={folder / 'run'}", settings])
    model, optimizer = run.prepare(Blocks())
    matrices = [p for p in model.parameters() if p.ndim == 2]
    for _ in range(10):
        model(torch.randn(2, 5)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        for matrix in matrices:
            shard_of(matrix).clamp_(-0.1, 0.1)
        run.record(1.0)
    return torch.cat([gathered(p.detach()).flatten() for p in run.finish().parameters() if p.ndim == 2])


@slow
def test_bounds_hold_where_the_members_of_a_group_shard_the_model(launched, tmp_path):
    settings = "strategy={name: diloco, period: 3, outer_momentum: 0.9, group_size: 2, inner: fsdp}"
    results = launched(4, clamped_in_a_run, tmp_path, settings)
    assert all_equal(results)
    assert results[0].abs().max() == torch.tensor(0.1)


# --- distributed checkpoints -------------------------------------------------------------------------------------------------


def tensors_of(loop):
    moments = {f"moment of {name}": loop.optimizer.state[p]["exp_avg"] for name, p in loop.model.named_parameters()}
    return loop.model.state_dict() | moments


def saved_in_a_round(world, folder, sites, strategy, how):
    loop, again = (Loop(sites, "adamw", {"strategy": strategy, "period": 4}) for _ in range(2))
    again.train([1])  # which gives its optimizer a state
    loop.train(range(6))
    own = {name: gathered(each).clone() for name, each in tensors_of(loop).items()}
    state = loop.exchange.state_dict()
    if how == "at once":
        checkpoint.save(tensors_of(loop), checkpoint_id=folder)
    else:
        kind = AsyncCheckpointerType(how)
        saving = checkpoint.async_save(
            tensors_of(loop), checkpoint_id=folder, process_group=dist.new_group(), async_checkpointer_type=kind
        )
    result = loop.result(range(6, 11))
    if how != "at once":
        saving.result()
    checkpoint.load(tensors_of(again), checkpoint_id=folder)
    saved = {name: gathered(each).clone() for name, each in tensors_of(again).items()}
    again.exchange.load_state_dict(state)
    assert torch.equal(again.result(range(6, 11)), result)
    return own, saved


@pytest.mark.parametrize(
    ("sites", "strategy", "how"),
    slow_after(1, [(UNEQUAL, "gossip", "at once"), (None, "diloco", "at once"), (TWO_BY_TWO, "co2", "thread")]),
)
def test_a_distributed_checkpoint_has_the_first_workers_model_and_optimizer(workers, tmp_path, sites, strategy, how):
    everybody = workers(sites[-1][-1] + 1 if sites else 2, saved_in_a_round, tmp_path / "saved", sites, strategy, how)
    first, last = everybody[0][0], everybody[-1][0]
    assert not torch.equal(first["qkv.weight"], last["qkv.weight"])
    torch.testing.assert_close([saved for _, saved in everybody], [first] * len(everybody), rtol=0, atol=0)


def with_another_planner(world, folder):
    class OwnPlanner(checkpoint.SavePlanner):
        set_up_planner = create_local_plan = create_global_plan = finish_plan = resolve_data = None

    model = nn.Linear(2, 2)
    exchange = disttrain.attach(model, torch.optim.SGD(model.parameters()), "diloco")
    with pytest.raises(UserError, match=r"by OwnPlanner could mix them: save after finish\(\)"):
        checkpoint.save(model.state_dict(), checkpoint_id=folder, planner=OwnPlanner())
    exchange.finish()
    return folder.exists()


@slow
def test_a_planner_that_could_mix_the_workers_is_refused(workers, tmp_path):
    assert not any(workers(2, with_another_planner, tmp_path / "saved"))


# --- an older torch ----------------------------------------------------------------------------------------------------------


def without_zeros_for_unused_parameters(folder):
    from torch.distributed.fsdp import FSDPModule, fully_shard

    if hasattr(FSDPModule, "set_reduce_scatter_unused_params"):
        del FSDPModule.set_reduce_scatter_unused_params
    config = folder / f"{os.environ['RANK']}.yaml"
    config.write_text("training: {steps: 1, batch_size: 2, sharding: fsdp}\nrecording: {report: false}\n")
    run = disttrain.Run.from_config(config, [f"run.directory={folder / 'run'}"])
    with pytest.raises(UserError, match=r"needs torch 2\.13 or newer.*upgrade torch"):
        run.prepare(Blocks())
    model = fully_shard(Blocks(), mesh=mesh_of(2))
    optimizer = torch.optim.SGD(model.parameters())
    exchange = disttrain.attach(model, optimizer)
    model(torch.ones(2, 5)).sum().backward()
    optimizer.step()
    return weights_of(exchange.finish())


@slow
@pytest.mark.new_processes
def test_disttrain_does_not_shard_by_a_torch_that_mixes_up_experts_but_a_program_may(launched, tmp_path):
    assert all_equal(launched(2, without_zeros_for_unused_parameters, tmp_path))
