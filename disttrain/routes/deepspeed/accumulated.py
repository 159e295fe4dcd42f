"""Notices what a loop does to DeepSpeed's accumulated gradients between two passes, while the other hosts' sums still wait."""

from typing import Any, NoReturn

from disttrain.core.errors import UserError, ending_with_the_message

WRITTEN = (
    "the program changes DeepSpeed's gradients between the passes of a step, and the other hosts' sums of these passes still "
    "wait: change them after the step's last pass, or by deepspeed.utils.safe_set_full_grad in all processes"
)


class AccumulatedGradients:
    """Watches the tensors in which DeepSpeed's ``optimizer`` adds up a step's passes. It never waits for a GPU."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._noted: list[int] = []

    def note(self) -> None:
        """Begins to watch, after a pass whose sums wait."""
        self._noted = self._versions()

    def forget(self) -> None:
        self._noted = []

    def check(self) -> bool:
        """Ends the watch. Returns whether the loop has removed the tensors, and refuses any other change."""
        noted = self._noted
        self.forget()
        if not noted:
            return False
        present = self._versions()
        if present and present != noted:
            refuse_a_write()
        return not present

    def _versions(self) -> list[int]:
        holders = (self._optimizer.averaged_gradients, getattr(self._optimizer, "all_grad_tensors", {}))  # by stage and version
        return [tensor._version for holder in holders for group in holder.values() for tensor in group or ()]


def refuse_a_write() -> NoReturn:
    with ending_with_the_message():
        raise UserError(WRITTEN)
