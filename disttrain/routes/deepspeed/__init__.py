"""The route for DeepSpeed's ZeRO-1, 2 and 3. It hands ZeRO's two collectives to `../shard_exchange/`.

DeepSpeed keeps its engine, its optimizer and its checkpoints, so no driver runs here. It has no public seams. `support.py` lists
the inner functions that we use, and the versions and settings that are supported. Begin with `route.py`.

- ZeRO-3 divides each parameter among all processes. `stage3_gradients.py` and `stage3_weights.py` are for it, and
  `gathered_parameters.py` spares it a broadcast.
- ZeRO-1 and 2 divide the flat vector of each group of parameters, which `flat_groups.py` describes. `flat_gradients.py` and
  `flat_weights.py` are for them. `flat_sums.py` has a host's sums of their gradients, and `streams.py` orders those kernels
  between a model's streams.
- `secondary_shards.py` turns off hpZ, whose job the host's copy does.
- `accumulated.py` notices if a loop changes DeepSpeed's gradients between the passes of a step.
- `backend.py` reaches the collectives that DeepSpeed still makes itself.

DeepSpeed is imported only inside functions, which run once the program has imported it.
"""

from typing import Any

from torch import Tensor, nn

ENGINE = "DeepSpeedEngine"
"""DeepSpeed may not be installed, so its class is known by name."""


def engine_in(model: Any) -> Any:
    """Returns the DeepSpeed engine that ``model`` is, or that Fabric has wrapped in it; else None."""
    if not isinstance(model, nn.Module):
        return None
    inner = getattr(model, "_forward_module", model)
    return inner if any(kind.__name__ == ENGINE for kind in type(inner).__mro__) else None


def whole_shape(parameter: Tensor) -> tuple[int, ...]:
    """Returns the shape of any parameter. ZeRO-3 leaves its parameters empty between their passes."""
    return tuple(getattr(parameter, "ds_shape", parameter.shape))
