"""Tests of the fused kernels that need Triton, and no GPU. They are in no tier: `make test-triton` runs them."""
