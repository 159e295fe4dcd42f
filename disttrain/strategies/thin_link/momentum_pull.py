"""Lets each worker pull its optimizer's momentum towards the mean momentum of all workers.

The worker estimates that mean from its own delta and the mean delta, so nothing more is sent. The pull removes some of the noise
of the worker's small batches from its steps. It runs in the training loop's thread, when ``thin_link`` applies a mean.
This file finds each parameter's deltas in the flat vectors. The formula is in ``pull_momentum`` of `optim/muon.py`.
"""

from math import prod

from torch import Tensor

from disttrain.optim.muon import OrthogonalMomentum
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment


class MomentumPull:
    """Applies the pull to one optimizer.

    Attributes:
        locations: for each parameter that the engine trains: (its worker's row in ``x``, its slice of the whole model).
    """

    def __init__(self, optimizer: OrthogonalMomentum, engine: LocalUpdates) -> None:
        self.optimizer = optimizer
        self._part = engine.part
        self._whole_fragments = engine.whole_fragments
        self._x = engine.x
        # Most parameters are views of the vector. The others, such as sharded ones, are found by their names.
        outside = engine.context.parameters_outside_vector
        by_name = {outside[param.name]: (0, param) for param in engine.whole_layout.params if param.name in outside}
        views = (parameter for group in optimizer.param_groups for parameter in group["params"] if parameter not in by_name)
        self.locations = by_name | engine.whole_layout.locate(views, engine.x)

    def apply(self, fragment: Fragment, sent: Tensor, mean: Tensor, left_out: list[int], share: float) -> None:
        """Pulls the momenta of a fragment's parameters by ``share`` of the way.

        ``sent [L, d_f]`` has the workers' deltas of the fragment, and ``mean [1, d_f]`` their mean. Rows that the mean has
        ``left_out`` are not pulled.
        """
        own_params = {param.name: param for param in fragment.layout.params}  # a process of a sharded worker has only some
        sent = sent.expand(len(self._x), -1)  # the workers of a single group have one row
        starts = {param.name: param.offset for param in self._whole_fragments[fragment.number].params}
        deltas = {}
        names = {}
        first_rows = {}  # the row of each matrix at which the fragment begins, which may be in its middle
        for parameter, (worker, whole) in self.locations.items():
            if whole.name not in starts or worker in left_out or not self.optimizer.state.get(parameter):
                continue
            names[parameter] = whole.name
            first_rows[parameter] = (starts[whole.name] - whole.offset) // max(1, prod(whole.shape[1:]))
            if whole.name in own_params:
                param = own_params[whole.name]
                deltas[parameter] = (param.of(sent[worker]), param.of(mean[0]))
        # Under FSDP, one process keeps a matrix's whole momentum, so the deltas are sent to it.
        owned_deltas = self._part.to_momentum_owners(deltas, fragment, self.optimizer.owners, names)
        self.optimizer.pull_momentum(owned_deltas, share, first_rows)
