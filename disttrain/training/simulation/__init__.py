"""Simulates many workers in one process, as rows of tensors, with the same strategies and data and bitwise identical results."""
