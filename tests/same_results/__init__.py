"""Compares the results of small trainings at two commits. Begin with `__main__.py`.

`configs.py` and `sites.py` have the trainings. They are written as tests, to use the kit's workers, but only the comparison
runs them.
"""
