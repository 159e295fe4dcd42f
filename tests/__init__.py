"""Settings that must come before the import of torch and numpy, in pytest and in the kit's server."""

import gc
import os

gc.set_threshold(50_000)  # the collector would visit the million objects of torch and transformers again and again
os.environ["OMP_NUM_THREADS"] = "1"  # threads that share a core with other tests spin while they wait for each other
