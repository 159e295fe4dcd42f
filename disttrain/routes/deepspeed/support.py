"""The supported versions and settings of DeepSpeed, and the inner functions that the routes need. All else is refused."""

from collections.abc import Iterator
from functools import reduce
from inspect import signature
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.torch_version import TorchVersion

from disttrain.core.errors import UserError
from disttrain.strategies import DDPConfig, StrategyConfig
from disttrain.strategies.every_step import keeps_a_full_shard

OLDEST = "0.16.8"
NEWEST = "0.20.4"
"""The versions that the tests run."""
LOSES_PASSES = "0.17.6"
ACCUMULATES_AGAIN = "0.18.3"
"""From the first of these versions until before the second, ZeRO-2 without offloading keeps only a step's last pass."""
ACCUMULATES_WITH_OFFLOADING = "0.19.0"
"""Before this version, ZeRO-2 with an offloaded optimizer keeps only a step's first and last pass (DeepSpeed's pull request
7967). It keeps only the last if its config has one pass, and the loop makes more."""
IN_BFLOAT16 = "set bf16.enabled in DeepSpeed's config"
PAGE = "docs/compatibility.md#under-deepspeed"

SUPPORTED_SETTINGS = {
    "allgather_bucket_size", "allgather_partitions", "allgather_sequential", "compute_grad_norm", "cpu_offload",
    "cpu_offload_param", "cpu_offload_use_pin_memory", "elastic_checkpoint", "enable_sanity_checks",
    "gather_16bit_weights_on_model_save", "ignore_unused_parameters", "leaf_module", "load_from_fp32_weights",
    "log_trace_cache_warnings", "max_live_parameters", "max_reuse_distance", "memory_efficient_linear",
    "model_persistence_threshold", "module_granularity_threshold", "offload_optimizer", "offload_param", "overlap_comm",
    "override_module_apply", "param_persistence_threshold", "parameter_alignment", "prefetch_bucket_size", "reduce_bucket_size",
    "round_robin_gradients", "stage", "stage3_gather_fp16_weights_on_model_save", "sub_group_size",
    "use_multi_rank_bucket_allreduce", "zero_hpz_partition_size",
}  # fmt: skip
"""The fields of ``zero_optimization`` that may differ from their defaults. Each stage supports one more."""
ALSO_SUPPORTED = {1: "reduce_scatter", 2: "reduce_scatter", 3: "contiguous_gradients"}
OPTIMIZERS = {"DeepSpeedZeroOptimizer", "DeepSpeedZeroOptimizer_Stage3", "DeepSpeedZeRoOffload"}
"""The last is that of a frozen engine under ZeRO-3."""

AVERAGE_AND_SCATTER = "_DeepSpeedZeroOptimizer_Stage3__avg_scatter_grads"
SEAMS_OF_ALL = ("deepspeed.comm.comm.cdb", "engine.allreduce_gradients", "engine.is_gradient_accumulation_boundary")
SEAMS_OF_FLAT_GROUPS = (
    "deepspeed.runtime.zero.stage_1_and_2.all_gather_dp_groups",
    "optimizer.average_tensor",
    "optimizer.averaged_gradients",
    "optimizer.bit16_groups",
    "optimizer.bit16_groups_flat",
    "optimizer.communication_data_type",
    "optimizer.gradient_accumulation_dtype",
    "optimizer.gradient_reduction_w_predivide",
    "optimizer.independent_gradient_partition_epilogue",
    "optimizer.overlap_comm",
    "optimizer.params_in_partition",
    "optimizer.reduce_independent_p_g_buckets_and_remove_grads",
    "optimizer.reduce_scatter",
)
SEAMS_OF_STAGE_3_WEIGHTS = (
    "deepspeed.comm.allgather_fn",
    "deepspeed.zero.GatheredParameters.__exit__",
    "gatherer.param_coordinator.fetch_sub_module",
    "parameter.all_gather",
    "parameter.all_gather_coalesced",
    "parameter.ds_persist",
    "parameter.ds_secondary_tensor",
    "parameter.ds_status",
    "parameter.ds_tensor",
    "parameter.ds_zero_param_process_group",
    "parameter.partition",
)
SEAMS_OF_STAGE_3_GRADIENTS = (
    "deepspeed.runtime.zero.stage3.reduce_scatter_coalesced",
    f"optimizer.{AVERAGE_AND_SCATTER}",
    "optimizer.averaged_gradients",
    "optimizer.communication_data_type",
    "optimizer.fp16_groups",
    "optimizer.get_fp32_grad_for_param",
    "optimizer.independent_gradient_partition_epilogue",
    "optimizer.micro_step_id",
    "optimizer.partition_grads",
    "optimizer.set_fp32_grad_for_param",
    "optimizer.set_local_grad_for_param",
)


def library() -> str:
    import deepspeed

    return f"DeepSpeed {deepspeed.__version__}"


def installed_version() -> TorchVersion:
    import deepspeed

    return TorchVersion(deepspeed.__version__.partition("+")[0])


def is_a_known_version() -> bool:
    return bool(OLDEST <= installed_version() <= NEWEST)


def average_a_bucket(optimizer: Any, bucket: Tensor) -> None:
    """Lets ZeRO-1 or 2 reduce a ``bucket``. Versions with ``torch_autocast`` also take the dtype in which it travels."""
    takes_a_dtype = len(signature(optimizer.average_tensor).parameters) > 1
    optimizer.average_tensor(bucket, *([bucket.dtype] if takes_a_dtype else []))


def trains(engine: Any) -> bool:
    """Returns False for an engine without an optimizer, such as that of a frozen reference."""
    return engine.basic_optimizer is not None


def gatherer_of(engine: Any) -> Any:
    """Returns the object that gathers the parameters of ZeRO-3's modules. A frozen engine has it in place of an optimizer."""
    return getattr(engine.optimizer, "parameter_offload", engine.optimizer)


def refuse_other_strategies(config: StrategyConfig) -> None:
    if not keeps_a_full_shard(config) and not isinstance(config, DDPConfig):
        what = "strategy.delay=1" if getattr(config, "delay", 0) else config.name
        raise UserError(f"{what} needs the optimizer's step, and DeepSpeed keeps that: use quantized, ef21, econtrol, "
                        "compressed or ddp_cast, without a delay")  # fmt: skip


def refuse_what_needs_a_driver(joins: bool, has_an_optimizer: bool) -> None:
    if joins:
        raise UserError("a program with DeepSpeed cannot join an elastic run: remove join, or use FSDP2 in place of DeepSpeed")
    if has_an_optimizer:
        raise UserError("DeepSpeed keeps its own optimizer, so attach() cannot give it another: remove that optimizer, and "
                        "start the program by `disttrain attach optimizer.name=cosmos`")  # fmt: skip


def refuse_unsupported(engine: Any, keeps_a_copy: bool) -> None:
    """Raises a UserError that names the first setting which is not supported, or a function that this version lacks."""
    try:
        refuse_lost_passes(engine, engine.gradient_accumulation_steps())
        refusal = next(_refusals(engine, keeps_a_copy), None)
        for seam in _seams_of(engine) if refusal is None else ():
            _look_up(seam, engine)
    except AttributeError as error:
        raise UserError(f"{library()} lacks what disttrain needs of it ({error}): install a version from {OLDEST} to {NEWEST}, "
                        "or use the strategy ddp") from None  # fmt: skip
    if refusal is not None:
        what, way_out = refusal
        raise UserError(f"DeepSpeed's {what} is not supported: {way_out}, or use the strategy ddp. See {PAGE}")


def refuse_lost_passes(engine: Any, passes: int) -> None:
    """Refuses a step of so many ``passes`` if DeepSpeed itself would lose the gradients of some.

    The other hosts' sums all arrive in the last pass, so each partition would lose another part of the batch.
    """
    if passes == 1 or engine.zero_optimization_stage() != 2:
        return
    if engine.zero_use_cpu_optimizer():
        case, mended = "stage 2 with offload_optimizer", ACCUMULATES_WITH_OFFLOADING
        loses = installed_version() < mended and (passes > 2 or engine.gradient_accumulation_steps() == 1)
    else:
        case, mended = "stage 2", ACCUMULATES_AGAIN
        loses = LOSES_PASSES <= installed_version() < mended
    if loses:
        raise UserError(f"under {case}, {library()} loses gradients if a step has {passes} passes, also without disttrain: "
                        f"install DeepSpeed {mended} or newer, or set the stage to 1 or 3. See {PAGE}")  # fmt: skip


def _refusals(engine: Any, keeps_a_copy: bool) -> Iterator[tuple[str, str]]:
    """Yields what is not supported, each with its way out."""
    if engine.zero_optimization_stage() == 0:
        yield "zero_optimization.stage=0", "set the stage to 1, which also needs less memory"
    yield from refusals_of_the_layout(engine)
    yield from _refusals_of_zeros_settings(engine, keeps_a_copy)
    yield from _refusals_of_other_settings(engine)
    if type(engine.optimizer).__name__ not in OPTIMIZERS:
        yield type(engine.optimizer).__name__, "remove the setting that selects it"


def refusals_of_the_layout(engine: Any) -> Iterator[tuple[str, str]]:
    for kind in type(engine).__mro__:
        if kind.__module__.startswith("deepspeed.") and kind.__name__ != "DeepSpeedEngine":
            yield kind.__name__, "train without a pipeline and without hybrid_engine"
    if engine.has_moe_layers:
        yield "expert parallelism", "use the model's own experts in place of DeepSpeed's"
    if engine.dp_world_size != dist.get_world_size() or engine.sequence_parallel_size != 1 or engine.mp_world_size != 1:
        yield "tensor or sequence parallelism", "let ZeRO alone divide the work"


def _refusals_of_zeros_settings(engine: Any, keeps_a_copy: bool) -> Iterator[tuple[str, str]]:
    zero = engine._config.zero_config
    supported = SUPPORTED_SETTINGS | {ALSO_SUPPORTED[zero.stage]}
    for name, field in type(zero).model_fields.items():
        if name not in supported and getattr(zero, name) != field.get_default(call_default_factory=True):
            yield f"zero_optimization.{field.alias or name}", "remove that setting"
    for name in ("offload_optimizer", "offload_param"):
        if getattr(getattr(zero, name), "device", "none") == "nvme":
            yield f"{name}.device=nvme", "offload to the cpu"
    if zero.stage == 3 and keeps_a_copy and getattr(zero.offload_param, "device", "none") != "none":
        yield "offload_param with a copy of the weights on the GPUs", "remove it, or set strategy.weight_bits=no_copy"
    if zero.stage == 3 and not keeps_a_copy and zero.zero_hpz_partition_size > 1:  # the run would send more than it does alone
        yield "zero_hpz_partition_size without a copy of the weights", "remove strategy.weight_bits=no_copy"


def _refusals_of_other_settings(engine: Any) -> Iterator[tuple[str, str]]:
    config = engine._config
    model_dtype, accumulation_dtype = engine.get_data_types()
    if engine.zero_optimization_stage() == 1 and model_dtype != accumulation_dtype:
        yield "data_types.grad_accum_dtype under stage 1", "set the stage to 2"
    is_set = {
        "compile.deepcompile": config.compile_config.deepcompile,
        "gradient_predivide_factor": config.gradient_predivide_factor != 1.0,
        "managed_gradient_accumulation": not getattr(config, "managed_gradient_accumulation", True),
        "prescale_gradients": config.prescale_gradients,
        "torch_autocast": getattr(config, "torch_autocast_enabled", False),
    }
    yield from ((name, "remove that setting") for name in is_set if is_set[name])
    if "Muon" in type(engine.basic_optimizer).__name__:
        yield "Muon", "use an optimizer that treats each entry by itself, such as AdamW"


def _seams_of(engine: Any) -> tuple[str, ...]:
    if engine.zero_optimization_stage() < 3:
        return SEAMS_OF_ALL + SEAMS_OF_FLAT_GROUPS
    return SEAMS_OF_ALL + SEAMS_OF_STAGE_3_WEIGHTS + (SEAMS_OF_STAGE_3_GRADIENTS if trains(engine) else ())


def _look_up(seam: str, engine: Any) -> None:
    import deepspeed

    roots = {
        "deepspeed": deepspeed,
        "engine": engine,
        "gatherer": gatherer_of(engine),
        "optimizer": engine.optimizer,
        "parameter": next(engine.parameters()),
    }
    root, *names = seam.split(".")
    reduce(getattr, names, roots[root])
