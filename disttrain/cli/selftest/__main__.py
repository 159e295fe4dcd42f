"""One worker of one check, as ``running.py`` starts it: ``python -m disttrain.cli.selftest CHECK DEVICE``."""

import sys

import torch

from disttrain.cli.selftest.checks import CHECKS
from disttrain.core.log import write_line
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import leave
from disttrain.worlds.process.start import own_gpu, start_cpu

if __name__ == "__main__":
    start_cpu(1, 1)
    gpu = own_gpu(RankInfo.from_environment()) if sys.argv[2] == "cuda" else None
    if gpu is not None:
        torch.cuda.set_device(gpu)
    write_line(CHECKS[sys.argv[1]].run(gpu or torch.device("cpu")))
    leave(0)
