"""Lets a strategy follow several optimizers of one model as one, such as ``torch.optim.Muon`` and an AdamW for the rest.

A strategy runs in an optimizer's step hooks, and must run once in each training step. So ``attach`` wraps a list of optimizers in
:class:`SeveralOptimizers`, whose hooks enclose the steps of all of them.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import count, islice
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.consensus import is_averaged
from disttrain.core.errors import UserError
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.wrapping import untraced

EACH_ONCE = "step each of the optimizers that attach() was given once in every step"
PASS_BETWEEN_STEPS = (
    "a backward pass has come after the step of {first}, and before that of {second}, as in a GAN. Here, all gradients are "
    "exchanged in the first optimizer's step, so the later ones would stay each worker's own: make all passes before the first "
    "step, set delay=0, or use a strategy with rounds, such as co2"
)


class SeveralOptimizers(Optimizer):
    """One optimizer with the groups and the state of all ``members``. The loop steps it, or each member in any order.

    After :meth:`register_hooks`, its step pre-hooks run before the first member's step, and its post-hooks after the last one's.
    """

    def __init__(self, members: Sequence[Optimizer]) -> None:  # torch's constructor would make groups of its own
        held = [id(parameter) for member in members for group in member.param_groups for parameter in group["params"]]
        if len(set(held)) != len(held):
            raise UserError("a parameter is in several of the optimizers that attach() was given: give each to only one")
        self.members = list(members)
        self.defaults: dict[str, Any] = {}
        self._optimizer_step_pre_hooks = OrderedDict()
        self._optimizer_step_post_hooks = OrderedDict()
        self._stepped: list[Optimizer] = []  # the members that have stepped in this training step
        self._with_late_gradients: set[int] = set()  # the parameters that backward has reached since the first member's step
        self._exchanges_in_step: Callable[[], bool] = lambda: False

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for member in self.members for group in member.param_groups]

    @property
    def state(self) -> dict[Tensor, Any]:  # type: ignore[override]
        return {parameter: state for member in self.members for parameter, state in member.state.items()}

    def register_hooks(self, undo: ExitStack, exchanges_in_step: Callable[[], bool] = lambda: False) -> None:
        """Hooks into the members' steps, until ``undo`` is closed.

        ``exchanges_in_step`` returns whether the pre-hooks exchange the gradients, and backward does not.
        """
        self._exchanges_in_step = exchanges_in_step
        parameters = [p for group in self.param_groups for p in group["params"] if is_averaged(p)]
        after_each_gradient(parameters, self._after_gradient, undo)
        for member in self.members:
            undo.callback(member.register_step_pre_hook(untraced(self._before_step)).remove)
            undo.callback(member.register_step_post_hook(untraced(self._after_step)).remove)

    def _after_gradient(self, parameter: Tensor) -> None:
        if self._stepped:
            self._with_late_gradients.add(id(parameter))

    def _refuse_late_gradients(self, member: Optimizer) -> None:
        """Raises if a member has got gradients after the first member's step, in which all gradients were exchanged."""
        if not self._with_late_gradients or not self._exchanges_in_step():
            return
        if any(id(p) in self._with_late_gradients for group in member.param_groups for p in group["params"]):
            first = f"optimizer {self.members.index(self._stepped[0]) + 1}"
            second = f"optimizer {self.members.index(member) + 1}"
            raise UserError(PASS_BETWEEN_STEPS.format(first=first, second=second))

    def _before_step(self, member: Optimizer, args: Any, kwargs: dict[str, Any]) -> Any:
        if member in self._stepped:
            waiting = next(other for other in self.members if other not in self._stepped)
            raise UserError(f"{type(member).__name__} steps again before {type(waiting).__name__} has stepped: {EACH_ONCE}")
        self._refuse_late_gradients(member)
        if not self._stepped:
            for hook in list(self._optimizer_step_pre_hooks.values()):
                new_arguments = hook(member, args, kwargs)
                if new_arguments:
                    args, kwargs = new_arguments
        return args, kwargs

    def _after_step(self, member: Optimizer, args: Any, kwargs: dict[str, Any]) -> None:
        self._stepped.append(member)
        if len(self._stepped) == len(self.members):
            self._stepped.clear()
            self._with_late_gradients.clear()
            for hook in list(self._optimizer_step_post_hooks.values()):
                hook(member, args, kwargs)

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        first, *others = self.members
        loss = first.step(closure)  # type: ignore[arg-type]
        for member in others:
            member.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        for member in self.members:
            member.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Refuses, because a new group belongs to no member. A resume calls it if the saved run had added groups."""
        raise UserError("the saved run had more parameter groups: with several optimizers, add them before you resume")

    def state_dict(self) -> dict[str, Any]:
        """Returns the state of one optimizer that has all groups."""
        numbers = count()
        state: dict[int, Any] = {}
        groups: list[dict[str, Any]] = []
        for member in self.members:
            saved = member.state_dict()
            # Each member numbers its parameters from 0, so they get new numbers.
            new = {old: next(numbers) for group in saved["param_groups"] for old in group["params"]}
            state |= {new[old]: entries for old, entries in saved["state"].items() if old in new}
            groups += [group | {"params": [new[old] for old in group["params"]]} for group in saved["param_groups"]]
        return {"state": state, "param_groups": groups}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if len(state_dict["param_groups"]) != len(self.param_groups):
            raise ValueError(f"the state has {len(state_dict['param_groups'])} parameter groups, not {len(self.param_groups)}")
        remaining = iter(state_dict["param_groups"])
        for member in self.members:
            groups = list(islice(remaining, len(member.param_groups)))
            numbers = {number for group in groups for number in group["params"]}
            state = {number: entries for number, entries in state_dict["state"].items() if number in numbers}
            member.load_state_dict({"state": state, "param_groups": groups})


def members_of(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizers that the loop steps."""
    return optimizer.members if isinstance(optimizer, SeveralOptimizers) else [optimizer]
