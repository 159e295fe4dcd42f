"""Error feedback keeps what compression has left out of a payload, and sends it later.

Each rule is a few lines over one parameter's vectors ``[L, d]``, for the L workers that live in this process. g is a gradient, C
the compressor, and D is the mean of all workers' decoded payloads, which every worker sees. States are float32, or float64 for
float64 gradients: in bfloat16, sums of small payloads drift by percents within thousands of steps.

A rule reads the states ``old`` and writes all of ``new``, never the other way round. A parameter's new states are kept only if
its gradient was finite and not far larger than usual on every worker. `compression/means/compressed_mean.py` owns the states, and
`step.py` calls ``propose`` before the payloads are sent, and ``commit`` afterwards. That is usually on a lane's thread.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal, Self

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.base import Bound, Compressor, Contraction, Recurrence
from disttrain.compression.quantize import LowBit
from disttrain.compression.vector_passes import in_chunks
from disttrain.core.component import ComponentConfig, Registry
from disttrain.worlds.messages import Attendance

State = Mapping[str, Tensor]


@dataclass(frozen=True)
class Exchanged:
    """The result of exchanging the payloads of c parameters."""

    mean: Tensor
    """The mean D, ``[c, 1, d]``. The receiver may write to it."""
    finite: Tensor
    """A boolean, equal on all workers: whether everybody's vector was finite."""
    add_own_: Callable[..., None]
    """``add_own_(out, scale=scale)`` adds ``scale ·`` the decoded payloads of this process's own workers to ``out [c, L, d]``."""
    attendance: Attendance | None = None
    """The contributors of the mean. None stands for all workers, with equal weights."""


class Feedback(ComponentConfig):
    """Base of the rules. A rule consists of its settings, so it is its own config.

    Its vectors and states may have further axes in front, for several parameters.
    """

    local: ClassVar[tuple[str, ...]] = ()
    """Names of states ``[L, d]``, with a row for each worker."""
    shared: ClassVar[tuple[str, ...]] = ()
    """Names of states ``[1, d]``, equal on all workers."""
    means: ClassVar[Mapping[str, str]] = {}
    """For a local state, the name of the shared state that is its mean over the workers, if there is one."""

    def fitted_to(self, compressor: Compressor) -> Self:
        """Fills in the settings that depend on the compressor; ValueError if the two do not work together."""
        bound = compressor.bound(2**20)
        if isinstance(bound, Contraction) and bound.delta > 0:
            return self
        if not isinstance(bound, Bound):
            raise ValueError(f"{type(compressor).__name__}.bound() must return Contraction(delta), but returns {bound!r}")
        remedy = "unbiased=false" if getattr(compressor, "unbiased", False) else "another compressor, such as int8 or low_bit"
        kind = type(compressor).__name__
        raise ValueError(f"error feedback needs a contraction, which {kind} is not: use feedback none, or {remedy}")

    def start(self, g: Tensor, mean: Tensor, new: State) -> None:
        """Initializes the ``new`` states after a warm-up step, which has averaged ``g [L, d]`` exactly to ``mean [1, d]``."""

    def propose(self, g: Tensor, old: State, new: State) -> Tensor:
        """Returns the vectors to compress, ``[L, d]``. Nobody writes to them before :meth:`commit`."""
        return g

    def commit(self, exchanged: Exchanged, old: State, new: State) -> Tensor:
        """Completes ``new``, and returns the mean gradient for the optimizer, ``[1, d]``."""
        return exchanged.mean

    @property
    def recurrence(self) -> Recurrence | None:
        """The rule as coefficients; None if it has no such form.

        With these, a compressor may *fuse* the rule: it writes the local states while it encodes. :meth:`propose` is then
        skipped, and :meth:`commit_fused` replaces :meth:`commit`.
        """
        return None

    def commit_fused(self, mean: Tensor, old: State, new: State) -> Tensor:
        """Like :meth:`commit`, but writes only the shared states. To save memory, ``new`` may hold ``mean`` itself for one."""
        return mean


feedbacks = Registry(Feedback, "feedback")


@feedbacks.register
class NoFeedback(Feedback):
    """No feedback: what a payload leaves out is lost."""

    name: Literal["none"] = "none"

    def fitted_to(self, compressor: Compressor) -> Self:
        values = getattr(compressor, "coder", compressor)  # a sparsifier's compressor for the entries that it keeps
        if isinstance(values, LowBit) and values.bits == 2:
            raise ValueError("2-bit values lose too much without error feedback: use 4 bits, or feedback ef14")
        return self


@feedbacks.register
class EF14(Feedback):
    """The part that a payload leaves out is added to the next gradient.

    Sends C(e + g) and keeps the rest: e ← e + g − C(e + g). The optimizer sees D. Seide et al., "1-Bit Stochastic Gradient
    Descent" (Interspeech 2014); "Error Feedback Fixes SignSGD and other Gradient Compression Schemes" (arXiv 1901.09847), with
    the learning rate outside: under a schedule, an old rest is applied at the new rate. With plain SGD of rate γ, x − γ · mean e
    moves exactly as uncompressed SGD does.
    """

    name: Literal["ef14"] = "ef14"
    decay: float = Field(1.0, gt=0, le=1)
    """The share of the error that is kept from one exchange to the next. Below 1, old errors fade."""
    local: ClassVar[tuple[str, ...]] = ("error",)

    def start(self, g: Tensor, mean: Tensor, new: State) -> None:
        new["error"].zero_()

    def propose(self, g: Tensor, old: State, new: State) -> Tensor:
        in_chunks(lambda out, g, error: torch.add(g, error, alpha=self.decay, out=out), new["error"], g, old["error"])
        return new["error"]

    def commit(self, exchanged: Exchanged, old: State, new: State) -> Tensor:
        exchanged.add_own_(new["error"], scale=-1.0)
        return exchanged.mean

    @property
    def recurrence(self) -> Recurrence | None:
        return Recurrence(self.decay, self.decay) if type(self) is EF14 else None  # a subclass may be another rule


@feedbacks.register
class EF21(Feedback):
    """Payloads are changes of an estimate of each worker's gradient. The name ef21_w means the same: EF21-W makes these steps.

    Sends C(g − hᵢ) for an estimate hᵢ, whose mean h all workers know: hᵢ += C(g − hᵢ), h += D. The optimizer sees h. "EF21: A
    New, Simpler, Theoretically Better, and Practically Faster Error Feedback" (arXiv 2106.05203), algorithm 2. Exact where
    workers' data differ; but the noise of small batches stays in the estimates, whatever the number of workers.
    """

    name: Literal["ef21"] = "ef21"
    local: ClassVar[tuple[str, ...]] = ("estimate",)
    shared: ClassVar[tuple[str, ...]] = ("mean_estimate",)
    means: ClassVar[Mapping[str, str]] = {"estimate": "mean_estimate"}

    def start(self, g: Tensor, mean: Tensor, new: State) -> None:
        new["estimate"].copy_(g)
        new["mean_estimate"].copy_(mean)

    def propose(self, g: Tensor, old: State, new: State) -> Tensor:
        return torch.sub(g, old["estimate"], out=new["estimate"])  # borrows that memory until commit() fills it

    def commit(self, exchanged: Exchanged, old: State, new: State) -> Tensor:
        exchanged.add_own_(new["estimate"].copy_(old["estimate"]), scale=1.0)
        return self.commit_fused(exchanged.mean, old, new)

    @property
    def recurrence(self) -> Recurrence | None:
        return Recurrence() if type(self) is EF21 else None

    def commit_fused(self, mean: Tensor, old: State, new: State) -> Tensor:
        estimate = torch.add(old["mean_estimate"], mean, out=new["mean_estimate"])
        if estimate is mean:
            return mean
        # The caller may write to the result, so it gets a copy of the state.
        return mean.copy_(estimate) if mean.dtype == estimate.dtype else estimate.clone()


feedbacks.aliases["ef21_w"] = {"name": "ef21"}


@feedbacks.register
class EF21SGDM(EF21):
    """EF21 of a moving average of gradients; the optimizer's own momentum should be 0.

    vᵢ ← (1 − η)vᵢ + ηg takes the place of g. "Momentum Provably Improves Error Feedback!" (arXiv 2305.15155), algorithm 1. The
    average removes the noise that EF21 keeps.
    """

    name: Literal["ef21_sgdm"] = "ef21_sgdm"  # type: ignore[assignment]
    eta: float = Field(0.1, gt=0, le=1)
    """The newest gradient's share of the average."""
    local: ClassVar[tuple[str, ...]] = ("estimate", "momentum")

    def start(self, g: Tensor, mean: Tensor, new: State) -> None:
        new["momentum"].copy_(g)
        super().start(g, mean, new)

    def propose(self, g: Tensor, old: State, new: State) -> Tensor:
        momentum = torch.lerp(old["momentum"], g.to(old["momentum"].dtype), self.eta, out=new["momentum"])
        return super().propose(momentum, old, new)


@feedbacks.register
class EControl(EF21):
    """EF21's estimates, and EF14's error fed back in small portions.

    Sends C(ηe + g − hᵢ); then e ← e + g − hᵢ − C(…), hᵢ += C(…), h += D. "EControl: Fast Distributed Optimization with
    Compression and Error Control" (arXiv 2311.05645), algorithm 2. hᵢ learns what is particular to a worker, as in EF21; e
    collects what the estimates have missed, as in EF14. Feeding back much more than a payload can carry diverges; the paper's η =
    δ / 400 behaves like EF21.
    """

    name: Literal["econtrol"] = "econtrol"  # type: ignore[assignment]
    eta: Annotated[float, Field(gt=0)] | None = None
    """The share of the error that flows back in a step, at most twice the compressor's δ; null: δ."""
    local: ClassVar[tuple[str, ...]] = ("error", "estimate")

    def fitted_to(self, compressor: Compressor) -> Self:
        super().fitted_to(compressor)
        delta = compressor.nominal_delta
        if self.eta is not None and self.eta > 2 * delta:
            raise ValueError(
                f"eta={self.eta:g} feeds back more than the compressor can send, and diverges: {type(compressor).__name__} has "
                f"δ = {delta:.4g}, so use eta ≤ 2δ = {2 * delta:.4g} (null: δ), or keep more entries"
            )
        return self.model_copy(update={"eta": delta if self.eta is None else self.eta})

    def start(self, g: Tensor, mean: Tensor, new: State) -> None:
        new["error"].zero_()
        super().start(g, mean, new)

    def propose(self, g: Tensor, old: State, new: State) -> Tensor:
        assert self.eta is not None, "fitted_to() fills it in"
        missing = super().propose(g, old, new)  # g − hᵢ
        torch.add(old["error"], missing, out=new["error"])  # commit() subtracts what was sent
        return missing.add_(old["error"], alpha=self.eta)

    def commit(self, exchanged: Exchanged, old: State, new: State) -> Tensor:
        exchanged.add_own_(new["error"], scale=-1.0)
        return super().commit(exchanged, old, new)

    @property
    def recurrence(self) -> Recurrence | None:
        return Recurrence(self.eta, 1.0) if type(self) is EControl and self.eta else None
