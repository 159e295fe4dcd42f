"""A GPU's step without a GPU: runs the product's real step for the first worker of a cluster, and models its time.

    result = measure(Case("llama-1b", hosts=8, strategy="econtrol", settings={"delay": 1}), links=[10])
    result.counts.launches["exchange"], result.counts.early_reads, result.times[10].step_seconds
    result.memory.reserved_per_parameter(10), result.own_communicators, result.threads_on_other_gpus
    sanitize(Case(strategy="co2")).races

Begin with `case.py` and `results.py`, which have what goes in and what comes out. `server.py` gives each case a process, in which
`training.py` trains the stand-in of `model.py`. The folder `machine/` imitates the GPU and the cluster, and writes a trace
(`trace.py`). `timeline.py` replays that for each link, and `memory.py` its allocations by the rules of `allocator.py`.
`sanitizer.py` looks for races in it. `cells.py` measures a case in six usual clusters.
"""

from simulations.benchmarks.gpu_step.case import PLAIN_DDP, TORCH, Case
from simulations.benchmarks.gpu_step.cells import CELLS, measure_cells
from simulations.benchmarks.gpu_step.client import CaseFailed, measure, sanitize
from simulations.benchmarks.gpu_step.shapes import Shapes

__all__ = ["CELLS", "PLAIN_DDP", "TORCH", "Case", "CaseFailed", "Shapes", "measure", "measure_cells", "sanitize"]
