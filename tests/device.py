"""The device on which the tests of `on_a_gpu.txt` compute: a real GPU under ``make test-gpu``, and otherwise the CPU."""

import os
import sys

import torch

DEVICE = torch.device(os.environ.get("DISTTRAIN_TEST_DEVICE", "cpu"))
ON_A_GPU = DEVICE.type == "cuda"

if __name__ == "__main__" and not torch.cuda.is_available():
    sys.exit(f"make test-gpu needs a GPU with CUDA, and the torch of {sys.executable} finds none: `disttrain doctor` says why")
