"""A run of a retired strategy keeps its weights, optimizer state, step and place in the data, under the nearest strategy."""

import os

import pytest
import torch
from safetensors.torch import load_file

from disttrain.config import ConfigError, RunConfig, load_config
from disttrain.core.parameters import lay_out
from disttrain.migrations.retired_strategies import for_the_successor, nearest
from disttrain.worlds import StackedWorld
from tests.releases.archives import folder_of
from tests.releases.resuming import STORED, resume

FIRST = "93ea49e"
SUCCESSORS = {"cocod_sgd": "thin_link", "eager_diloco": "co2", "predicted_mean": "overlap_local_sgd", "co2": "co2"}


def save_what_is_restored():
    from disttrain.training.worker.checkpoints import Checkpoints

    restore = Checkpoints._restore_account

    def restore_and_save(self, *saved):
        restore(self, *saved)
        attached = self._attached
        tensors = {}
        for name, parameter in attached.module.named_parameters():
            states = attached.local_optimizer.state.get(parameter, {})
            tensors |= {f"optimizer.{name}/{key}": each for key, each in states.items() if torch.is_tensor(each)}
            tensors[f"model.{name}"] = parameter.detach()
        torch.save({"tensors": tensors, "step": self._account.step}, f"restored{os.environ['RANK']}.pt")

    Checkpoints._restore_account = restore_and_save


@pytest.mark.multiprocess
@pytest.mark.parametrize(("name", "successor"), SUCCESSORS.items())
def test_it_keeps_weights_optimizer_and_step_and_names_its_successor(server, copy_of, name, successor):
    folder = copy_of(FIRST, f"stopped/{name}")
    code, output = resume(server, folder, STORED[FIRST]["runs"][name], name, before=save_what_is_restored)
    assert code == 0, output
    assert f"is retired, so the run goes on under {successor}" in output
    assert load_config(folder / f"stopped/{name}/config.yaml").config.strategy.name == successor
    for rank in range(2):
        stored = load_file(folder_of(FIRST) / f"stopped/{name}/checkpoints/step_00000013/rank{rank:05d}.safetensors")
        stored = {key: each for key, each in stored.items() if key.startswith(("model.", "optimizer."))}
        restored = torch.load(folder / f"restored{rank}.pt")
        assert restored["step"] == 13
        assert stored
        torch.testing.assert_close(restored["tensors"], stored, rtol=0, atol=0)


def begun(section):
    config = RunConfig.model_validate({"strategy": nearest(section)[0]}).strategy
    strategy = config.build()
    strategy.begin(torch.zeros(2, 16), lay_out([("weight", torch.empty(16))], 16), StackedWorld(2))
    strategy.settle()
    return strategy


@pytest.mark.parametrize(
    ("section", "start"),
    [({"name": "eager_diloco"}, [[0.7], [2.1]]), ({"name": "cocod_sgd"}, [[2.0], [6.0]])],
    ids=["eager_diloco", "cocod_sgd"],
)
def test_no_step_of_a_worker_is_lost_or_counts_twice(section, start):
    """In each step, the two workers add 1 and 3. They have made three: the mean of the first two is on its way."""
    strategy, pace = begun(section | {"period": 2}), torch.tensor([[1.0], [3.0]])
    start = torch.tensor(start).expand(2, 16)
    saved = {"anchor": torch.zeros(1, 16), "momentum": torch.zeros(1, 16), "steps": torch.tensor([[3]]), "start": start}
    saved |= {"landed": torch.full((1, 16), -4.0), "has_landed": torch.tensor([[True]]), "own_momentum": start}
    live = strategy.shared | strategy.local
    for name, state in for_the_successor(strategy, saved).items():
        live[name].copy_(state)
    strategy.x.copy_(start + pace)
    for _ in range(5):
        strategy.before_step()
        strategy.x += pace
        strategy.after_step()
    torch.testing.assert_close(strategy.finish(), torch.full((1, 16), 8 * 2.0))


def test_the_state_of_another_model_is_left_for_the_refusal():
    saved = {"anchor": torch.zeros(1, 32), "start": torch.zeros(2, 32)}
    assert for_the_successor(begun({"name": "eager_diloco"}), saved) == saved


@pytest.mark.parametrize("setting", ["strategy: {name: eager_diloco}", "optimizer: {name: adamw, decay: all}"])
def test_a_new_run_cannot_have_what_is_retired(tmp_path, setting):
    (tmp_path / "run.yaml").write_text(setting)
    for more in ([], [f"run.directory={tmp_path}", "training.resume=auto"]):
        with pytest.raises(ConfigError, match="unknown"):
            load_config(tmp_path / "run.yaml", more)
