"""Differentially private sites under ``federate``."""

import json
from functools import partial

import pytest
import torch
import torch.nn.functional as F

import disttrain
from disttrain.config import RunConfig
from disttrain.core.errors import UserError
from disttrain.training.federated.consortium.states import States
from disttrain.training.federated.federating.private_model import PrivateSiteModel
from disttrain.training.federated.federating.user_data import Samples, UserData, as_batch_loss
from disttrain.worlds.shard_group import BaseShardGroup
from tests.training.federated.consortium.study import NAMES, ended
from tests.training.federated.federating.models import Normalizing, Smoothing, Taught, taught
from tests.training.federated.federating.sites import Net, images_of, train

PLAIN = partial(Net, has_norm=False, dropout=0.0)


def private_model(tmp_path, net=PLAIN, epsilon=3.0, steps=50, loss=F.cross_entropy, **section):
    config = RunConfig.model_validate_json(json.dumps({"federated": {"batch_size": 8} | section}))
    privacy = disttrain.Privacy(epsilon=epsilon, delta=1e-5, file=tmp_path / "budget.json", max_grad_norm=0.5)
    data = UserData(module := net(), as_batch_loss(loss), Samples(images_of("east")), None)
    return PrivateSiteModel(module, [data], config, BaseShardGroup(), privacy, steps), privacy


def clipped_by_hand(rows):
    model, total = PLAIN(), 0
    for image, label in (images_of("east")[[row]] for row in rows):
        gradient = torch.cat(
            [each.flatten() for each in torch.autograd.grad(F.cross_entropy(model(image), label), model.parameters())]
        )
        total = total + gradient * min(1, 0.5 / gradient.norm())
    return total


@pytest.mark.parametrize(("rows", "micro_batch_size"), [([3, 5, 8, 13, 21], None), ([3, 5, 8, 13, 21], 2), ([], None)])
def test_a_gradient_is_the_clipped_sum_of_a_secret_sample_with_noise_and_costs_one_step(tmp_path, rows, micro_batch_size):
    model, _ = private_model(tmp_path, micro_batch_size=micro_batch_size)
    with model.hooked():
        model._sampler = [rows]
        gradients = torch.stack([model.gradient(0, torch.arange(8), 0)[1] for _ in range(50)])
        with pytest.raises(UserError, match="allows no further step"):
            [model.gradient(0, torch.arange(8), 0) for _ in range(5)]
    (spent,) = json.loads((tmp_path / "budget.json").read_text())["spent"]
    assert (spent["sample_rate"], spent["steps"] - 50 < 5) == (8 / 40, True)
    noise = 8 * gradients - clipped_by_hand(rows)
    assert float(noise.std()) == pytest.approx(0.5 * spent["noise_multiplier"], rel=0.06)
    assert float(noise.mean(0).std()) == pytest.approx(0.5 * spent["noise_multiplier"] / 50**0.5, rel=0.4)


def test_without_noise_the_sum_is_exact(tmp_path, monkeypatch):
    monkeypatch.setattr("opacus.optimizers.optimizer._generate_noise", lambda reference, **_: torch.zeros_like(reference))
    model, _ = private_model(tmp_path, micro_batch_size=2)
    with model.hooked():
        model._sampler = [[3, 5, 8]]
        torch.testing.assert_close(8 * model.gradient(0, torch.arange(8), 0)[1], clipped_by_hand([3, 5, 8]))
    assert not vars(model.module.head.weight)


def test_the_runs_keys_decide_neither_samples_nor_noise(tmp_path):
    model, _ = private_model(tmp_path)
    with model.hooked():
        sizes, gradients = [], []
        model.module.register_forward_pre_hook(lambda _, inputs: sizes.append(sizes.pop() + len(inputs[0])))
        for _ in range(20):
            sizes.append(0)
            torch.manual_seed(0)
            gradients.append(model.gradient(0, torch.arange(8), 0)[1])
    assert len(set(sizes)) > 2
    assert not torch.equal(*gradients[:2])


def over_tokens_without_a_count(model, batch):
    tokens = torch.tensor([1.0, 1.0, 1000.0])[batch[1]]
    return (F.cross_entropy(model(batch[0]), batch[1], reduction="none") * tokens).sum() / tokens.sum()


def centred_in_the_batch(model, batch):
    images = batch[0] + 1000 * (batch[1] == 2)[:, None, None, None]
    return F.cross_entropy(model(images - images.mean() / 2), batch[1])


@pytest.mark.parametrize(
    "loss", [torch.nn.CrossEntropyLoss(torch.tensor([1.0, 1.0, 1000.0])), over_tokens_without_a_count, centred_in_the_batch]
)
def test_no_loss_lets_one_row_change_the_sum_by_more_than_its_norm(tmp_path, monkeypatch, loss):
    monkeypatch.setattr("opacus.optimizers.optimizer._generate_noise", lambda reference, **_: torch.zeros_like(reference))
    model, _ = private_model(tmp_path, loss=loss)
    labels, sums = images_of("east").tensors[1], []
    light, heavy = (labels < 2).nonzero()[:, 0].tolist(), (labels == 2).nonzero()[0].tolist()
    with model.hooked():
        for model._sampler in ([light], [light + heavy]):
            sums.append(8 * model.gradient(0, torch.arange(8), 0)[1])
    assert (sums[0] - sums[1]).norm() <= 0.5 + 1e-5


def without_running_statistics():
    model = PLAIN()
    model.blocks[0][1] = torch.nn.BatchNorm2d(4, track_running_stats=False)
    return model


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"net": Net}, "replace BatchNorm"),
        ({"net": without_running_statistics}, "replace BatchNorm"),
        ({"net": Taught, "loss": taught}, r"training changes teacher\.weight.* outside the noisy steps"),
        ({"net": Normalizing}, "training changes shift.* outside the noisy steps"),
        ({"net": Smoothing}, "training changes level outside the noisy steps"),
        ({"algorithm": {"name": "scaffold"}}, "fedavg and its variants"),
        ({"ordering": {"name": "curriculum"}}, "curriculum"),
        ({"epsilon": 1e-3}, "allows no 50 further steps"),
    ],
)
def test_what_would_break_the_bound_is_refused(tmp_path, arguments, message):
    with pytest.raises(UserError, match=message), private_model(tmp_path, **arguments)[0].hooked():
        pass


def test_weights_that_begin_to_move_end_a_private_site_before_its_reply(tmp_path):
    model, _ = private_model(tmp_path, net=partial(Taught, waits=1), loss=taught)
    with model.hooked():
        model.gradient(0, torch.arange(8), 0)
        with pytest.raises(UserError, match=r"training changes teacher\.weight.* outside the noisy steps"):
            model.buffers()


def train_privately(line):
    train(line, "east", net=PLAIN, privacy=disttrain.Privacy(epsilon=8.0, delta=1e-5, file="budget.json"))


def test_the_owner_learns_neither_a_private_sites_size_nor_its_losses(sites):
    owner, east = sites.own(), sites.run("east", partial(train_privately, sites.line_of("east")))
    for each in (owner, *[sites.site(name, net=PLAIN) for name in NAMES[1:]]):
        ended(each)
    assert "ε = 7." in ended(east)
    assert len({sites.summary(place)["weights_sha256"] for place in ("owner", *NAMES)}) == 1
    assert [sorted(each) for each in sites.rounds] == [[0, 1, 2]] * 4
    assert sites.summary("owner")["site_validation"].keys() == {"1", "2"}
    assert sites.summary("east")["validation_loss"] > 0
    status = json.loads(sites.start("owner", "status", sites.owner.text(), "--json").communicate(60)[0])
    assert {each["name"]: each["loss"] is None for each in status["sites"]} == {"east": True, "north": False, "south": False}
    states = States(sites.folder / "owner/runs/study/checkpoints")
    assert states.metadata(states.versions()[0])["samples"] == {"0": 0, "1": 13, "2": 25}
