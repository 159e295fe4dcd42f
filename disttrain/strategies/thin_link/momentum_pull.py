"""Lets each worker pull its optimizer's momentum towards the mean of all, which it estimates from its delta and the mean one.

That sends nothing, and takes noise of its own small batches out of its steps.
"""

from math import prod

from torch import Tensor

from disttrain.optim.muon import OrthogonalMomentum
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment


class Pull:
    """The pull of one optimizer.

    Attributes:
        places: each of its parameters that the engine has, with its row and place in the engine's vector.
    """

    def __init__(self, optimizer: OrthogonalMomentum, engine: LocalUpdates) -> None:
        self.optimizer, self._part, self._whole_fragments = optimizer, engine.part, engine.whole_fragments
        parameters = (each for group in optimizer.param_groups for each in group["params"])
        named = engine.context.parameters_abroad
        by_name = {named[unit.name]: (0, unit) for unit in engine.whole_layout.units if unit.name in named}
        self.places = by_name | engine.whole_layout.places((each for each in parameters if each not in by_name), engine.x)

    def apply(self, fragment: Fragment, sent: Tensor, mean: Tensor, left_out: list[int], share: float) -> None:
        """Takes the workers' deltas ``[L, d]``, a fragment's mean ``[1, d_f]``, and the rows that are not in it."""
        here = {unit.name: (unit, inside) for unit, inside in zip(fragment.units, fragment.layout.units, strict=True)}
        starts = {unit.name: unit.offset for unit in self._whole_fragments[fragment.number].units}
        deltas, names, first_rows = {}, {}, {}
        for parameter, (row, whole) in self.places.items():
            if whole.name not in starts or row in left_out or not self.optimizer.state.get(parameter):
                continue
            names[parameter] = whole.name
            first_rows[parameter] = (starts[whole.name] - whole.offset) // max(1, prod(whole.shape[1:]))
            if whole.name in here:
                unit, inside = here[whole.name]
                deltas[parameter] = unit.of(sent[row]), inside.of(mean[0])
        self.optimizer.pull_momentum(
            self._part.at_their_momenta(deltas, fragment, self.optimizer.owners, names), share, first_rows
        )
