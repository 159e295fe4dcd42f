"""A federated site whose local steps are DP-SGD. Opacus samples, clips and adds the noise, and ``Privacy`` keeps the budget.

ε rests on one assumption: a further row changes no other row's gradient. In a batch, much can break that: a mean over tokens, a
contrastive loss, mixup, padding, or a router of experts. So every row has a pass of its own.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from disttrain.config import RunConfig
from disttrain.core.errors import UserError, needs_extra
from disttrain.elastic_runs.privacy.guard import Privacy
from disttrain.training.federated.clients.site_data import SiteData
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.worlds.shard_group import BaseShardGroup


def _problems(config: RunConfig, group: BaseShardGroup) -> Iterator[str]:
    section = config.federated
    assert section is not None
    if group.size > 1:
        yield "it supports only a site of one process: start without torchrun"
    if not section.algorithm.weighs_samples or section.algorithm.large_batches:
        yield f"it supports fedavg and its variants, and this study has {section.algorithm.name}: ask the owner for one of those"
    if section.ordering.name != "none":
        yield "a curriculum chooses samples by the data, without noise: ask the owner for ordering.name=none"
    if config.training.precision == "fp16":
        yield "float16 repeats gradients by their size before the noise: compute in bf16 or fp32"


class PrivateSiteModel(SiteModel):
    """Every gradient has a secret Poisson sample of its own, whose expected size is the study's batch.

    ``steps`` is the most that the run may still ask of this site. Call :meth:`hooked` around the rounds.
    """

    is_private = True

    def __init__(
        self, module: nn.Module, data: Sequence[SiteData], config: RunConfig, group: BaseShardGroup, privacy: Privacy, steps: int
    ) -> None:
        if problem := next(_problems(config, group), ""):
            raise UserError(f"federate(privacy=...): {problem}")
        super().__init__(module, data, config, group)
        norms = ((name, each) for name, each in module.named_modules() if isinstance(each, _BatchNorm))
        if leaks := [*(name for name, each in norms if each.training or each.running_mean is None), *self.state.found.buffers]:
            raise UserError(f"federate(privacy=...): {leaks[0]} follows the data without noise: "
                            "replace BatchNorm by GroupNorm, as opacus.validators.ModuleValidator.fix(model) does")  # fmt: skip
        if self.precision.name == "fp16":
            self.precision, self._scale = self.precision._replace(name="fp32"), 1.0
        self._privacy, self._steps = privacy, steps

    @contextmanager
    def hooked(self) -> Iterator[None]:
        """Context in which Opacus keeps its attributes on the trained parameters."""
        try:
            import opacus  # noqa: F401
        except ImportError:
            raise needs_extra("privacy", "federate(privacy=...)") from None
        try:
            self._gradients_of_samples(torch.arange(1, device="cpu"))  # shows a model's mistake before the run
            rows = self.data[0].size
            self._optimizer, self._sampler = self._privacy.for_steps(self.module, rows, self._section.batch_size, self._steps)
            yield
        finally:
            for parameter in self._trained.values():
                for name in ("grad_sample", "summed_grad"):
                    vars(parameter).pop(name, None)

    def _seed(self, key: int) -> None:
        """Leaves the generators as ``Privacy`` has made them: the run's keys are known to all."""

    def _gradient(self, client: int, samples: Tensor, key: int) -> tuple[Tensor, Tensor]:
        drawn = torch.tensor(next(iter(self._sampler)), dtype=torch.int64, device="cpu")
        passes, losses = drawn.split(self._section.micro_batch_size or max(1, len(drawn))), []
        for number, each in enumerate(passes, 1):
            self._optimizer.zero_grad(set_to_none=True)
            losses.append(self._gradients_of_samples(each))
            self._optimizer.signal_skip_step(number < len(passes))
            self._optimizer.step()  # its rate is 0: it only clips, adds the noise, and counts the step
        gradient = self._collected(self._parameters)
        self._optimizer.zero_grad(set_to_none=True)
        return torch.stack(losses).sum() / self._section.batch_size, gradient

    def _gradients_of_samples(self, samples: Tensor) -> Tensor:
        """Returns the sum of the losses, and leaves each sample's gradient in the parameters' ``grad_sample``."""
        parameters: list[Any] = list(self._trained.values())
        for parameter in parameters:
            parameter.grad_sample = parameter.new_zeros(len(samples), *parameter.shape)
        total = torch.zeros((), device=self._device)
        for number in range(len(samples)):
            self.on_pass(False)
            self.module.zero_grad()
            loss, count = self._forward(0, samples[number : number + 1], 0)
            if not count:  # a mean of nothing is NaN
                continue
            (loss * count).backward()  # type: ignore[no-untyped-call]
            total += loss.detach()
            used = [each for each in parameters if each.grad is not None]
            torch._foreach_copy_([each.grad_sample[number] for each in used], [each.grad.to_dense() for each in used])
        self.module.zero_grad()
        return total.cpu()
