import numpy as np
import pytest

from tests.compression.fused import gpu_for_kernels


@pytest.fixture
def gpu():
    with gpu_for_kernels() as fake, np.errstate(all="ignore"):  # the interpreter computes with numpy, which warns of NaN
        yield fake
