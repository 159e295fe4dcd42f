"""Eight real sites under disttrain and under Flower. `__main__.py` says how to run it."""
