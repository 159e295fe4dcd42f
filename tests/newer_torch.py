"""Options that only newer versions of torch have, for the models of the tests. `make test-newest` runs their tests."""

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard


def needs_torch(version, feature):
    return pytest.mark.skipif(torch.__version__ < version, reason=f"torch has {feature} from {version} on")


def with_wide_gradients(module, **options):
    """FSDP moves the first expert behind the second in its buffer, whose dtype depends on whether a pass has used the first."""
    for parameter in module.experts[0].parameters() if hasattr(module, "experts") else ():
        parameter.grad_dtype = torch.float64
    fully_shard(module, **options)


def with_narrow_gradients(module, **options):
    """The same with the usual dtypes: only the first expert's gradients stay in float32."""
    for parameter in [*module.norm.parameters(), *module.experts[1].parameters()] if hasattr(module, "experts") else ():
        parameter.grad_dtype = torch.bfloat16
    fully_shard(module, **options)


def with_norms_in_float32(module, **options):
    norms = set(module.norm.parameters()) if hasattr(module, "norm") else set()
    policy = MixedPrecisionPolicy(
        torch.bfloat16, torch.float32, param_dtype_override_fn=lambda each: torch.float32 if each in norms else None
    )
    fully_shard(module, **options | {"mp_policy": policy})


def by_uneven_columns(module, **options):
    fully_shard(module, shard_placement_fn=lambda each: Shard(1) if each.ndim == 2 else None, **options)
