"""The weights of a model that one process holds whole. Here they stay in the memory that the script has given them.

That serves the strategies that only average gradients. Loads, writes, views and a kept ``state_dict()`` then mean what they mean
under torch's DDP. `in_vector.py` has the subclass for all other strategies.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.admission import admit_more
from disttrain.core.complex_pairs import as_reals
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.memory_formats import is_permuted
from disttrain.core.parameters import CONVERTED_LATE, Layout, move
from disttrain.core.versions import migration
from disttrain.driver.model_state.buffers import finalize_buffers
from disttrain.driver.model_state.fused_strides import match_strides
from disttrain.driver.model_state.state_dicts import preserving_state_dicts
from disttrain.driver.model_state.weights import ModelWeights
from disttrain.optim.several import members_of
from disttrain.routes.ddp import ignored_by
from disttrain.routes.parameters import (
    ExtraParameters,
    describe_the_model,
    is_trained,
    lay_out_in_place,
    trained_parameters,
)
from disttrain.strategies.base import Strategy, buffer_policy
from disttrain.strategies.roles import delays_gradients
from disttrain.worlds.drift import Drift, replicated_state
from disttrain.worlds.same_start import logs_for_host, make_equal
from disttrain.worlds.world import World


def named_parameters(module: nn.Module, optimizer: Optimizer) -> dict[str, nn.Parameter]:
    """Returns the module's parameters, and then those that only the optimizer holds, named by their indices in it."""
    named = dict(module.named_parameters())
    inside = {id(parameter) for parameter in named.values()}
    for number, group in enumerate(optimizer.param_groups):
        named |= {f"optimizer.{number}.{index}": p for index, p in enumerate(group["params"]) if id(p) not in inside}
    return named


def add_groups(optimizer: Optimizer, groups: list[list[str]], named: dict[str, nn.Parameter]) -> None:
    """Adds the parameter groups of a saved optimizer that ``optimizer`` lacks. ``groups`` lists their parameters by name."""
    has_names = "param_names" in optimizer.param_groups[0]
    for names in groups[len(optimizer.param_groups) :]:
        optimizer.add_param_group({"params": [(name, named[name]) if has_names else named[name] for name in names]})


class WholeWeights(ModelWeights):
    """Begins ``strategy`` on the trained parameters of ``module``, and takes in those that the loop trains later.

    ``ddp`` is the script's own wrapper around the module, if there is one. All workers must build it together.

    Attributes:
        permuted: the parameters in a format such as ``channels_last``, by name.
    """

    _has_warned_of_strides = False

    def __init__(
        self, module: nn.Module, strategy: Strategy, world: World, seed: int = 0, ddp: DistributedDataParallel | None = None
    ) -> None:
        ignored = ignored_by(ddp)
        trained = trained_parameters(module, ddp)
        x, layout = self._lay_out(trained)
        describe_the_model(strategy, module, ddp, layout)
        self._describe_the_vector(strategy)
        strategy.begin(x, layout, world, seed)
        super().__init__(module, strategy)
        self.parameters = trained
        self.ignored = [parameter for name, parameter in module.named_parameters() if name in ignored]
        self._ignored_names = ignored
        self._num_first_parameters = len(trained)
        # Replicas that apply the same mean should stay equal, but rounding on unlike processors lets them drift apart.
        self._may_drift = strategy.replicated and strategy.reduces_gradients and world.size > 1 and not world.elastic
        self._drift = Drift(strategy.world, trained)

    def _lay_out(self, parameters: Mapping[str, nn.Parameter]) -> tuple[Tensor, Layout]:
        """Returns the strategy's vector for these parameters, and its layout."""
        self.permuted = {name: p for name, p in parameters.items() if is_permuted(p)}
        self._shapes = {name: p.shape for name, p in parameters.items()}
        self._strides = {name: p.stride() for name, p in parameters.items()}
        return lay_out_in_place(parameters)

    def _describe_the_vector(self, strategy: Strategy) -> None:
        """Tells the strategy which parameters are no views of its vector. Here it does not ask."""

    def register_optimizer(self, optimizer: Optimizer, wrappers: Collection[Optimizer]) -> None:
        super().register_optimizer(optimizer, wrappers)
        self._optimizers = [optimizer, *wrappers]
        self._members = [member for each in self._optimizers for member in members_of(each)]
        self._num_first_groups = len(optimizer.param_groups)
        self._watch()

    def _watch(self) -> None:
        """Sets up the watches that depend on the optimizer, or on which parameters are trained."""
        self._trained_ids = {id(parameter) for parameter in self.parameters.values()}
        self._extra_parameters = ExtraParameters(self.optimizer, [*self.parameters.values(), *self.ignored])

    # --- memory formats ------------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def undo_conversions(self) -> None:
        """Gives parameters their strides back, as after ``module.to(memory_format=…)``. DDP would scramble their gradients."""
        for name, parameter in self.parameters.items():
            if parameter.stride() == self._strides[name] and parameter.shape == self._shapes[name]:
                continue
            if parameter.shape != self._shapes[name]:
                shapes = f"{list(self._shapes[name])} in prepare(), and {list(parameter.shape)} now"
                raise UserError(f"parameter {name} had the shape {shapes}: change the model before that")
            if is_permuted(parameter) and not self._has_warned_of_strides:
                self._has_warned_of_strides = True
                logger.warning(CONVERTED_LATE.format(name=name))
            move(parameter, parameter.new_empty_strided(parameter.shape, self._strides[name]))

    @torch.no_grad()
    def make_contiguous(self) -> None:
        """Makes the ``permuted`` parameters contiguous, for workers whose memory formats differ."""
        for name, parameter in self.permuted.items():
            move(parameter, torch.empty_like(parameter, memory_format=torch.contiguous_format))
            self._strides[name] = parameter.stride()

    # --- a step --------------------------------------------------------------------------------------------------------------

    def before_step(self, step: int) -> bool:
        if self.permuted:
            match_strides(self._members, self.permuted.values())
        return self._call_the_strategy(step)

    def _call_the_strategy(self, step: int) -> bool:
        return self.strategy.before_step()

    def after_step(self, step: int, advance: Callable[[], None]) -> None:
        if self.permuted:  # the optimizers of bitsandbytes give them contiguous memory
            self.undo_conversions()
        advance()

    def checks_drift_in(self, step: int) -> bool:
        return self._may_drift and step % self._drift.steps_between == 0

    def check_drift(self, step: int) -> None:
        state = replicated_state(self.optimizer, self.parameters.values())
        # The strategy's own state that is equal on all workers is included, except under a delay, where a job is changing it.
        shared = () if delays_gradients(self.strategy) else self.strategy.shared.values()
        with self.live():
            self._drift.check(step, self._memory(), [*state, *shared], self.optimizer)

    def _memory(self) -> list[Tensor]:
        """Returns the tensors that hold the trained weights, inside :meth:`live`."""
        return [parameter.data for parameter in self.parameters.values()]

    # --- more parameters -----------------------------------------------------------------------------------------------------

    def widen_if_needed(self, step: int) -> bool:
        if not self._extra_parameters.trained():
            return False
        self.before_widening(step)
        new = {name: p for name, p in self._named().items() if is_trained(p) and id(p) not in self._trained_ids}
        admit_more({**self.parameters, **new})
        if self.strategy.lockstep:
            make_equal({name: parameter.detach() for name, parameter in new.items()}, self.world, what="new parameters")
        self._add_parameters(new.keys())
        if step and logs_for_host(self.world):  # 0 is before training
            numel = sum(parameter.numel() for parameter in new.values())
            logger.info(f"from step {step} on, {numel:,} more weights are trained and exchanged, first {next(iter(new))}")
        return True

    def before_widening(self, step: int) -> None:
        """Does nothing for replicas, which are equal already."""

    def _named(self) -> dict[str, nn.Parameter]:
        """Returns all parameters of module and optimizer by name, frozen ones too, except the ``ignored``."""
        ignored = {id(parameter) for parameter in self.ignored}
        return {name: p for name, p in named_parameters(self.module, self.optimizer).items() if id(p) not in ignored}

    def _add_parameters(self, new: Collection[str]) -> None:
        """Lets the strategy go on with the ``new`` parameters too, in the module's order."""
        self.parameters = {name: p for name, p in self._named().items() if name in new or id(p) in self._trained_ids}
        x, layout = self._lay_out(self.parameters)
        self._describe_the_vector(self.strategy)
        self._watch()
        self._drift.watch(self.parameters)
        self.strategy.widen(x, layout)
        self.strategy.register_optimizer(self.optimizer)

    # --- exporting and ending ------------------------------------------------------------------------------------------------

    def exporting(self) -> AbstractContextManager[None]:
        return preserving_state_dicts(self.module, self.parameters.values())

    def undo_drift(self) -> None:
        if self._may_drift:
            with self.live():
                self._drift.finish(self._memory(), self.optimizer)

    def merge_buffers(self) -> None:
        own = {name: buffer[None] for name, buffer in self.module.named_buffers() if name not in self._ignored_names}
        finalize_buffers(buffer_policy(self.strategy), self.module, own, self.world, None, on_all=True)

    # --- checkpoints ---------------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Returns the parameters and groups that were added since the start. Weights in place have no rounding errors."""
        state: dict[str, Any] = {"rounded": []}
        groups = self.optimizer.param_groups
        if len(groups) > self._num_first_groups or len(self.parameters) > self._num_first_parameters:
            names = {id(p): name for name, p in named_parameters(self.module, self.optimizer).items()}
            state["trained"] = {name: p.requires_grad for name, p in self.parameters.items()}
            state["groups"] = [[names[id(p)] for p in group["params"]] for group in groups]
        return state

    def prepare_restore(self, saved: dict[str, Any]) -> bool:
        if "trained" not in saved:
            return False
        named = self._named()
        num_groups = len(self.optimizer.param_groups)
        needed = [*saved["trained"], *(name for names in saved["groups"][num_groups:] for name in names)]
        missing = [name for name in needed if name not in named]
        if missing:
            raise UserError(f"the saved run trained {missing[0]}, which this model does not have: add it before resuming")
        add_groups(self.optimizer, saved["groups"], named)
        new = [name for name in saved["trained"] if id(named[name]) not in self._trained_ids]
        for name in new:
            named[name].requires_grad_(saved["trained"][name])
        if new:
            self._add_parameters(new)
        return bool(new)

    def as_reals(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        if not any(state.is_complex() for state in states.values()):
            return dict(states)
        return migration("complex_vectors").as_pairs(states, self.parameters, self.strategy.layout)

    def load_vector(self, parameters: Tensor) -> None:
        """Copies ``parameters [1, d]`` into the weights. Up to release 0.4.0, a single process saved them under any strategy."""
        for name, values in self.strategy.layout.named(parameters[0]):
            as_reals(self.parameters[name].data).copy_(values)
