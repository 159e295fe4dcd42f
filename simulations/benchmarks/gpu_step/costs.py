"""The costs of this checkout's `gpu_costs.py`. They are loaded by path, because the product may be that of another commit."""

import runpy
from types import SimpleNamespace

from simulations.shared.places import ROOT

COSTS = SimpleNamespace(**runpy.run_path(str(ROOT / "disttrain/strategies/auto/gpu_costs.py")))
