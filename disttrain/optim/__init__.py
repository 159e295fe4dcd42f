"""Optimizers and learning-rate schedules."""

from disttrain.optim.base import ROLES, GroupRow, OptimizerConfig, build_param_groups, optimizers, table
from disttrain.optim.cosmos import COSMOS, COSMOSConfig
from disttrain.optim.matrix_optimizer import MatrixOptimizer
from disttrain.optim.muon import Muon, MuonConfig
from disttrain.optim.schedules import ConstantConfig, CosineConfig, ScheduleConfig, WSDConfig, schedules
from disttrain.optim.soap import SOAP, SOAPConfig
from disttrain.optim.torch_optimizers import AdamWConfig, ImportedOptimizerConfig, SGDConfig

ImportedConfig = ImportedOptimizerConfig

__all__ = [
    "COSMOS",
    "ROLES",
    "SOAP",
    "AdamWConfig",
    "COSMOSConfig",
    "ConstantConfig",
    "CosineConfig",
    "GroupRow",
    "ImportedConfig",
    "MatrixOptimizer",
    "Muon",
    "MuonConfig",
    "OptimizerConfig",
    "SGDConfig",
    "SOAPConfig",
    "ScheduleConfig",
    "WSDConfig",
    "build_param_groups",
    "optimizers",
    "schedules",
    "table",
]
