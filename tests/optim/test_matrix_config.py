"""By config: which parameters are matrices, and what does not fit is said before training."""

import inspect

import pytest
import torch
from torch import nn

from disttrain.core.errors import UserError
from disttrain.optim import COSMOS, SOAP, COSMOSConfig, Muon, MuonConfig, SOAPConfig, build_param_groups
from disttrain.optim.matrices import blocks
from disttrain.optim.precision import ChosenDtype
from tests.optim.small_modules import twins

CONFIGS = {"muon": (MuonConfig, Muon), "soap": (SOAPConfig, SOAP), "cosmos": (COSMOSConfig, COSMOS)}


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(8, 16, bias=False)
        self.out = nn.Linear(8, 8, bias=False)


def shapes(optimizer):
    """What is computed as a matrix, by name."""
    groups = [group for group in optimizer.param_groups if group["algorithm"] != "adamw"]
    names = {p: name for group in groups for name, p in zip(group["param_names"], group["params"], strict=True)}
    return {names[block.parameter] + block.suffix: block.shape for group in groups for block in blocks(group)}


@pytest.mark.parametrize("name", CONFIGS)
def test_a_config_builds_its_class_with_its_own_defaults(name):
    config, kind = CONFIGS[name]
    module, _ = twins()
    optimizer = config().build(module)
    assert type(optimizer) is kind
    settings = config().model_dump()
    own = {key: settings[key] for key in set(settings) - set(config.__mro__[1].model_fields) | {"lr", "weight_decay"}}
    own |= {key: ChosenDtype.on(torch.device("cpu")).dtype for key, value in own.items() if value == "auto"}
    assert own.items() <= optimizer.param_groups[0].items(), "every setting of the config reaches the optimizer"


def test_convolutions_and_experts_are_matrices_on_request():
    module = nn.Sequential(nn.Conv2d(3, 5, 2), nn.Linear(4, 6))
    module.experts = nn.Parameter(torch.zeros(7, 4, 6))
    assert shapes(MuonConfig().build(module)) == {"1.weight": (6, 4)}
    assert shapes(MuonConfig(conv=True, experts=True).build(module)) == {
        "1.weight": (6, 4), "0.weight": (5, 12), "experts": (7, 4, 6),
    }  # fmt: skip


@pytest.mark.parametrize(("split", "expected"), [(2, [(8, 8)] * 2), ((8, 4, 4), [(8, 8), (4, 8), (4, 8)])])
def test_a_fused_matrix_is_split(split, expected):
    found = shapes(COSMOSConfig(split={"*qkv*": split}, rank=4).build(Attention()))
    assert found == {"out.weight": (8, 8)} | {f"qkv.weight.{number}": shape for number, shape in enumerate(expected)}


@pytest.mark.parametrize(
    ("split", "words"),
    [
        ({"*qkv*": 3}, r"qkv\.weight has 16 rows, which split=3 does not divide"),
        ({"*qkv*": (8, 9)}, r"has 16 rows, which split=\(8, 9\) does not divide"),
        ({"*kqv*": 2}, r"split: no matrix is called '\*kqv\*'"),
    ],
)
def test_a_split_that_does_not_fit_is_refused(split, words):
    with pytest.raises(UserError, match=words):
        MuonConfig(split=split).build(Attention())


def test_the_class_takes_a_modules_groups_as_they_are():
    module, _ = twins()
    optimizer = COSMOS(build_param_groups(module), lr=0.1, weight_decay=0.2, rank=2, adamw_lr=0.3, adamw_weight_decay=0.4)
    assert {group["role"]: (group["algorithm"], group["lr"], group["weight_decay"]) for group in optimizer.param_groups} == {
        "matrix": ("cosmos", 0.1, 0.2),
        "embedding": ("adamw", 0.3, 0.0),
        "norm": ("adamw", 0.3, 0.0),
        "bias": ("adamw", 0.3, 0.0),
        "conv": ("adamw", 0.3, 0.4),
    }


def test_help_shows_the_configs_settings_and_an_unknown_one_is_refused():
    parameters = inspect.signature(COSMOS).parameters
    assert next(iter(parameters)) == "params"
    assert (parameters["rank"].default, parameters["adamw_lr"].default) == (64, 2e-3)
    assert not {"name", "roles", "sharding"} & parameters.keys()
    with pytest.raises(TypeError, match="unexpected keyword argument 'rnak'"):
        COSMOS([nn.Parameter(torch.ones(2, 2))], rnak=3)
