"""The route of ``auto``, which may begin or cease to exchange gradients after any step, or to delay them."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from disttrain.routes.base import Route, TrainingLoop
from disttrain.strategies.base import Strategy


class ChosenRoute(Route):
    """Passes each call on to the route that the strategy's present choice needs.

    Args:
        usual: the route for the whole run, which serves while ``choice`` returns None.
        choice: returns the strategy that needs a route of its own now.
        build: returns the route for such a strategy. Its hooks stay until the ExitStack is closed, when the choice changes.
        undo: removes the last route's hooks.
    """

    def __init__(
        self,
        usual: Route,
        choice: Callable[[], Strategy | None],
        build: Callable[[Strategy, ExitStack], Route],
        undo: ExitStack,
    ) -> None:
        super().__init__(usual.world)
        self.baseline = usual.baseline
        self._usual = usual
        self._choice = choice
        self._build = build
        self._hooks = undo.enter_context(ExitStack())
        self._chosen: Strategy | None = None
        self._present = usual

    def bind(self, loop: TrainingLoop) -> None:
        self._loop = loop
        self._usual.bind(loop)
        self.prepare()

    def prepare(self) -> None:
        chosen = self._choice()
        if chosen is self._chosen:
            return
        self._hooks.close()
        self._chosen = chosen
        self._present = self._usual
        if chosen is not None:
            self._present = self._build(chosen, self._hooks)
            self._present.bind(self._loop)

    def on_new_optimizer(self) -> None:
        self._usual.on_new_optimizer()

    def on_new_parameters(self) -> None:
        self._usual.on_new_parameters()
        self.prepare()

    def state(self) -> dict[str, Any]:
        return self._usual.state() | self._present.state()

    def restore(self, saved: dict[str, Any]) -> None:
        self.prepare()
        self._usual.restore(saved)
        if self._present is not self._usual:
            self._present.restore(saved)

    # --- the present route's own -------------------------------------------------------------------------------------

    @property
    def ends_in_the_step(self) -> bool:
        return self._present.ends_in_the_step

    @property
    def waits_for_the_step(self) -> bool:
        return self._present.waits_for_the_step

    @property
    def loops_bound(self) -> float:
        return self._present.loops_bound

    @property
    def are_means(self) -> bool:
        return self._present.are_means

    def before_step(self) -> None:
        self._present.before_step()

    def exchange(self, has_gradients: bool) -> Tensor:
        return self._present.exchange(has_gradients)

    def check_the_step(self) -> None:
        self._present.check_the_step()

    def after_step(self) -> None:
        self._present.after_step()

    def restore_weights(self) -> None:
        self._present.restore_weights()

    def before_the_end(self) -> None:
        self._present.before_the_end()

    def expect_waiting(self) -> None:
        self._present.expect_waiting()

    def before_waiting(self) -> None:
        self._present.before_waiting()

    def before_saving(self) -> None:
        self._present.before_saving()

    def flush(self) -> None:
        self._present.flush()
