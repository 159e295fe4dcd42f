"""The route for DeepSpeed's ZeRO-1, 2 and 3. It hands ZeRO's two collectives to `../shard_exchange/`.

DeepSpeed keeps its engine, its optimizer and its checkpoints, so no driver runs here. It has no public seams. `support.py` lists
the inner functions that we use, and the versions and settings that are supported. Begin with `route.py`.

- ZeRO-3 divides each parameter among all processes. `stage3_gradients.py` and `stage3_weights.py` are for it, and
  `gathered_parameters.py` spares it a broadcast.
- ZeRO-1 and 2 divide the flat vector of each group of parameters, which `flat_groups.py` describes. `flat_gradients.py` and
  `flat_weights.py` are for them. `flat_sums.py` has a host's sums of their gradients, and `streams.py` orders those kernels
  between a model's streams.
- `accumulated.py` notices if a loop changes DeepSpeed's gradients between the passes of a step.
- `backend.py` reaches the collectives that DeepSpeed still makes itself.

DeepSpeed is imported only inside functions, which run once the program has imported it.
"""

from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.admission import admit
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.parameters import check_alike
from disttrain.driver.optimizers.successors import inner_optimizer
from disttrain.driver.stepping import followed
from disttrain.integrations.divided_optimizer import check_the_setting
from disttrain.integrations.request import Request
from disttrain.integrations.unwrapping import (
    SHARDED,
    SHARDS,
    Unwrapped,
    _as_one,
    _nested_optimizers,
    _refuse_a_second_strategy,
    _scaler_of,
    innermost,
    parameter_ids,
    trains_with_deepspeed,
    unwrap,
)
from disttrain.optim.several import SeveralOptimizers, members_of
from disttrain.routes.ddp.inner import check_ddp, ignored_by
from disttrain.routes.fsdp2.inner import check_fsdp

ENGINE = "DeepSpeedEngine"
"""DeepSpeed may not be installed, so its class is known by name."""


def engine_in(model: Any) -> Any:
    """Returns the DeepSpeed engine that ``model`` is, or that Fabric has wrapped in it; else None."""
    if not isinstance(model, nn.Module):
        return None
    inner = getattr(model, "_forward_module", model)
    return inner if any(kind.__name__ == ENGINE for kind in type(inner).__mro__) else None
