"""Finds each parameter's gradient in a bucket of DDP, and remembers the buckets for a resumed run."""

from collections.abc import Sequence

from torch import Tensor


class SavedBuckets:
    """Lets the first pass of a resumed run sum its gradients in the order of an undisturbed run.

    An all-reduce of more than two workers adds an entry's terms in an order that depends on its offset in the message. And DDP
    has a single bucket in its first pass, and its lasting ones only from the second on.

    Attributes:
        numbers: for each of the lasting buckets, the numbers of its parameters in the strategy's layout.
    """

    def __init__(self) -> None:
        self.numbers: list[list[int]] = []
        self._of_this_pass: list[list[int]] = []

    def note(self, numbers: list[int], is_last: bool) -> None:
        """Notes a bucket of a pass after the first."""
        self._of_this_pass.append(numbers)
        if is_last:
            self.numbers = self._of_this_pass
            self._of_this_pass = []

    def divide(self, numbers: list[int], gradients: Sequence[Tensor]) -> list[list[Tensor]] | None:
        """Groups the first pass's ``gradients`` into the saved buckets. ``numbers`` says which parameter each belongs to.

        Returns None if no buckets were saved, or if they have other parameters.
        """
        if sorted(numbers) != sorted(number for bucket in self.numbers for number in bucket):
            return None
        by_number = dict(zip(numbers, gradients, strict=True))
        return [[by_number[number] for number in bucket] for bucket in self.numbers]
