"""Makes sure that DDP's buckets have the strides of their parameters, and the same ones on all workers.

DDP writes a gradient into its bucket by the strides that the parameter had when the bucket was built, and reads the mean by the
present ones. In between, workers add their buckets entry by entry. So any difference in strides would scramble the gradients.
"""

import torch
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.hashes import checksum
from disttrain.core.log import logger
from disttrain.driver.model_state.whole import WholeWeights
from disttrain.routes.ddp import build_buckets_anew
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import World

FORMATS_DIFFER = (
    "the workers' parameters differ in their memory format, such as channels_last, and DDP needs the same on all. So they are "
    "contiguous from now on: convert the model alike on every worker"
)


def agree_on_strides(weights: WholeWeights, world: World, ddp: DistributedDataParallel | None, are_alike: bool) -> None:
    """Prepares the parameters for DDP, and the script's own ``ddp`` if there is one. All workers must call it.

    If the workers' models are known to be alike (``are_alike``), nothing is sent.
    """
    own = _fingerprint(weights)
    fingerprints = {own}
    if not are_alike:
        gathered = world.gather(torch.tensor([[own]], device="cpu"))
        fingerprints = set(gathered.flatten().tolist())
    if len(fingerprints) > 1:
        weights.make_contiguous()
        if logs_for_host(world):
            logger.warning(FORMATS_DIFFER)
    # The script may have converted the model after it has built DDP, and DDP does not show whether it has.
    if ddp is not None and any(fingerprints):
        build_buckets_anew(ddp)


def _fingerprint(weights: WholeWeights) -> int:
    """Returns a hash of the strides that are not contiguous; 0 if there are none."""
    hashes = [checksum(torch.tensor(p.stride(), device="cpu"), name) for name, p in weights.permuted.items()]
    return sum(hashes) % 2**60  # fits into int64
