"""Lists a model's tensors, so that a site with another model learns which one differs. Only hashes decide who is refused."""

from collections.abc import Mapping, Sequence

from disttrain.federated.model_layout import ModelLayout, TensorEntry
from disttrain.hub.protocol.messages import WireMessage, printable


class ModelParts(WireMessage):
    """The tensors that must be the same at all sites."""

    layout: ModelLayout
    frozen: dict[str, str] | None = None
    """The ``running_hashes`` of the frozen tensors; None if they are not known."""

    def difference_from(self, runs: "ModelParts") -> str:
        """Names the first tensor in which this site's model differs from the run's; empty if none is known to."""
        own, other = self.layout, runs.layout
        found = _of_entries(own.shared, other.shared, "trained") or _of_entries(own.statistics, other.statistics, "averaged")
        if not found and own.dtype_name != other.dtype_name:
            found = f"they are {own.dtype_name} here, and {other.dtype_name} in the run"
        if not found and self.frozen is not None and runs.frozen is not None:
            found = _of_frozen(self.frozen, runs.frozen)
        return printable(found)


def _of_entries(own: Sequence[TensorEntry], runs: Sequence[TensorEntry], treatment: str) -> str:
    if found := _of_names([each.name for each in own], [each.name for each in runs], treatment):
        return found
    for here, there in zip(own, runs, strict=True):
        if here.name != there.name:
            return f"{here.name} comes before {there.name} here, and after it in the run"
        if here.shape != there.shape:
            return f"{here.name} has the shape {list(here.shape)} here, and {list(there.shape)} in the run"
        if here.integer != there.integer:
            return f"{here.name} is of {here.integer or 'floats'} here, and of {there.integer or 'floats'} in the run"
        if here.role != there.role:
            return f"{here.name} belongs to another kind of layer here than in the run"
    return ""


def _of_frozen(own: Mapping[str, str], runs: Mapping[str, str]) -> str:
    if found := _of_names(sorted(own), sorted(runs), "frozen"):
        return found
    return next((f"the first is {name}" for name in sorted(own) if own[name] != runs[name]), "")


def _of_names(own: Sequence[str], runs: Sequence[str], treatment: str) -> str:
    common = set(own) & set(runs)
    only_here = [f"{name} is {treatment} only here" for name in own if name not in common]
    only_there = [f"{name} is {treatment} only in the run" for name in runs if name not in common]
    return ", and ".join(only_here[:1] + only_there[:1])
