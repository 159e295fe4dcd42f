"""The kernels compile for real GPUs, into instructions that keep decoding exact. The interpreter shows neither."""

import json
import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.compression.with_triton import assembly
from tests.fake_cuda import ROOT

INEXACT = r"\b(?:fma\.\S+|mad\S*\.f32|(?:mul|add)\.f32|\S+\.ftz\S*|v_(?:pk_)?(?:fma|mac|mad)\w*_f(?:32|16))"
"""Multiply-adds, products and sums that ptxas may still fuse because they name no rounding, and flushing of denormals."""
OF_AN_INTEGER_DIVISION = r"v_fmamk_f32 .*0x[4c]f800000.*"
"""AMD's GPUs divide integers of 64 bits by way of products with ±2³². The quotient is exact."""


@pytest.mark.parametrize("target", assembly.TARGETS)
def test_the_kernels_compile_once_for_all_sizes_and_addresses(target, tmp_path):
    variables = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-m", assembly.__name__, target], env=variables, cwd=ROOT, capture_output=True, text=True
    )
    if "ROCm linker" in done.stderr:
        pytest.skip("this Triton brings no linker for AMD's GPUs")
    assert done.returncode == 0, done.stderr
    kernels = json.loads(done.stdout)
    for_gradients = {f"row_column.{name}": 4 for name in ("encode", "decode", "copy")}
    for_weights = {f"exact.{name}": len(assembly.EXACT_DTYPES[target]) for name in ("measure", "encode", "decode")}
    assert Counter(name for name, _ in kernels) == for_gradients | for_weights
    for name, text in kernels:
        assert target in text
        assert not re.findall(r"[._]f64|__nv_pow|ocml_pow", text)
        if name == "row_column.decode":
            assert re.search(r"mul\.rn\.f32|mul_f32", text)
            assert not re.findall(INEXACT, re.sub(OF_AN_INTEGER_DIVISION, "", text))
