"""Trains a case with real DeepSpeed on the imitated machine. DeepSpeed must be on ``PYTHONPATH``: see ``make test-deepspeed``."""

import os
import warnings
from typing import Any

import torch
from torch import nn

import disttrain
from simulations.benchmarks.gpu_step.case import Case
from simulations.benchmarks.gpu_step.machine.devices import CUDA
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.results import END_OF_A_STEP
from simulations.benchmarks.gpu_step.shapes import Shapes
from simulations.benchmarks.gpu_step.trace import Kind


def import_deepspeed() -> None:
    """Must come before the machine is installed. On a GPU, the import would ask for CUDA's compiler."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed
    from deepspeed.accelerator.cuda_accelerator import CUDA_Accelerator

    class ImitatedGpu(CUDA_Accelerator):
        """DeepSpeed takes the local rank for the GPU's number, and the machine's worker has another."""

        def device_name(self, device_index: int | None = None) -> str:
            return str(CUDA)

        def memory_stats(self, device_index: int | None = None) -> dict[str, int]:
            return {}

        def _does_nothing(self, *_: Any, **__: Any) -> None:
            pass

        set_device = range_push = range_pop = _does_nothing

    deepspeed.accelerator.set_accelerator(ImitatedGpu())
    deepspeed.utils.logger.setLevel("ERROR")
    warnings.simplefilter("ignore", FutureWarning)  # it calls collectives by their earlier names
    torch.Tensor.__repr__ = lambda _: "a tensor without values"  # DeepSpeed formats its arguments for a log


def config_of(case: Case) -> dict[str, Any]:
    """Has the sizes that transformers' Trainer chooses for ``auto``."""
    assert isinstance(case.shapes, Shapes)
    width = case.shapes.width
    zero = {
        "stage": case.zero,
        "overlap_comm": True,
        "reduce_bucket_size": width**2,
        "stage3_prefetch_bucket_size": int(0.9 * width**2),
        "stage3_param_persistence_threshold": 10 * width,
    }
    return {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": case.micro_batches,
        "gradient_clipping": 1.0 if case.clips else 0.0,
        "bf16": {"enabled": True},
        "zero_optimization": zero | dict(case.zero_settings),
    }


def engine_for(module: nn.Module, case: Case) -> Any:
    import deepspeed

    optimizer = torch.optim.AdamW([each for each in module.parameters() if each.requires_grad], fused=True)
    engine = deepspeed.initialize(model=module, optimizer=optimizer, config=config_of(case))[0]
    if not case.is_torch_alone:
        disttrain.attach(engine, strategy=case.strategy, **case.settings)
    return engine


def step(case: Case, engine: Any) -> None:
    for _ in range(case.micro_batches):
        RECORDER.phase = "forward"
        loss = engine(torch.empty((), device="cuda", dtype=torch.bfloat16))
        RECORDER.phase = "backward"
        engine.backward(loss)
        RECORDER.phase = "step"
        engine.step()
    RECORDER.launch(Kind.MARK, END_OF_A_STEP, launches=0)
