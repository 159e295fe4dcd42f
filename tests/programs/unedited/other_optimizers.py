"""The rules that a program's AdamW can get, each with its plain reference."""

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from disttrain.optim import COSMOSConfig, MuonConfig
from disttrain.programs.unedited.other_optimizer import OtherOptimizer
from disttrain.routes.base import RouteSetup
from disttrain.strategies import QuantizedConfig
from tests.reference.cosmos import ReferenceCosmos
from tests.reference.muon import ReferenceMuon

LR, DECAY, BETA = 0.01, 0.05, 0.9
RULES = {
    "cosmos": (
        COSMOSConfig(rank=3, ns_dtype="float64"),
        lambda weight: ReferenceCosmos(weight, lr=LR, lr_ratio=0.4, betas=(BETA, 0.95), rank=3, weight_decay=DECAY),
    ),
    "muon": (MuonConfig(ns_dtype="float64"), lambda weight: ReferenceMuon(weight, lr=LR, momentum=BETA, weight_decay=DECAY)),
}


@contextmanager
def other_optimizer(config, *models):
    with ExitStack() as undo, patch("sys.excepthook"):
        other = OtherOptimizer(config, RouteSetup(QuantizedConfig()), lambda: False, undo)
        for model in models:
            other.meet(model)
        yield other
