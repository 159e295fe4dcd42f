"""Measures on one real GPU. Begin with `__main__.py`."""
