"""Optimizers and learning-rate schedules. Muon, SOAP and COSMOS are torch optimizers that also work without the rest.

Begin with ``base.py``, which sorts parameters into groups and has the base of all optimizers' configs. ``torch_optimizers.py``
has the configs of AdamW, SGD and imported classes, and ``schedules.py`` the schedules. ``several.py`` makes several
optimizers act as one, ``probing.py`` steps a small copy of an imported one, and ``swapping.py`` lets one replace another.

``muon.py``, ``soap.py`` and ``cosmos.py`` hold only their mathematics. Their common step loop is in ``matrix_optimizer.py``,
which uses ``matrices.py`` to find the matrices, ``matrix_stacks.py`` to batch them, ``host_sharding.py`` and ``owned_state.py``
to divide them among a host's workers, ``sharded_matrices.py`` under FSDP, and ``wide_adamw.py`` for other parameters.
"""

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
