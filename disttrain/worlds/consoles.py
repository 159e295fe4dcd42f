"""Says which processes print, so that each console shows a message once."""

import os

import torch.distributed as dist


def is_a_ray_worker() -> bool:
    """Ray sets this variable. Its actors mostly have the local rank 0, because each sees one GPU."""
    return "RAY_RAYLET_PID" in os.environ


def speaks_for_its_host() -> bool:
    """Each host may have a console of its own, but Ray's actors share their driver's."""
    if is_a_ray_worker() and dist.is_initialized():
        return dist.get_rank() == 0
    return os.environ.get("LOCAL_RANK", "0") == "0"
