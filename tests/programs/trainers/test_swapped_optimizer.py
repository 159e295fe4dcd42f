"""An optimizer that replaces a Trainer's keeps the rate and the decay of each parameter, and the schedule."""

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR, StepLR

import disttrain
from disttrain.core.errors import UserError
from disttrain.optim import AdamWConfig, COSMOSConfig, ImportedOptimizerConfig, MuonConfig, SGDConfig, SOAPConfig, table
from disttrain.optim.several import members_of
from tests.integrations.hosts import callback, digest, llama, quiet
from tests.integrations.trainers import trainer

MATRIX, EMBEDDING, NORM = "model.layers.0.mlp.up_proj.weight", "model.embed_tokens.weight", "model.norm.weight"
TORCHS_MUON = ImportedOptimizerConfig(target="torch.optim:Muon")


@pytest.fixture
def build(tmp_path):
    quiet()
    usual = {"steps": 4, "save_strategy": "no", "learning_rate": 2e-5, "weight_decay": 0.01}
    return lambda **settings: trainer(tmp_path, **usual | settings)


def recipe(each):
    """Returns each parameter's rate and decay, by its name."""
    names = {parameter: name for name, parameter in each.model.named_parameters()}
    return {names[p]: (group["lr"], group["weight_decay"]) for group in each.optimizer.param_groups for p in group["params"]}


def recipes_of_the_steps(each):
    found = []
    each.add_callback(callback(on_pre_optimizer_step=lambda *_: found.append(recipe(each))))
    each.train()
    return found


def layer_by_layer(schedule=None):
    """Returns a model, with an optimizer that has a rate for each layer, and leaves the rest of the model alone."""
    model = llama()
    first, second = model.model.layers
    groups = [{"params": first.parameters(), "lr": 1e-4}, {"params": second.parameters(), "weight_decay": 0.2}]
    optimizer = torch.optim.AdamW(groups, lr=3e-4)
    return {"model": model, "optimizers": (optimizer, schedule and schedule(optimizer))}


@pytest.mark.parametrize("config", [MuonConfig(), COSMOSConfig(), SOAPConfig(), TORCHS_MUON], ids=lambda each: each.name)
def test_every_parameter_has_the_rate_and_the_decay_of_the_trainer_alone_in_every_step(build, config):
    settings = {"warmup_steps": 1, "lr_scheduler_type": "cosine_with_min_lr", "lr_scheduler_kwargs": {"min_lr": 5e-6}}
    each = build(**settings)
    disttrain.attach(each, config, "quantized")
    assert type(members_of(each.optimizer)[0]).__name__ in ("Muon", "COSMOS", "SOAP")
    assert recipes_of_the_steps(each) == recipes_of_the_steps(build(**settings))


@pytest.mark.parametrize("schedule", [None, lambda own: LambdaLR(own, [lambda step: step / 4, lambda step: 1 / (1 + step)])])
def test_the_groups_and_the_schedule_of_a_programs_own_optimizer_stay(build, schedule):
    each = build(parts=layer_by_layer(schedule))
    disttrain.attach(each, MuonConfig(), "quantized")
    assert recipes_of_the_steps(each) == recipes_of_the_steps(build(parts=layer_by_layer(schedule)))
    of_matrices = [number for number, group in enumerate(each.optimizer.param_groups) if "ns_dtype" in group]
    assert each.optimizer.optimizer._auto_dtype.group_numbers == of_matrices == [0, 2]


def test_an_adamw_in_the_place_of_the_same_gives_the_same_weights(build):
    alone, each = build(optim="adamw_torch"), build(optim="adamw_torch")
    disttrain.attach(each, AdamWConfig(betas=(0.9, 0.999)), "quantized")
    alone.train(), each.train()
    assert digest(each.model) == digest(alone.model)


@pytest.mark.parametrize(
    ("optim", "config", "expected"),
    [
        ("adamw_torch", MuonConfig(lr=1e-3), [(1e-3, 0.01), (2e-5, 0.01), (2e-5, 0)]),
        ("adamw_torch", MuonConfig(adamw_lr=2e-3, weight_decay=0.1), [(2e-5, 0.1), (2e-3, 0.01), (2e-3, 0)]),
        ("adamw_torch", MuonConfig(adamw_weight_decay=0.5), [(2e-5, 0.01), (2e-5, 0), (2e-5, 0)]),
        ("adamw_torch", SGDConfig(lr=0.5), [(0.5, 0.01), (0.5, 0.01), (0.5, 0)]),
        ("sgd", MuonConfig(lr=1e-4), [(1e-4, 0.01), (1e-4, 0.01), (1e-4, 0)]),
        ("sgd", SGDConfig(), [(2e-5, 0.01), (2e-5, 0.01), (2e-5, 0)]),
    ],
)
def test_what_is_given_wins(build, optim, config, expected):
    each = build(optim=optim)
    disttrain.attach(each, config, "quantized")
    assert [recipe(each)[name] for name in (MATRIX, EMBEDDING, NORM)] == expected


def test_a_trainer_steps_torchs_muon_and_an_adamw_and_names_their_rates(build, capsys):
    each = build(steps=2)
    exchange = disttrain.attach(each, ImportedOptimizerConfig(target="torch.optim:Muon", lr=0.01), "thin_link")
    assert {(row.optimizer, row.lr) for row in table(each.optimizer)} == {("Muon", 0.01), ("AdamW", 2e-5)}
    assert "with its schedule, lr=2e-05 to 0.01 and weight_decay=0 to 0.01" in capsys.readouterr().err
    before = [parameter.clone() for parameter in each.model.parameters()]
    each.train()
    assert exchange.attached.counts.steps == 2
    assert not any(map(torch.equal, before, each.model.parameters()))


def with_a_tensor_of_its_own():
    parts = layer_by_layer()
    parts["optimizers"][0].add_param_group({"params": [torch.nn.Parameter(torch.ones(1))]})
    return {"parts": parts}


@pytest.mark.parametrize(
    ("settings", "config", "message"),
    [
        (lambda: {"optim": "sgd"}, COSMOSConfig(), "cosmos replaces SGD, whose learning rate does not suit it: set optimizer.lr"),
        (dict, SGDConfig(), "sgd replaces AdamW, whose learning rate does not suit it"),
        (lambda: {"parts": layer_by_layer(lambda own: StepLR(own, 2))}, MuonConfig(), "StepLR is bound to its AdamW"),
        (with_a_tensor_of_its_own, MuonConfig(), "not the model's parameters"),
    ],
)
def test_what_cannot_be_kept_is_refused(build, settings, config, message):
    with pytest.raises(UserError, match=message):
        disttrain.attach(build(**settings()), config, "quantized")


@pytest.mark.parametrize("is_of_version_0_5", [False, True])
def test_a_resumed_run_keeps_its_groups_and_their_rates(build, tmp_path, is_of_version_0_5):
    def with_a_matrix_that_does_not_decay(**settings):
        each = build(**settings)
        each.get_decay_parameter_names = lambda model: [name for name, _ in model.named_parameters() if name != MATRIX]
        return each

    whole, resumed = with_a_matrix_that_does_not_decay(save_strategy="steps", save_steps=2), with_a_matrix_that_does_not_decay()
    if is_of_version_0_5:
        whole.optimizer = MuonConfig().build(whole.model)
    disttrain.attach(whole, None if is_of_version_0_5 else MuonConfig(), "quantized")
    whole.train()
    disttrain.attach(resumed, MuonConfig(), "quantized")
    resumed.train(resume_from_checkpoint=str(tmp_path / "checkpoint-2"))
    assert digest(resumed.model) == digest(whole.model)
    assert recipe(resumed)[MATRIX][1] == (0.1 if is_of_version_0_5 else 0)
