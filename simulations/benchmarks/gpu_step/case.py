"""Describes one training whose step is to be counted and modelled."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from simulations.benchmarks.gpu_step.cards import CARDS, slowdown_of
from simulations.benchmarks.gpu_step.shapes import MODELS, Shapes
from simulations.shared.architectures import Architecture

TORCH = "torch"
"""In place of a strategy: torch alone, in bf16. That is DDP with ``bf16_compress_hook``, or FSDP."""
TORCH_IN_HOSTS = "torch-in-hosts"
"""In place of a strategy: torch's full shard with ``reshard_after_forward=gpus``, so that backward gathers inside each host."""
PLAIN_DDP = "torch-fp32"
"""In place of a strategy: torch's DDP, which averages in float32."""
TORCHS_MUON = "torch-muon"
"""In place of an optimizer: ``torch.optim.Muon`` for the matrices, and a fused AdamW for the rest."""
WARM_UP_STEPS = 2
"""The steps that are not steady. DDP lays out its buckets anew in the second."""


@dataclass(frozen=True)
class Case:
    """A training on ``hosts`` × ``gpus``. Raises a ValueError if its fields do not fit together.

    Attributes:
        model: a name in ``MODELS``, or shapes.
        sharded: whether ``fully_shard`` divides each block, and then the root. Otherwise the model is in DDP.
        full_shard: whether a sharded model is divided over all hosts. Otherwise its mesh is hybrid.
        settings: those of the strategy, as ``attach`` takes them. A delay begins after the first step.
        optimizer: ``adamw`` for torch's fused one, ``TORCHS_MUON``, or a config's optimizer. It gets ``optimizer_settings``.
        inside_adamw: whether that optimizer works inside the script's fused AdamW, as under the command ``attach``.
        micro_batches: the passes that share the step's computing. All but the last run without the gradients' sync,
            or under a full shard without ``set_requires_all_reduce``.
        sends_in_every_pass: whether the loop leaves that out, so that all passes exchange their gradients.
        scaler: whether the loop has a GradScaler.
        clips: whether the loop calls ``clip_grad_norm_`` before the optimizer's step.
        bucket_cap_mb: that of the script's DDP; None for torch's default.
        product_builds_ddp: whether the driver wraps the model in DDP, as it does for a config and for ``Run``.
        without_driver: whether the strategy only hooks into backward, as ``comm_hook`` and the command ``attach`` let it.
        launch_order: whether nccl's kernels start in the order of their launches; None: if
            ``NCCL_LAUNCH_ORDER_IMPLICIT`` is set, as the product of earlier commits does.
        steps: all steps of the training, of which the last is reported; None for the fewest that make it a steady one.
        kernels: whether the host has Triton, so that the product codes tiles with its fused kernels.
        card: the GPU, by its name in ``CARDS``.
        pcie: nccl's bus bandwidth inside a host without NVLink, in GB/s; None for the card's own.
        zero: the stage of ZeRO, if DeepSpeed makes the full shard in place of FSDP. ``TORCH`` then stands for DeepSpeed alone.
        zero_settings: further ones for DeepSpeed's ``zero_optimization``.
        learning_rate: in a full shard, the rate whose measured bits the weights' changes take.
    """

    model: str | Shapes = "tiny"
    hosts: int = 2
    gpus: int = 8
    sharded: bool = False
    strategy: str = "econtrol"
    settings: Mapping[str, Any] = field(default_factory=dict)
    optimizer: str = "adamw"
    optimizer_settings: Mapping[str, Any] = field(default_factory=dict)
    micro_batches: int = 1
    sends_in_every_pass: bool = False
    scaler: bool = False
    clips: bool = False
    find_unused_parameters: bool = False
    bucket_cap_mb: float | None = None
    product_builds_ddp: bool = False
    without_driver: bool = False
    launch_order: bool | None = None
    steps: int | None = None
    pcie: float | None = None
    card: str = "H100"
    kernels: bool = False
    full_shard: bool = False
    zero: int | None = None
    zero_settings: Mapping[str, Any] = field(default_factory=dict)
    learning_rate: float = 2e-5
    inside_adamw: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.model, Shapes) and self.model not in MODELS:
            raise ValueError(f"there is no model {self.model}: take one of {', '.join(MODELS)}")
        if self.card not in CARDS:
            raise ValueError(f"there is no card {self.card}: take one of {', '.join(CARDS)}")
        for name in ("hosts", "gpus", "micro_batches"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        if self.steps is not None and self.steps < self._fewest_steps:
            raise ValueError(f"a steady step needs steps of at least {self._fewest_steps}, got {self.steps}")
        if self.pcie is not None and not self.pcie > 0:
            raise ValueError(f"pcie is a bandwidth in GB/s, and must be above 0, got {self.pcie}")
        if not self.learning_rate > 0:
            raise ValueError(f"learning_rate must be above 0, got {self.learning_rate}")
        if self.sharded and isinstance(self.shapes, Architecture):
            raise ValueError(f"{self.model} has no blocks to shard: leave it whole, or take a model like llama-1b")
        if self.full_shard and not self.sharded:
            raise ValueError("a full shard is sharded: set sharded too")
        if self.zero is not None and not (
            self.full_shard and (self.optimizer == "adamw" or self.inside_adamw) and not self.scaler
        ):
            raise ValueError("ZeRO is modelled as a full shard, with AdamW and without a GradScaler")
        if self.inside_adamw and self.optimizer not in ("cosmos", "muon", "soap"):
            raise ValueError(f"{self.optimizer} does not work inside AdamW: take cosmos, muon or soap")
        if self.strategy == TORCH_IN_HOSTS and not (self.full_shard and self.hosts > 1 and self.gpus > 1):
            raise ValueError(f"{TORCH_IN_HOSTS} needs a full shard, and several hosts of several GPUs: take {TORCH}")
        if self.strategy == PLAIN_DDP and self.sharded:
            raise ValueError(f"a sharded model is in no DDP: take {TORCH} in place of {PLAIN_DDP}")
        if self.is_torch_alone and (self.settings or self.product_builds_ddp):
            raise ValueError("torch alone has no settings and no driver: remove them, or name a strategy")
        if self.without_driver and (self.is_torch_alone or self.product_builds_ddp):
            raise ValueError("without_driver needs a strategy, and the script's own DDP or FSDP")
        if self.sharded and (self.bucket_cap_mb is not None or self.product_builds_ddp):
            raise ValueError("a sharded model is in no DDP: remove bucket_cap_mb and product_builds_ddp")
        if self.product_builds_ddp and self.bucket_cap_mb is not None:
            raise ValueError("the product chooses the buckets of a DDP that it builds: remove bucket_cap_mb")

    @property
    def shapes(self) -> Shapes | Architecture:
        """The model's shapes, with the time of its step on this card."""
        shapes = self.model if isinstance(self.model, Shapes) else MODELS[self.model]
        return replace(shapes, step_seconds=shapes.step_seconds * slowdown_of(CARDS[self.card]))

    @property
    def bus(self) -> float | None:
        """nccl's bus bandwidth inside a host, in GB/s; None for NVLink."""
        own = CARDS[self.card].bus_bytes_per_second
        return self.pcie or (own and own / 1e9)

    @property
    def is_torch_alone(self) -> bool:
        return self.strategy in (TORCH, TORCH_IN_HOSTS, PLAIN_DDP)

    @property
    def num_shards(self) -> int:
        """The number of GPUs among which the model is divided."""
        if self.full_shard:
            return self.hosts * self.gpus
        return self.gpus if self.sharded else 1

    @property
    def is_delayed(self) -> bool:
        return bool(self.settings.get("delay"))

    @property
    def period(self) -> int:
        """The steps of a round, if the settings name them. Counts are then of the last round, and times its mean."""
        return int(self.settings.get("period", 1))

    @property
    def num_steps(self) -> int:
        return self.steps or self._fewest_steps

    @property
    def _fewest_steps(self) -> int:
        """A step is the time between two ends. With a delay, the first step after the warm-up has no message to wait for.

        The second round is the first in which an exchange lands.
        """
        return max(WARM_UP_STEPS + 2 + self.is_delayed, (2 + -(-WARM_UP_STEPS // self.period)) * self.period)
