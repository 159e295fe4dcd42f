"""Watches from outside how much of the GPUs' memory a run takes, with CUDA's contexts and nccl's buffers."""

import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Sequence

QUERY = ("nvidia-smi", "--query-gpu=index,uuid,memory.used", "--format=csv,noheader,nounits", "--loop-ms=200")


class GpuMemory:
    """Samples the memory in use on some ``gpus``, from now until :meth:`stop`. Without ``nvidia-smi``, it sees none."""

    def __init__(self, gpus: Sequence[str]) -> None:
        self._gpus = set(gpus)
        self._samples = tempfile.TemporaryFile("w+")  # noqa: SIM115
        self._sampler = None
        if gpus and shutil.which(QUERY[0]):
            self._sampler = subprocess.Popen(QUERY, stdin=subprocess.DEVNULL, stdout=self._samples, stderr=subprocess.DEVNULL)

    def stop(self) -> int:
        """Returns the sum of the bytes by which each GPU's peak has exceeded its lowest sample."""
        if self._sampler is not None:
            self._sampler.terminate()
            self._sampler.wait()
        used = defaultdict[str, list[int]](list)
        with self._samples as samples:
            samples.seek(0)
            for *names, mebibytes in (line[:-1].split(", ") for line in samples if line.endswith("\n")):
                if mebibytes.isdecimal() and not self._gpus.isdisjoint(names):
                    used[names[0]].append(int(mebibytes))
        return 2**20 * sum(max(each) - min(each) for each in used.values())
