"""Programs, configs and command lines of the first release run, and each old thing in them says once what to write now."""

import importlib
import json
import pickle
import sys
from pathlib import Path
from typing import Generic, Literal, TypeVar

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import disttrain
from disttrain.compression import EF14, QSGD, BlockTopK, Cast, Int8, RandK, TopK
from disttrain.config import ConfigError, dump, load_config
from disttrain.core import forwarding
from disttrain.core.parameters import lay_out
from disttrain.federated import AlgorithmConfig, BatchedEngine, Federation
from disttrain.legacy import calls, flags, names
from disttrain.optim import COSMOS, AdamWConfig, Muon, build_param_groups
from disttrain.strategies import Strategy
from disttrain.strategies.roles import ForwardOnly, rounds_of
from disttrain.worlds import StackedWorld
from tests.releases.archives import HERE, folder_of
from tests.releases.processes import succeed

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def load(tmp_path, text):
    (tmp_path / "old.yaml").write_text(text)
    return load_config(tmp_path / "old.yaml")


def test_a_retired_name_is_translated_and_a_key_at_its_default_is_dropped_with_one_notice_each(tmp_path):
    loaded = load(tmp_path, "schedule: {name: wsdc}\noptimizer: {decay: matrices}\nstrategy: {name: cocod_sgd, period: 6}\n")
    config = loaded.config
    assert (config.schedule.name, config.schedule.constant_ratio, config.schedule.minimum_lr_ratio) == ("wsd", 0.1, 0.1)
    assert (config.strategy.name, config.strategy.delay, config.strategy.compressor.name) == ("thin_link", 6, "identity")
    assert config.optimizer == AdamWConfig()
    assert len(loaded.notices) == 3
    assert "old.yaml:2: optimizer.decay is deprecated: remove it" in loaded.notices[0]


@pytest.mark.parametrize("file", sorted(folder_of("93ea49e").glob("configs/*.yaml")), ids=lambda file: file.stem)
def test_a_config_with_retired_settings_is_stored_and_sent_to_other_processes_whole(tmp_path, file):
    config = load_config(file).config
    assert load(tmp_path, dump(config)).config == config
    assert pickle.loads(pickle.dumps(config)) == config


def test_a_mistake_in_a_retired_setting_is_reported_like_any_other(tmp_path):
    with pytest.raises(ConfigError) as refused:
        load(tmp_path, "optimizer: {name: sgd, decay: some}\nstrategy: {name: predicted_mean, pul: 0.5}\n")
    assert 'optimizer.decay: must be "matrices", "weights" or "all"' in refused.value.lines[0]
    assert 'strategy.pul: unknown key; did you mean "pull"?' in refused.value.lines[1]


@pytest.mark.parametrize(
    ("program", "old", "new"),
    [
        ("disttrain", "train a.yaml --on-failure continue --workers 2", "train a.yaml --workers 2 --elastic"),
        ("disttrain", "train --on-failure=stop a.yaml", "train a.yaml"),
        ("disttrain", "simulate a.yaml --chunk 8 --gradients=forward", "simulate a.yaml --gradients loop"),
        ("ray_cluster.py", "--cpus 2 --wait 5min a.yaml launch.timeout=9s", "a.yaml launch.timeout=9s launch.threads=2"),
        ("disttrain", "train a.yaml --on-failure sometimes", None),
        ("disttrain", "train a.yaml --chunk 8", None),
    ],
)
def test_old_options_are_translated(program, old, new, capsys):
    assert flags.translated(program, old.split()) == (new and new.split())
    assert ("is deprecated" in capsys.readouterr().err) == bool(new)


@pytest.mark.parametrize(("left", "home", "listed"), names.NAMES)
def test_a_forwarded_name_warns_once_at_the_users_line(left, home, listed):
    for module in (importlib.import_module(f"disttrain.{each}") for each in left.split()):
        for old, _, new in (each.partition(">") for each in listed.split()):
            vars(module).pop(old, None)
            with pytest.warns(DeprecationWarning, match=f"{module.__name__}.{old} is deprecated: .+") as said:
                exec(compile(f"from {module.__name__} import {old}", "users.py", "exec"), {"__name__": "users"})
            assert [each.filename for each in said] == ["users.py"]
            assert getattr(module, old) is getattr(importlib.import_module(f"disttrain.{home}"), new or old)


def test_no_name_is_forwarded_to_a_place_that_it_has_left_too():
    """Its first use would warn twice, and the first warning would advise a deprecated import."""
    places_left = set()
    homes = set()
    for left, home, listed in names.NAMES:
        for old, _, new in (each.partition(">") for each in listed.split()):
            places_left.update((module, old) for module in left.split())
            homes.add((home, new or old))
    assert not homes & places_left


MOVED = {old: home for old, home in (names.MODULES | names.PACKAGES).items() if home and old not in names.SILENT}


@pytest.mark.parametrize("old", MOVED)
def test_a_moved_module_is_the_module_that_it_has_become(old):
    sys.modules.pop(f"disttrain.{old}", None)
    with pytest.warns(DeprecationWarning, match=f"import disttrain.{MOVED[old]}"):
        assert importlib.import_module(f"disttrain.{old}") is importlib.import_module(f"disttrain.{MOVED[old]}")


def test_a_module_of_a_moved_package_is_not_loaded_twice():
    with pytest.warns(DeprecationWarning, match="is deprecated: import disttrain.hub"):
        old = [importlib.import_module(f"disttrain.elastic.protocol.{name}") for name in ("rules", "looks")]
    assert old == [importlib.import_module(f"disttrain.hub.protocol.{name}") for name in ("rules", "polling")]
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("disttrain.elastic.protocol.nothing")


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("old", names.SILENT)
def test_a_path_that_a_release_has_listed_gives_no_warning(old):
    sys.modules.pop(f"disttrain.{old}", None)
    assert importlib.import_module(f"disttrain.{old}").__name__.endswith(f".{old.removeprefix('cli.')}")


def test_what_never_existed_is_missing_as_always_and_what_is_gone_says_why():
    assert not hasattr(disttrain.strategies.topology, "nothing")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("disttrain.nothing")
    with pytest.raises(ImportError, match="use --elastic"):
        from disttrain.worlds import SurvivingWorld  # noqa: F401
    with pytest.raises(TypeError):
        TopK(0.1, "bf16", "too many")


def test_every_hooked_call_has_its_adapter():
    assert calls.ADAPTERS.keys() == {f"{owner}.{name}" for owner, own in forwarding.OLD_CALLS.items() for name in own}


@pytest.mark.multiprocess
def test_todays_commands_do_not_load_the_old_names(server, tmp_path):
    (tmp_path / "today.py").write_text(
        "import sys\n"
        "from disttrain.cli.commands import app\n"
        "from disttrain.launch.exit_codes import exit_code_of\n"
        f"for words in (['--help'], ['config', 'show', {str(HERE.parents[1] / 'configs/quickstart.yaml')!r}]):\n"
        "    assert exit_code_of(app, words) == 0\n"
        "assert 'disttrain.legacy' not in sys.modules\n"
    )
    succeed(server, tmp_path, ["today.py"])


def test_components_take_their_old_arguments():
    with pytest.warns(DeprecationWarning, match=r"write BlockTopK\(block=100, ratio=0.03\)"):
        assert BlockTopK(k=3, block=100) == BlockTopK(ratio=0.03, block=100)
    assert TopK(0.1, Cast("fp16")) == TopK(ratio=0.1, values="fp16")
    assert disttrain.compression.Compose(TopK(0.1), Int8(7)).coder == Int8(block=7)
    assert AdamWConfig(decay="matrices") == AdamWConfig()
    decays = [group["weight_decay"] for group in AdamWConfig(decay="all").build(nn.Linear(2, 2)).param_groups]
    assert decays == [0.1, 0.1]
    assert (QSGD(2, 64), RandK(0.5, True)) == (QSGD(bits=2, block=64), RandK(ratio=0.5, unbiased=True))


def test_optimizers_take_their_old_arguments():
    model = nn.Linear(4, 4, bias=False)
    group = Muon(model.parameters(), 0.02, 0.0, ns_dtype=torch.float32).param_groups[0]
    assert (group["lr"], group["weight_decay"], group["adjust"], group["ns_dtype"]) == (0.02, 0.0, "original", "float32")
    optimizer = COSMOS(build_param_groups(model), lr=2e-3, rank=2, project="min")
    before = model.weight.detach().clone()
    model(torch.eye(4)).square().sum().backward()
    optimizer.step()
    assert isinstance(optimizer, COSMOS)
    assert not torch.equal(model.weight, before)


def test_topologies_have_their_functions_and_methods(tmp_path):
    topology = disttrain.strategies.topology
    assert topology.base_graph(33).is_finite_time()
    assert topology.ring(4).spectral_gap() == pytest.approx(2 / 3)
    assert np.allclose(topology.complete(5).matrix(), 0.2)
    assert topology.torus(12, rows=2).degree == 3
    assert topology.torus(12, rows=3).matrix().tolist() == topology.torus(12).matrix().tolist()
    assert topology.one_peer_hypercube(8).exact_after == 3
    for graph, colours in ((topology.ring(6), 2), (topology.complete(6), 5), (topology.hypercube(8), 3)):
        rounds = topology.matchings(graph)
        assert (rounds.degree, rounds.period, rounds.is_connected()) == (1, colours, True)
    assert topology.restrict(topology.ring(4).round(0), torch.tensor([True, True, False, True])).matrix()[2, 2] == 1
    topology.plot_topology(topology.random_push(4, k=1), tmp_path / "rounds.png", rounds=2)
    assert (tmp_path / "rounds.png").stat().st_size


def test_partitions_are_reported_and_drawn(tmp_path):
    from disttrain.tasks.data import GlobalOrder, LabelledDataset
    from disttrain.tasks.data.partitions import plot_partition, report

    dataset, parts = LabelledDataset(torch.zeros(6, 1), torch.tensor([0, 0, 1, 1, 2, 2])), [np.arange(2), np.arange(2, 6)]
    assert str(report(parts, dataset)).endswith("each owns 2 to 4 (median 3), of 1 to 2 (median 1.5) of the 3 classes")
    plot_partition(parts, dataset, tmp_path / "parts.png")
    assert GlobalOrder(6, 2, 0, shuffle=False).batch(1, 4, torch.tensor([1])).tolist() == [[0, 1]]
    assert disttrain.tasks.data.EpochOrder(3, 0, shuffle=False).batch_indices(1, 2).tolist() == [2, 0]


def trained(strategy):
    x, generator = torch.zeros(4, 6), torch.Generator().manual_seed(0)
    strategy.total_steps = 9
    strategy.begin(x, lay_out([("w", x[0])]), StackedWorld(4))
    for _ in range(9):
        strategy.before_step()
        x -= 0.1 * (x - torch.randn(4, 6, generator=generator))
        strategy.after_step()
    return strategy.finish()


def test_strategies_built_the_old_way_train_as_their_configs_do():
    from disttrain import strategies as today
    from disttrain.strategies import gossip, local_updates as old

    ring, co2 = disttrain.strategies.topology.RingConfig(), {"period": 2, "warmup_rounds": 0, "clip": 0.1}
    for strategy, config in [
        (old.DiLoCo(2, old.OuterStep(0.7, 0.9, nesterov=True)), today.DiLoCoConfig(period=2)),
        (old.OneBehind(2, old.OuterStep(1.0, 0.2, clip=old.Clip(0.1)), "wait", old.Penalty("gap")), today.CO2Config(**co2)),
        (old.OneBehind(2, old.OuterStep(0.7, 0.5, True), "share"), old.EagerDiLoCoConfig(period=2)),
        (old.OverlapLocalSGD(2, old.OuterStep(momentum=0.7)), today.OverlapLocalSGDConfig(period=2, pull=0.6)),
        (old.PredictedMean(2), old.PredictedMeanConfig(period=2)),
        (gossip.DPSGD(topology=ring), today.DPSGDConfig(topology=ring)),
        (gossip.Choco(Int8(), topology=ring), today.ChocoConfig()),
        (gossip.NoLoCo(topology=ring, period=2), today.NoLoCoConfig(topology=ring, period=2)),
        (gossip.QuasiGlobalMomentum(topology=ring), today.QuasiGlobalMomentumConfig(topology=ring, momentum=0.9)),
    ]:
        assert torch.equal(trained(strategy), trained(config.build())), config
    assert today.suggest_period(1_000_000, 2, 8e6, 0.1) == 10


def compress_in_ddp(world):
    from disttrain.strategies import compress_gradients

    torch.manual_seed(0)
    ddp = nn.parallel.DistributedDataParallel(nn.Linear(200, 1, bias=False))
    compression = compress_gradients(ddp, BlockTopK(k=1, block=100), EF14())
    ddp(torch.arange(200.0)[None].roll(world.rank)).sum().backward()
    compression.load_state_dict(compression.state_dict())
    return ddp.module.weight.grad.nonzero()[:, 1].tolist()


def test_compress_gradients_sends_the_largest_of_each_block(workers):
    assert workers(2, compress_in_ddp) == [[0, 99, 199]] * 2


def federation_of(algorithm, cohort=4):
    from disttrain.federated import Availability, LeastSquares, Plan

    generator = torch.Generator().manual_seed(0)
    matrices, targets = (torch.randn(4, *shape, generator=generator).double().unbind() for shape in ((9, 3), (9,)))
    problem = LeastSquares(matrices, targets)
    engine = BatchedEngine(algorithm=algorithm, problem=problem)
    return Federation(algorithm, torch.zeros(3).double(), engine, Plan(4, lr=0.01), Availability(cohort), problem.sizes), problem


@pytest.mark.parametrize(("name", "cohort"), [("RERCE", 4), ("ContinualRERCE", 3)])
def test_exact_rerce_finds_the_minimum_of_least_squares(name, cohort):
    federation, problem = federation_of(getattr(disttrain.federated, name)(rho=8.0, exact=True), cohort)
    reports = [federation.step() for _ in range(100)]
    assert (reports[-1].asked, reports[-1].lost, reports[-1].void) == (cohort, 0, False)
    assert torch.allclose(federation.x, problem.minimum, atol=1e-6 if name == "RERCE" else 0.1)


def test_an_algorithm_that_its_config_builds_runs():
    from disttrain.federated.local_steps import descend

    from disttrain.federated import Algorithm, FedAvg

    class Halfway(Algorithm):
        def client(self, message, state, work):
            assert work.plan.batch_size == 1
            return {"delta": work.send(descend(message["x"], work) - message["x"])}, {}

        def aggregate(self, server, replies, plan):
            return {"x": server["x"] + 0.5 * replies["delta"].mean}

    class HalfwayConfig(AlgorithmConfig):
        name: Literal["halfway"] = "halfway"

        def build(self):
            return Halfway()

    federations = [
        federation_of(each)[0] for each in (HalfwayConfig(), FedAvg(optimizer=disttrain.federated.ServerOptimizer(lr=0.5)))
    ]
    for federation in federations:
        federation.step()
    assert federations[0].x.any()
    assert torch.allclose(federations[0].x, federations[1].x)


@pytest.mark.multiprocess
def test_a_script_calls_run_as_the_first_release_had_it(server, tmp_path):
    script = (
        Path(HERE, "programs/own_script.py").read_text().replace("prepare(", "prepare(model=").replace("shard(", "shard(dataset=")
    )
    (tmp_path / "old.py").write_text(script.replace("run.finish()", "assert run.resume() == 3\nrun.finish()"))
    (tmp_path / "old.yaml").write_text("training: {steps: 3}\nrecording: {report: false}\n")
    output = succeed(server, tmp_path, ["old.py", "old.yaml"], before=show_warnings)
    assert output.count("DeprecationWarning") == 3


def show_warnings():
    import warnings

    warnings.filterwarnings("always", category=DeprecationWarning, module="__main__")


def test_pretrained_false_still_means_new_weights(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    save_file({"weight": torch.ones(1)}, tmp_path / "model.safetensors")
    for value in (True, False):
        model = load(
            tmp_path, json.dumps({"model": {"name": "huggingface", "path": str(tmp_path), "pretrained": value}})
        ).config.model
        assert model.is_pretrained == value


def test_settings_of_a_users_local_updates_take_effect_by_their_names():
    from disttrain.strategies import DiLoCoConfig

    class Late(DiLoCoConfig):
        delay: int = 3
        clip: float = 0.5

    strategy = Late(outer_lr=0.3).build()
    assert (strategy.delay, strategy.outer.lr, strategy.outer.clip, strategy.outer.nesterov) == (3, 0.3, 0.5, True)


def test_a_strategy_reads_sets_and_overrides_the_members_that_its_base_class_had():
    class Mine(Strategy):
        forward_only = True

        def __init__(self):
            super().__init__()
            self.period, self.group_size, self.find_unused_parameters = 4, 2, True

        @property
        def lag(self):
            return super().lag + self.total_steps

    mine, x = Mine(), torch.zeros(2, 4)
    mine.total_steps = 7
    mine.begin(x, lay_out([("weight", x[0])], 1), StackedWorld(2))
    assert (mine.context.total_steps, mine.context.find_unused_parameters) == (7, True)
    assert (rounds_of(mine).lag, rounds_of(mine).group_size, rounds_of(mine).cadence.gap) == (7, 2, 4)
    assert isinstance(mine, ForwardOnly)
    assert mine.share_of_ddp(16) == ", 25% of DDP's"
    plain = Strategy()
    assert (plain.lag, plain.agrees_late, plain.forward_only, plain.buffer_policy) == (0, False, False, "local")


def test_a_strategy_may_take_those_members_from_a_mixin():
    class Probing:
        forward_only, lag = True, 3

    class Mine(Probing, Strategy, Generic[TypeVar("Setting")]):
        pass

    assert (rounds_of(Mine[int]()).lag, isinstance(Mine(), ForwardOnly)) == (3, True)


def test_a_class_with_the_name_of_todays_equal_takes_its_old_name():
    assert disttrain.optim.WSDCConfig(name="wsdc") == disttrain.optim.WSDCConfig()
    assert disttrain.strategies.topology.OnePeerHypercubeConfig(name="one_peer_hypercube").name == "base_graph"


def test_a_server_optimizer_steps_on_its_own():
    optimizer, x = disttrain.federated.ServerOptimizer("momentum", lr=0.5, beta1=0.5), torch.zeros(1)
    assert optimizer.init(x) == {"m": 0}
    assert optimizer.step({"x": x, "m": torch.tensor([2.0])}, torch.ones(1)) == {"x": 1, "m": 2}
