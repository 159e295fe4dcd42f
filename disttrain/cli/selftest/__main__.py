"""One worker of one check, as ``running.py`` starts it: ``python -m disttrain.cli.selftest MODULE:TABLE CHECK DEVICE``."""

import faulthandler
import os
import sys
import traceback
from pkgutil import resolve_name

import torch

from disttrain.cli.selftest.running import TIMEOUT_SECONDS
from disttrain.core.log import write_line
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import leave
from disttrain.worlds.process.start import own_gpu, start_cpu

if __name__ == "__main__":
    table, name, device = sys.argv[1:]
    faulthandler.dump_traceback_later(TIMEOUT_SECONDS - 20)  # so that the report of a hang says where
    start_cpu(1, 1)
    gpu = own_gpu(RankInfo.from_environment()) if device == "cuda" else None
    if gpu is not None:
        torch.cuda.set_device(gpu)
    try:
        write_line(resolve_name(table)[name].run(gpu or torch.device("cpu")))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # at once, or the command's closing lines would push the cause out of the report
    if torch.distributed.is_initialized():  # nccl fails in a worker whose peer has left with a message under way
        torch.distributed.barrier()
    leave(0)
