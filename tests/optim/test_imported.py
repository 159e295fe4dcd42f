"""Any optimizer class by its import path, checked before anything is built."""

import pytest
import torch

from disttrain.core.errors import UserError
from disttrain.optim import ImportedOptimizerConfig, table
from disttrain.optim.several import SeveralOptimizers
from tests.optim.small_modules import same_parameters, split, tiny, train, twins


class Sign(torch.optim.Optimizer):
    """w ← w − lr·sign(g), with an option that only ``**kwargs`` take."""

    def __init__(self, params, lr, **kwargs):
        super().__init__(params, {"lr": lr, **kwargs})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.mul_(1 - group.get("weight_decay", 0.0))
                parameter.sub_(parameter.grad.sign(), alpha=group["lr"])


class NoRate(torch.optim.Optimizer):
    def __init__(self, params, rate=1.0):
        super().__init__(params, {"rate": rate})


class NotOne:
    pass


def test_an_imported_optimizer_is_the_class_itself_with_our_decay():
    ours, theirs = twins()
    config = ImportedOptimizerConfig(target="torch.optim:Adafactor", lr=0.02, arguments={"weight_decay": 0.2, "d": 2.0})
    decaying, spared = split(theirs, "matrix", "conv")
    groups = [{"params": decaying}, {"params": spared, "weight_decay": 0.0}]
    by_hand = torch.optim.Adafactor(groups, lr=0.02, weight_decay=0.2, d=2.0)
    assert same_parameters(train(ours, config.build(ours)), train(theirs, by_hand))


def test_a_class_without_weight_decay_gets_all_parameters_in_one_group():
    module = tiny()
    (row,) = table(ImportedOptimizerConfig(target="torch.optim:LBFGS", lr=0.5).build(module))
    assert (row.group, row.optimizer, row.tensors, row.lr) == ("all", "LBFGS", 12, 0.5)


def test_arguments_of_a_class_with_kwargs_are_passed_on():
    ours, theirs = twins()
    config = ImportedOptimizerConfig(target=f"{__name__}:Sign", lr=0.02, arguments={"weight_decay": 0.1})
    decaying, spared = split(theirs, "matrix", "conv")
    by_hand = Sign([{"params": decaying, "weight_decay": 0.1}, {"params": spared}], lr=0.02)
    assert same_parameters(train(ours, config.build(ours)), train(theirs, by_hand))


def test_a_config_file_says_where_the_class_is():
    text = '{"name": "import", "target": "torch.optim:RAdam", "arguments": {"betas": [0.5, 0.6]}}'
    optimizer = ImportedOptimizerConfig.model_validate_json(text).build(tiny())
    assert isinstance(optimizer, torch.optim.RAdam)
    assert tuple(optimizer.defaults["betas"]) == (0.5, 0.6)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"target": "torch.optim.Adafactor"}, "torch.optim:Adafactor"),
        ({"target": "torch.optim:Adafaktor"}, "did you mean .Adafactor."),
        ({"target": "no_such_package:Adam"}, "cannot be imported"),
        ({"target": f"{__name__}:NotOne"}, r"is <class '.*NotOne'>, not a subclass of torch\.optim\.Optimizer"),
        ({"target": "math:pi"}, r"is 3\.14.*, not a subclass"),
        ({"target": "torch.optim:AdamW", "arguments": {"beta": 0.9}}, "no argument 'beta'; did you mean \"betas\""),
        ({"target": "torch.optim:AdamW", "arguments": {"zzz": 1}}, "no argument 'zzz'; it takes lr, betas, eps"),
        ({"target": "torch.optim:AdamW", "arguments": {"lr": 0.1}}, r"set by optimizer\.lr"),
        ({"target": "torch.optim:AdamW", "arguments": {"params": []}}, "no argument 'params'"),
        ({"target": f"{__name__}:NoRate"}, "no argument 'lr'; it takes rate"),
    ],
)
def test_mistakes_are_refused_with_the_reason(settings, reason):
    with pytest.raises(ValueError, match=reason):
        ImportedOptimizerConfig(**settings)


def test_a_class_for_matrices_gets_them_and_an_adamw_gets_the_rest():
    ours, theirs = twins()
    optimizer = ImportedOptimizerConfig(target="torch.optim:Muon", lr=0.02).build(ours)
    matrices, _ = split(theirs, "matrix")
    decaying, _ = split(theirs, "conv", "head", "other")
    spared, _ = split(theirs, "embedding", "norm", "bias")
    rest = torch.optim.AdamW([{"params": decaying}, {"params": spared, "weight_decay": 0.0}], 2e-3, (0.9, 0.95), weight_decay=0.1)
    by_hand = SeveralOptimizers([torch.optim.Muon(matrices, lr=0.02), rest])
    assert same_parameters(train(ours, optimizer), train(theirs, by_hand))
    assert {(row.group == "matrix", row.optimizer, row.lr) for row in table(optimizer)} == {
        (True, "Muon", 0.02),
        (False, "AdamW", 0.002),
    }


def test_a_rate_for_adamw_gives_any_class_only_the_matrices():
    first, *rest = table(ImportedOptimizerConfig(target=f"{__name__}:Sign", adamw_lr=0.3).build(tiny()))
    assert (first.group, first.optimizer) == ("matrix", "Sign")
    assert {(row.optimizer, row.lr) for row in rest} == {("AdamW", 0.3)}


def test_a_class_for_matrices_is_refused_for_a_model_without_any():
    with pytest.raises(UserError, match=r"no weight matrix for torch\.optim:Muon; use optimizer\.name=adamw"):
        ImportedOptimizerConfig(target="torch.optim:Muon").build(torch.nn.LayerNorm(4))
