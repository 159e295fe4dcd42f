"""The configs of torch's AdamW and SGD, and of any imported optimizer class. Embeddings, norms and biases do not decay."""

import inspect
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import nn
from torch.optim import SGD, AdamW, Optimizer

from disttrain.core.component import Imported
from disttrain.core.errors import UserError, did_you_mean
from disttrain.core.import_path import resolve
from disttrain.optim.base import OptimizerConfig, fused_by_default, optimizers
from disttrain.optim.probing import can_step
from disttrain.optim.several import SeveralOptimizers

Beta = Annotated[float, Field(ge=0, lt=1)]
ADAMW_LR = 2e-3
"""The default learning rate of the AdamW that steps what a matrix optimizer does not."""
_CAN_STEP: dict[tuple[Any, ...], bool] = {}
"""A cache of :func:`can_step`, by class, arguments, axes and device. A simulation builds an optimizer for each worker."""


@optimizers.register
class AdamWConfig(OptimizerConfig):
    """torch.optim.AdamW."""

    name: Literal["adamw"] = "adamw"
    lr: float = Field(1e-3, gt=0)
    betas: tuple[Beta, Beta] = (0.9, 0.95)
    """Decay rates of the first and the second moment."""
    eps: float = Field(1e-8, gt=0)
    """Added to the denominator, against division by zero."""
    weight_decay: float = Field(0.1, ge=0)
    """Each step removes lr × weight_decay of a weight, but nothing of embeddings, norms and biases. The gradient is not
    changed."""
    fused: bool | None = None
    """Use torch's fused kernel. null: on GPUs only. It is 2.9 times as fast on a CPU, but results then depend on how tensors are
    stacked."""

    def build(self, module: nn.Module) -> AdamW:
        return self.over(self.groups(module), module)

    def over(self, groups: list[dict[str, Any]], module: nn.Module) -> AdamW:
        """Makes an AdamW over some of a module's ``groups``."""
        fused = fused_by_default(module.parameters()) if self.fused is None else self.fused
        return AdamW(groups, self.lr, self.betas, self.eps, self.weight_decay, fused=fused)


@optimizers.register
class SGDConfig(OptimizerConfig):
    """torch.optim.SGD without dampening: v ← momentum·v + g, w ← w − lr·v."""

    name: Literal["sgd"] = "sgd"
    lr: float = Field(0.1, gt=0)
    momentum: float = Field(0.9, ge=0, lt=1)
    """The decay rate of the velocity v. 0: no momentum."""
    nesterov: bool = False
    """Use Nesterov momentum: step along g + momentum · v."""
    weight_decay: float = Field(0.0, ge=0)
    """An L2 penalty: the weight times this is added to the gradient, but not for embeddings, norms and biases."""

    def check_settings(self) -> None:
        if self.nesterov and self.momentum == 0:
            raise ValueError("nesterov=true looks ahead along the momentum, and momentum=0 has none; change one of them")

    def build(self, module: nn.Module) -> SGD:
        return SGD(self.groups(module), self.lr, self.momentum, weight_decay=self.weight_decay, nesterov=self.nesterov)


@optimizers.register
class ImportedOptimizerConfig(Imported, OptimizerConfig):
    """The optimizer class at ``target``, called with the parameters, ``lr`` and ``arguments``. A weight_decay spares embeddings,
    norms and biases. A class that takes only matrices, such as torch.optim:Muon, gets those, and an AdamW gets the rest.

    Its ``step()`` must do without a closure, and its state must be tensors and plain values, for checkpoints.
    """

    name: Literal["import"] = "import"
    lr: float = Field(1e-3, gt=0)
    adamw_lr: Annotated[float, Field(gt=0)] | None = None
    """Give the class only the weight matrices, and all other parameters to an AdamW with this peak learning rate. null: only if
    the class refuses some of the model's parameters, and then at 0.002."""

    def check_settings(self) -> None:
        found = resolve(self.target)
        if not (isinstance(found, type) and issubclass(found, Optimizer)):
            raise ValueError(f"{self.target!r} is {found!r}, not a subclass of torch.optim.Optimizer")
        if "lr" in self.arguments:
            raise ValueError("the learning rate is set by optimizer.lr, not in arguments")
        accepted = _parameters(self.target)
        if any(each.kind is each.VAR_KEYWORD for each in accepted.values()):
            return  # **kwargs: only the class itself can tell
        for argument in ["lr", *self.arguments]:
            if argument not in accepted:
                hint = did_you_mean(argument, accepted)
                raise ValueError(f"{self.target} has no argument {argument!r}; {hint}it takes {', '.join(accepted)}")

    def build(self, module: nn.Module) -> Optimizer:
        groups = self.groups(module)
        if not self.takes_only_matrices(module):
            return self._over(groups)
        matrices = [group for group in groups if group["role"] == "matrix"]
        rest = [group for group in groups if group["role"] != "matrix"]
        if not matrices:
            raise UserError(f"{type(module).__name__} has no weight matrix for {self.target}; use optimizer.name=adamw")
        own = self._over(matrices, role="matrix")
        if not rest:
            return own
        adamw = AdamWConfig(lr=self.adamw_lr or ADAMW_LR).over(rest, module)
        both = SeveralOptimizers([own, adamw])
        both.defaults["lr"] = self.lr  # transformers' schedules relate their min_lr to it
        return both

    def takes_only_matrices(self, module: nn.Module) -> bool:
        """Whether an AdamW steps all parameters of ``module`` but its weight matrices."""
        if self.adamw_lr is not None:
            return True
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        axes = tuple(sorted({2, *(parameter.ndim for parameter in trained)}))
        if axes == (2,):  # the module has nothing but matrices
            return False
        device = trained[0].device
        return not self._can_step(axes, device) and self._can_step((2,), device)

    @property
    def refuses_vectors(self) -> bool:
        """Whether the class takes only matrices, so that nearly every model needs an AdamW beside it."""
        cpu = torch.device("cpu")
        return not self._can_step((1, 2), cpu) and self._can_step((2,), cpu)

    def _can_step(self, axes: tuple[int, ...], device: torch.device) -> bool:
        """Tries the class on small parameters that have these numbers of ``axes``."""

        def build(parameters: list[nn.Parameter]) -> Optimizer:
            return self._over([{"params": [(f"weight{number}", each) for number, each in enumerate(parameters)]}])

        key = (resolve(self.target), repr(self.arguments), axes, device)
        if key not in _CAN_STEP:
            _CAN_STEP[key] = can_step(build, axes, device)
        return _CAN_STEP[key]

    def _over(self, groups: list[dict[str, Any]], **label: str) -> Optimizer:
        """Makes one torch group per role if the class takes weight_decay, otherwise one for all, with the keys of ``label``."""
        if "weight_decay" not in _parameters(self.target) | self.arguments:
            groups = [{"params": [pair for group in groups for pair in group["params"]]} | label]
        return resolve(self.target)(groups, lr=self.lr, **self.arguments)


def _parameters(target: str) -> dict[str, inspect.Parameter]:
    """Returns the constructor's parameters by name, without the first, which takes the module's parameters."""
    return dict(list(inspect.signature(resolve(target)).parameters.items())[1:])
