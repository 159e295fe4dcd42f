"""Whatever an optimizer keeps, a checkpoint brings it back to the bit; if it cannot, the run says so after the first update."""

import pytest
import torch
from torch import nn

from disttrain.core.errors import UserError
from disttrain.driver.attachment import attach
from disttrain.strategies.base import Strategy
from disttrain.training.checkpoint.saving import Saving
from disttrain.training.checkpoint.state import TrainingState
from disttrain.training.checkpoint.stopping import Stopping
from disttrain.training.checkpoint.store import CheckpointStore
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.shutdown import StopRequest


class Keeping(torch.optim.SGD):
    """SGD whose steps depend on what a subclass keeps in :meth:`factor`."""

    def step(self, closure=None):
        self.weights = self.param_groups[0]["params"][0]
        for group in self.param_groups:
            group["lr"] = 0.1 * float(self.factor(group))
        super().step()


class CountingInAnInteger(Keeping):
    def factor(self, group):
        self.state["k"] = self.state.get("k", 0) + 1
        return self.state["k"]


class CountingInATensor(Keeping):
    def factor(self, group):
        return self.state.setdefault("k", torch.tensor([0])).add_(1)


class RememberingLate(Keeping):
    def factor(self, group):
        count = self.state[self.weights]["count"] = self.state[self.weights].get("count", 0) + 1
        if count == 3:
            self.state["third"] = {"seen": [(count, self.weights.detach()[:1].clone())]}
        return self.state["third"]["seen"][0][1].sum() if count > 3 else 1


class SettingsThatMove(Keeping):
    def factor(self, group):
        group["total"] = group.get("total", torch.tensor(0.0, dtype=torch.float64)) + 0.1
        group["last"] = [*group.get("last", []), float(group["total"])][-2:]
        return group["total"] + group["last"][0]


class WholeStateDict(Keeping):
    """Beside the usual two entries there is a third, as of a scheduler inside."""

    total = 1.0

    def factor(self, group):
        self.total *= 1.1
        return self.total

    def state_dict(self):
        return super().state_dict() | {"scheduler": {"total": self.total}}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.total = state_dict["scheduler"]["total"]


class ColumnByColumn(Keeping):
    """Has a matrix that is transposed in memory: its products have other bits than those of a contiguous copy."""

    def factor(self, group):
        turned = self.state[self.weights].setdefault("turned", self.weights.detach().T.contiguous().T)
        return turned.stride(1) / 8


class InsideAnObject(Keeping):
    def factor(self, group):
        return len(self.state[self.weights].setdefault("history", {1, 2}))


class Worker:
    def __init__(self, kind):
        torch.manual_seed(0)
        self.module, strategy = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4)), Strategy()
        attached = attach(self.module, strategy, StackedWorld(1))
        self.optimizer = kind(self.module.parameters(), lr=0.1, momentum=0.9)
        attached.register_optimizer(self.optimizer)
        self.state = TrainingState(attached, 0)

    def train(self, first, last):
        for step in range(first, last):
            inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(step))
            self.module(inputs).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def saved(self, folder):
        """This worker's snapshot, written and read."""
        store = CheckpointStore(folder, 0, lambda: [0], "t")
        store.save(1, self.state.capture({}, {}), lambda waited: False)
        return store.load(1)

    def weights(self):
        return torch.cat([p.detach().flatten() for p in self.module.parameters()])


@pytest.mark.parametrize("stop", [2, 4])
@pytest.mark.parametrize(
    "kind", [CountingInAnInteger, CountingInATensor, RememberingLate, SettingsThatMove, WholeStateDict, ColumnByColumn]
)
def test_all_that_an_optimizer_keeps_is_resumed(tmp_path, kind, stop):
    before, after = Worker(kind).train(0, stop), Worker(kind)
    before.state.optimizer_state.capture()
    after.state.restore(before.saved(tmp_path))
    assert torch.equal(after.train(stop, 7).weights(), before.train(stop, 7).weights())
    assert not torch.equal(after.weights(), Worker(torch.optim.SGD).train(0, 7).weights())


def test_an_object_in_the_state_is_refused_with_its_place():
    with pytest.raises(UserError, match="InsideAnObject keeps a set in state/0/history, which a checkpoint cannot hold"):
        Worker(InsideAnObject).train(0, 1).state.optimizer_state.capture()


class InsideAnObjectLater(Keeping):
    def factor(self, group):
        count = self.state[self.weights]["count"] = self.state[self.weights].get("count", 0) + 1
        return len(self.state[self.weights].setdefault("history", {1, 2})) if count > 2 else 1


def test_an_object_that_comes_later_costs_checkpoints_and_not_the_run(tmp_path):
    worker, store, said = Worker(InsideAnObjectLater), CheckpointStore(tmp_path, 0, lambda: [0], "t"), []
    stopping = Stopping(StopRequest(), tmp_path / "stop", lockstep=True, planned_end=9)
    saving = Saving(store, stopping, 2, 1.0, lambda: worker.state.capture({}, {}), said.append)
    for step in (2, 4):
        worker.train(step - 2, step)
        saving.save(step)
    assert store.steps() == [2]
    (warning,) = said
    assert "keeps a set in state/0/history" in warning
    assert "the one of step 2 is whole; training goes on" in warning


def test_a_setting_that_the_config_has_changed_wins_over_the_saved_one(tmp_path):
    before, after = Worker(SettingsThatMove).train(0, 2), Worker(SettingsThatMove)
    after.optimizer.param_groups[0]["momentum"] = 0.5
    after.state = TrainingState(after.state._attached, 0)
    after.state.restore(before.saved(tmp_path))
    (group,) = after.optimizer.param_groups
    assert group["momentum"] == 0.5
    assert group["last"] == before.optimizer.param_groups[0]["last"]


def test_parameters_in_another_order_are_refused(tmp_path):
    class Reversed(torch.optim.SGD):
        def __init__(self, params, **settings):
            super().__init__(list(params)[::-1], **settings)

    Reversed.__name__ = "SGD"
    with pytest.raises(UserError, match="come in another order"):
        Worker(torch.optim.SGD).state.restore(Worker(Reversed).train(0, 1).saved(tmp_path))
