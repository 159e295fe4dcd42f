"""Copies of the weights, in an optimizer or beside the model, follow the exchanges and end as one model."""

import contextlib
import copy
import io

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from disttrain.core.parameters import ParameterVector
from disttrain.driver.attachment import attach
from disttrain.driver.model_state.copies import OptimizerCopies
from disttrain.strategies import strategies
from disttrain.worlds import TorchWorld
from tests.driver.lookahead import Lookahead
from tests.driver.loops import ROUNDS, adamw, all_equal, begun, flat, loss, results_of, slow_after, small_model, train


class ScheduleFree(torch.optim.Optimizer):
    """Schedule-free SGD, "The Road Less Scheduled" (arXiv 2405.15682), with its package's state: the parameters are y or x."""

    def __init__(self, parameters, lr=0.2, beta=0.9):
        super().__init__(parameters, {"lr": lr, "beta": beta, "k": 0, "train_mode": True})

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        assert group["train_mode"]
        group["k"] += 1
        for y in group["params"]:
            z = self.state[y].setdefault("z", y.detach().clone())
            y.lerp_(z, 1 / group["k"]).add_(y.grad, alpha=group["lr"] * (group["beta"] * (1 - 1 / group["k"]) - 1))
            z.sub_(y.grad, alpha=group["lr"])

    @torch.no_grad()
    def _switch(self, train_mode):
        (group,) = self.param_groups
        for parameter in group["params"] if group["train_mode"] != train_mode else ():
            parameter.lerp_(self.state[parameter]["z"], 1 - group["beta"] if train_mode else 1 - 1 / group["beta"])
        group["train_mode"] = train_mode

    def eval(self):
        self._switch(False)

    def train(self):
        self._switch(True)


class MasterWeights(torch.optim.Optimizer):
    """SGD on a copy of the weights, which overwrites them in every step."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.detach().clone())
            parameter.copy_(master.sub_(parameter.grad, alpha=self.param_groups[0]["lr"]))


def plain_sgd(parameters):
    return torch.optim.SGD(parameters, 0.1)


def optimized(name, kind):
    """The weights and the optimizer's copies of them at the end."""
    model, optimizer, exchange = begun(name, optimizer=kind)
    train(model, optimizer, range(22))
    if exchange:
        exchange.finish()
    getattr(optimizer, "eval", int)()
    copies = [value.flatten() for state in optimizer.state.values() for value in state.values()]
    return flat(model), torch.cat([torch.zeros(0), *copies])


def wrapped():
    """Lookahead as a wrapper, whose slow weights the optimizer inside does not know."""
    module = small_model()
    inner, outer = plain_sgd(module.parameters()), Lookahead(module.parameters(), lr=0.0)
    exchange = attach(module, strategies["local_sgd"](**ROUNDS).build(), TorchWorld(), uneven=True)
    exchange.register_optimizer(inner, wrappers=[outer])
    for step in range(22):
        loss(module, step).backward()
        if step == 0:
            outer.state.update({p: {"slow": p.detach().clone()} for p in module.parameters()})
        inner.step()
        outer.step()
        inner.zero_grad()
    return flat(exchange.finish()), torch.cat([state["slow"].flatten() for state in outer.state.values()])


def validated(validates):
    """A schedule-free optimizer is switched to evaluation inside ``exported()``, and back after it, as a Trainer does."""
    model, optimizer, exchange = begun("thin_link", optimizer=ScheduleFree)
    train(model, optimizer, range(11))
    with exchange.exported() if validates else contextlib.nullcontext():
        if validates:
            optimizer.eval()
        weights = flat(model)
    optimizer.train()
    train(model, optimizer, range(11, 15))
    return weights, flat(exchange.finish())


def averaged(name, how):
    """Each worker's average of the weights before the end, and after it; and what was said."""
    model, optimizer, exchange = begun(name)
    averages = [AveragedModel(model.module, multi_avg_fn=get_ema_multi_avg_fn(0.8) if how == "ema" else None)]
    if how == "two":
        averages.append(AveragedModel(model.module, multi_avg_fn=get_ema_multi_avg_fn(0.5)))
    if how == "on worker 0" and dist.get_rank():
        averages = []
    for step in range(10):
        train(model, optimizer, [step])
        for average in averages:
            average.update_parameters(model.module)
    before = flat(model, *averages)[212:]
    with contextlib.redirect_stderr(io.StringIO()) as screen:
        exchange.finish()
    for average in averages if how == "two" else ():
        exchange.weights.merge_average(average)
    return before, flat(model, *averages)[212:], screen.getvalue()


class WithTeacher(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = small_model()
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        return self.student(x) + 0.1 * self.teacher(x)


def taught():
    model, optimizer, exchange = begun("thin_link", WithTeacher(), adamw)
    for step in range(10):
        train(model, optimizer, [step])
        for teacher, student in zip(model.module.teacher.parameters(), model.module.student.parameters(), strict=True):
            teacher.data.lerp_(student.data, 0.3)
    return flat(model.module.teacher), flat(exchange.finish().teacher)


OPTIMIZERS = [(name, kind) for name in ("thin_link", "local_sgd", "dpsgd") for kind in (ScheduleFree, MasterWeights, Lookahead)]
AVERAGES = [("thin_link", "ema"), ("thin_link", "swa"), ("dpsgd", "ema"), ("thin_link", "two")]
results = results_of(2)


@pytest.mark.parametrize(("name", "kind"), slow_after(1, OPTIMIZERS))
def test_an_optimizers_second_weights_end_as_one_model(results, name, kind):
    (weights, copies), (others, their_copies) = results(optimized, name, kind)
    assert torch.equal(weights, others)
    assert torch.equal(copies, their_copies)


@pytest.mark.slow
def test_a_wrappers_second_weights_end_as_one_model(results):
    for own, others in zip(*results(wrapped), strict=True):
        assert torch.equal(own, others)


def test_master_weights_do_not_undo_the_exchanges(results):
    assert torch.allclose(
        results(optimized, "local_sgd", MasterWeights)[0][0], results(optimized, "local_sgd", plain_sgd)[0][0], atol=1e-5
    )


@pytest.mark.parametrize("kind", [ScheduleFree, Lookahead])
@pytest.mark.slow
def test_second_weights_train_about_as_under_torchs_ddp(results, kind):
    ours, torchs = results(optimized, "local_sgd", kind)[0][0], results(optimized, None, kind)[0][0]
    assert (ours - torchs).norm() < 0.05 * (torchs - flat(small_model())).norm()


@pytest.mark.slow
def test_a_schedule_free_optimizer_validates_one_model_and_goes_on_undisturbed(results):
    assert all_equal(weights for weights, _ in results(validated, True))
    assert all_equal(result for _, result in results(validated, True) + results(validated, False))


@pytest.mark.parametrize(("name", "how"), slow_after(1, AVERAGES))
def test_averages_of_the_weights_end_as_their_mean(results, name, how):
    (one, merged, said), (other, the_others, _) = results(averaged, name, how)
    assert not torch.equal(one, other)
    assert all_equal([(one + other) / 2, merged, the_others])
    assert ("call merge_average() with each" in said) == (how == "two")


@pytest.mark.slow
def test_an_average_that_one_worker_keeps_is_left_alone(results):
    before, after, _ = results(averaged, "thin_link", "on worker 0")[0]
    assert len(before)
    assert torch.equal(before, after)


@pytest.mark.slow
def test_a_teacher_inside_the_module_ends_as_the_mean(results):
    (one, merged), (other, the_others) = results(taught)
    assert not torch.equal(one, other)
    assert all_equal([(one + other) / 2, merged, the_others])


def test_master_weights_that_a_wrapper_shows_too_move_once():
    weight = nn.Parameter(torch.ones(4))
    vector = ParameterVector({"weight": weight})
    inner, wrapper = torch.optim.SGD([weight]), torch.optim.SGD([weight])
    master = inner.state[weight]["master"] = torch.ones(4, requires_grad=True)
    wrapper.state = inner.state
    with OptimizerCopies([inner, wrapper], vector).following():
        vector.x.add_(1)
    assert torch.equal(master, weight)
