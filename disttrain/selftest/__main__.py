"""One worker of one check, as ``running.py`` starts it: ``python -m disttrain.selftest CHECK DEVICE``."""

import sys

import torch

from disttrain.process.rank_info import RankInfo
from disttrain.process.shutdown import leave
from disttrain.process.start import own_gpu, start_cpu
from disttrain.selftest.checks import CHECKS

if __name__ == "__main__":
    start_cpu(1, 1)
    gpu = own_gpu(RankInfo.from_environment()) if sys.argv[2] == "cuda" else None
    if gpu is not None:
        torch.cuda.set_device(gpu)
    print(CHECKS[sys.argv[1]].run(gpu or torch.device("cpu")), flush=True)
    leave(0)
