"""Estimates the memory that a worker needs, part by part, and whether that fits into a GPU."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from disttrain.cli.planning import activations
from disttrain.cli.planning.messages import temporary_bytes
from disttrain.cli.planning.trial import Trial
from disttrain.config import RunConfig
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.formatting import readable_bytes
from disttrain.core.modules import train_only
from disttrain.optim.cosmos import COSMOS, STACK_BYTES_PER_ENTRY, COSMOSConfig
from disttrain.recording.display import Display
from disttrain.routes.fsdp2.building import blocks_of
from disttrain.simulation.memory import activation_bytes, state_bytes
from disttrain.tasks.data.base import PairTask, Task, TokenTask
from disttrain.tasks.models import HuggingFaceConfig, four_bits, recomputation
from disttrain.training.builtin_loop.footprint import divided, gathered_bytes, kept_bytes
from disttrain.worlds.process_groups import COMMUNICATOR_BYTES

RESERVE_SHARE, RESERVE_BYTES = 0.1, 1_000_000_000
"""The reserve for fragmentation, and for the libraries themselves, such as CUDA's context."""
MOST_DEVICES = 64
"""The most devices that a plan recommends for one sharded worker."""


class MemoryItem(NamedTuple):
    size: int | None
    """Bytes; None if they are not known."""
    origin: str
    """The note in the table on how the size was found: measured, counted or estimated."""


class MemoryEstimate(NamedTuple):
    """The memory of one worker on ``device``. ``remedies`` are the settings that would lower it, the most harmless first."""

    parts: dict[str, MemoryItem]
    device: torch.device
    remedies: list[str]
    rows: int = 1
    """The samples of a pass."""
    gathered: int = 0
    """The bytes that each process would hold whole if the model were sharded."""
    kept: int = 0
    """The further bytes that a strategy would need if the model were sharded, for its copy of the trained parameters."""
    copies: int = 0
    """The bytes of the activations that are autocast's copies of weights. Fewer samples do not lower them."""
    sharded_copies: int = 0
    """The bytes of autocast's copies in each process, if the model were sharded."""
    by_parts: int = 0
    """The entries of the gradients, if the processes of a sharded model would each send their own part."""
    sharded_stack: MemoryItem | None = None
    """The optimizer's temporaries in each process, if the model were sharded."""

    @property
    def total(self) -> int:
        return sum(part.size or 0 for part in self.parts.values())

    @property
    def with_reserve(self) -> int:
        return round(self.total * (1 + RESERVE_SHARE)) + RESERVE_BYTES

    def sharded(self, devices: int, hosts: int = 1) -> "MemoryEstimate":
        """Returns the memory of each device, if ``devices`` divide this worker's samples, and those of ``hosts`` its model."""
        parts = {
            name: MemoryItem(size and divided(size, hosts * devices), f"{origin}; 1/{hosts * devices} of it")
            for name, (size, origin) in self.parts.items()
            if name != "activations"
        }
        if "nccl" in parts:  # every device has all of that
            parts["nccl"] = self.parts["nccl"]
        if self.by_parts:
            parts["message"] = MemoryItem(temporary_bytes(self.by_parts, devices, is_sharded=True), "estimated: its temporaries")
        if self.sharded_stack is not None:
            parts["stack"] = self.sharded_stack
        parts["gathered"] = MemoryItem(self.gathered, "counted: two blocks and all outside the blocks, with gradients")
        (size, origin), rows = self.parts["activations"], divided(self.rows, devices)
        if self.sharded_copies:
            parts["16-bit copies"] = MemoryItem(
                self.sharded_copies, "counted: autocast's, of one block and all outside the blocks"
            )
        size = size and max(0, size - self.copies) * rows // self.rows
        parts["activations"] = MemoryItem(size, origin + f"; {rows} of them here" * (rows < self.rows))
        remedies = [fix for fix in self.remedies if rows > 1 or "gradient_accumulation" not in fix]
        return self._replace(parts=parts, remedies=remedies, rows=rows)

    def with_samples_of(self, devices: int) -> "MemoryEstimate":
        """Returns the memory with the samples of so many devices, which :meth:`sharded` would divide again."""
        size, origin = self.parts["activations"]
        activations = MemoryItem(size and self.copies + devices * (size - self.copies), origin)
        return self._replace(parts=self.parts | {"activations": activations}, rows=devices * self.rows)

    def devices_for(self, capacity: int) -> int | None:
        """Returns the fewest devices among which a sharded model fits with its reserve; None if no number is enough."""
        return next((each for each in range(2, MOST_DEVICES + 1) if self.sharded(each).with_reserve <= capacity), None)

    def with_strategy(self, name: str, size: int) -> "MemoryEstimate":
        return self.with_part("strategy", MemoryItem(size, f"estimated for {name}"))

    def with_communicators(self, number: int) -> "MemoryEstimate":
        if not number:
            return self
        origin = f"assumed: {readable_bytes(COMMUNICATOR_BYTES)} for each communicator of the strategy"
        return self.with_part("nccl", MemoryItem(number * COMMUNICATOR_BYTES, origin))

    def with_part(self, name: str, item: MemoryItem) -> "MemoryEstimate":
        parts = dict(self.parts)
        last = {"activations": parts.pop("activations")}
        return self._replace(parts=parts | {name: item} | last)

    def verdict(self, capacity: int) -> str:
        """Says whether all fits into ``capacity`` bytes, with a reserve."""
        needed, room = self.with_reserve, readable_bytes(capacity)
        reserve = f"{readable_bytes(needed)} with a reserve of {100 * RESERVE_SHARE:g} % and {readable_bytes(RESERVE_BYTES)}"
        remedies = f"; to need less, {', or '.join(self.remedies)}"
        if self.total > capacity:
            return f"no: {readable_bytes(self.total)} are more than {room}{remedies}"
        if needed > capacity:
            return f"perhaps: {readable_bytes(self.total)} are less than {room}, but it is {reserve}{remedies}"
        if self.parts["activations"].size is None:
            return f"if the activations need less than {readable_bytes(capacity - needed)}: all else is {reserve}, of {room}"
        return f"yes: {reserve}, of {room}"

    def show(
        self, display: Display, capacity: int | None, workers: int, devices: int | None = None, kind: str = "worker"
    ) -> None:
        place = "a GPU" if self.device.type == "cuda" else "a CPU"
        alone = ". For one machine with the whole batch, add --workers 1" * (workers > 1 and kind == "worker")
        whom = f"each of {workers} {kind}s" if workers > 1 else "one worker"
        if devices is not None:
            whom, alone = f"each of the {devices} devices that share a model", ""
        display.announce({"memory": f"{readable_bytes(self.total)} for {whom}, on {place}{alone}"})
        sizes = {name: "?" if part.size is None else readable_bytes(part.size) for name, part in self.parts.items()}
        display.table(("part", "memory", "origin"), [(name, sizes[name], part.origin) for name, part in self.parts.items()])
        display.announce(
            {"fits": "to check that, give a card's memory, as in --memory 24GB" if capacity is None else self.verdict(capacity)}
        )


def outline_of(config: RunConfig, task: Callable[[], Task], device: torch.device) -> nn.Module:
    """Returns the model's *outline*: the module as a worker on ``device`` would have it, but on the meta device."""
    with users_mistakes():
        module = config.model.outline_for(task, device)
        if config.training.trainable:
            train_only(module, config.training.trainable)
    return module


def estimate_from_trial(trial: Trial, device: torch.device) -> MemoryEstimate:
    """Returns the memory estimate from a trial that has made some steps.

    If ``device`` is of another type than the trial's, a pretrained model has other defaults there, so its outline is used.
    """
    config, module = trial.config, trial.attached.module
    is_alike = device.type == trial.batch[0].device.type or not isinstance(config.model, HuggingFaceConfig)
    optimizer = MemoryItem(state_bytes(trial.attached.optimizer), "measured")
    if is_alike:
        kept = activation_bytes(module, trial.objective, trial.batch, trial.autocast)
        memory = _memory(config, module, trial.task, trial.rows, device, optimizer, kept)
    else:
        memory = _memory(config, outline_of(config, lambda: trial.task, device), trial.task, trial.rows, device, optimizer)
    return _with_stack(memory, trial.attached.optimizer)


def estimate_from_outline(
    config: RunConfig, module: nn.Module, task: Callable[[], Task], workers: int, device: torch.device
) -> MemoryEstimate:
    """Returns the memory estimate of a ``module`` on the meta device.

    Calls ``task`` only if the config has no sequence length.
    """
    rows = -(-config.training.batch_size // (workers * config.training.gradient_accumulation))
    length = getattr(config.data, "sequence_length", None)
    sizes = task() if length is None else (PairTask if config.objective.num_references else TokenTask)(1, length)
    memory = _memory(config, module, sizes, rows, device, _optimizer_of(config, module))
    if isinstance(config.optimizer, COSMOSConfig):  # a user's optimizer may fail on the meta device
        return _with_stack(memory, config.optimizer.build(module))
    return memory


def _memory(
    config: RunConfig,
    module: nn.Module,
    task: Task,
    rows: int,
    device: torch.device,
    optimizer: MemoryItem,
    kept: int | None = None,
) -> MemoryEstimate:
    """Adds up the parts. ``kept`` is the number of bytes that a forward pass has saved for backward, if that was measured."""
    trained = sum(each.nbytes for each in module.parameters() if each.requires_grad)
    frozen = sum(each.nbytes for each in module.parameters() if not each.requires_grad)
    references = config.objective.num_references
    shares_base = getattr(config.model, "path", None) is not None
    parts = {
        "base": MemoryItem(frozen, f"counted: frozen, in {four_bits.formats_of(module)}"),
        "weights": MemoryItem(trained + sum(each.nbytes for each in module.buffers()), "counted: trained"),
        "reference": MemoryItem(references * (trained + frozen * (not shares_base)), "counted: what the objective compares with"),
        "gradients": MemoryItem(trained, "counted"),
        "optimizer": optimizer,
        "activations": _activations_of(config, module, task, rows, device, kept),
    }
    parts = {name: part for name, part in parts.items() if part.size or name not in ("base", "reference")}
    memory = MemoryEstimate(
        parts, device, _remedies(config, module, rows, frozen), rows, gathered_bytes(module), kept_bytes(module)
    )
    if not has_autocast(config, device):
        return memory
    copies = activations.copied_bytes(module, filter(recomputation.is_recomputed, module.modules()))
    return memory._replace(copies=copies, sharded_copies=activations.copied_bytes(module, blocks_of(module)))


def _with_stack(memory: MemoryEstimate, optimizer: Optimizer) -> MemoryEstimate:
    """Adds the temporaries of COSMOS, whose stacks of matrices on a GPU are too large for the reserve."""
    if memory.device.type != "cuda" or not isinstance(optimizer, COSMOS):
        return memory

    def stack(is_divided: bool) -> MemoryItem:
        size = STACK_BYTES_PER_ENTRY * optimizer.largest_stack(memory.device, is_divided)
        return MemoryItem(size, "estimated: the matrices that COSMOS updates at once")

    parts = memory.parts | {"stack": stack(is_divided=optimizer.config.sharding is not None)}
    return memory._replace(parts=parts, sharded_stack=stack(is_divided=True))


def has_autocast(config: RunConfig, device: torch.device) -> bool:
    return config.training.precision not in (("fp32",) if device.type == "cuda" else ("fp32", "auto"))


def _activations_of(
    config: RunConfig, module: nn.Module, task: Task, rows: int, device: torch.device, kept: int | None
) -> MemoryItem:
    """Returns the estimate for sequences of full length, or the measurement of the first batch if that is larger."""
    measured = MemoryItem(kept, f"measured: what a pass over {rows:,} sample{'s' * (rows > 1)} keeps for backward")
    if not isinstance(task, TokenTask) or not activations.is_language_model(module):
        return MemoryItem(None, "not known for this model: leave out --step-time to measure them") if kept is None else measured
    by_token = getattr(getattr(config.objective, "loss", None), "by_token", False)
    autocast = has_autocast(config, device)
    size = activations.estimate(module, rows * task.units_per_sample, autocast, device, logit_copies=1 + by_token)
    kind = ("pair" if isinstance(task, PairTask) else "row") + "s" * (rows > 1)
    again = ", with gradient checkpointing" * any(map(recomputation.is_recomputed, module.modules()))
    estimated = MemoryItem(size, f"estimated: {rows:,} full {kind} of {task.sequence_length:,} tokens{again}")
    return estimated if size >= (kept or 0) else measured


def _optimizer_of(config: RunConfig, module: nn.Module) -> MemoryItem:
    """Counts the optimizer's state. An optimizer that creates its state lazily makes one step on the meta tensors."""
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    try:
        optimizer = config.optimizer.build(module)
        if not optimizer.state:
            for parameter in trained:
                parameter.grad = torch.zeros_like(parameter)
            optimizer.step()
    except UserError:
        raise
    except Exception:  # a user's optimizer may raise anything on tensors without values
        return MemoryItem(2 * sum(each.nbytes for each in trained), "assumed to be AdamW's, for this one needs values")
    return MemoryItem(state_bytes(optimizer), "counted")


def _remedies(config: RunConfig, module: nn.Module, rows: int, frozen: int) -> list[str]:
    remedies = ["raise training.gradient_accumulation"] * (rows > 1)
    if not isinstance(model := config.model, HuggingFaceConfig):
        return [*remedies, "use a smaller model"]
    if not any(map(recomputation.is_recomputed, module.modules())):
        remedies.append("set model.gradient_checkpointing=true")
    if model.lora is None:
        return [*remedies, "train adapters (model.lora.rank=16)"]
    is_worth_it = not model.has_4_bits and frozen > RESERVE_BYTES
    return [*remedies, *["set model.lora.base_bits=4"] * is_worth_it, "lower data.sequence_length"]
