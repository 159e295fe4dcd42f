"""Declares the private and undocumented names of torch that we use, and refuses a torch that lacks one.

`routes/ddp/inner.py` and `routes/fsdp2/inner.py` have the names. Other files use those through the views there.
"""

from collections.abc import Callable
from functools import reduce
from typing import Any, ClassVar, Generic, NoReturn, TypeVar

import torch

from disttrain.core.errors import LibraryChanged, ending_with_the_message
from disttrain.core.library_versions import NEWEST_TORCH, OLDEST_TORCH

LACKS = (
    "{library} of torch {version} lacks {name}, which disttrain needs. disttrain was tested with torch {oldest} to {newest}: "
    "install one of these, as by `pip install 'torch=={newest}.*'`, or a newer disttrain"
)
Value = TypeVar("Value")


def refuse_a_missing_name(library: str, name: str) -> NoReturn:
    """Raises the error with which any program ends in one message, and with exit code 2."""
    versions = {"version": torch.__version__, "oldest": OLDEST_TORCH, "newest": NEWEST_TORCH}
    with ending_with_the_message():
        raise LibraryChanged(LACKS.format(library=library, name=name, **versions)) from None


class View:
    """Shows one of torch's objects under our names. It has no state, and equals every other view of that object."""

    library: ClassVar[str]

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __eq__(self, other: object) -> bool:
        return isinstance(other, View) and other.inner is self.inner

    def __hash__(self) -> int:
        return id(self.inner)

    @classmethod
    def names(cls) -> list["InnerName[Any]"]:
        return [each for each in vars(cls).values() if isinstance(each, InnerName)]

    def check(self) -> None:
        """Raises a UserError for the first name that the object should have by now, and lacks."""
        for name in self.names():
            if name.is_expected(self):
                name.__get__(self)

    def look_up(self, path: str) -> Any:
        try:
            return reduce(getattr, path.split("."), self.inner)
        except AttributeError:
            refuse_a_missing_name(self.library, f"{getattr(self.inner, '__name__', type(self.inner).__name__)}.{path}")


class InnerName(Generic[Value]):
    """An attribute of a view, which reads and writes the dotted ``path`` in torch's object.

    Args:
        when: gets the view, and returns whether its object has the name at the start. By default, every object has it.
    """

    def __init__(self, path: str, when: Callable[[Any], bool] = lambda view: True) -> None:
        self.path = path
        self.is_expected = when

    def __get__(self, view: View, _: type | None = None) -> Value:
        return view.look_up(self.path)

    def __set__(self, view: View, value: Value) -> None:
        owner, _, name = self.path.rpartition(".")
        setattr(view.look_up(owner) if owner else view.inner, name, value)
