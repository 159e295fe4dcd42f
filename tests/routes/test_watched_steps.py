"""Objects may begin and stop watching all optimizers' steps at any moment, as they do in another thread."""

from contextlib import ExitStack

import pytest
import torch
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from disttrain.routes.optimizer_steps import watch_steps


class Watcher:
    def __init__(self, undo):
        self.calls, self.meanwhile = 0, lambda: None
        watch_steps(self.note, self.note, undo)

    def note(self, _):
        self.calls += 1
        self.meanwhile()


@pytest.mark.parametrize("change", ["one comes", "one leaves"])
def test_a_step_goes_on_while_the_watchers_change(change):
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)
    hooks = len(_global_optimizer_pre_hooks), len(_global_optimizer_post_hooks)
    with ExitStack() as undo, ExitStack() as of_the_third:
        first, second, _third = Watcher(undo), Watcher(undo), Watcher(of_the_third)
        first.meanwhile = of_the_third.close if change == "one leaves" else lambda: Watcher(undo)
        optimizer.step()
    optimizer.step()
    assert (first.calls, second.calls) == (2, 2)
    assert (len(_global_optimizer_pre_hooks), len(_global_optimizer_post_hooks)) == hooks
