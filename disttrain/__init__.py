"""disttrain: data-parallel PyTorch training over slow, uneven or unreliable networks.

``docs/api.md`` lists the stable names of this package and of those below it. All others are inner or experimental.

The core is ``core``, ``worlds``, ``optim``, ``compression``, ``strategies``, ``driver``, ``integrations`` and ``testing``. The
other packages are add-ons, which stand above it.

The source uses these words throughout. ``docs/concepts.md`` has more, and ``CONTRIBUTING.md`` is the map.

- A *worker* trains one replica of the model. It is usually one process. Under FSDP it is several, and rank 0 is the *leader*.
- A *strategy* decides what workers exchange, and when. It sees the parameters as one flat vector ``x``, with a *row* for each
  worker in this process: one in a real run, and all in a simulation. A *layout* lists each parameter's place in it, as a *unit*.
- The *driver* runs a strategy inside the optimizer's step. Its object for one model is called ``attached``.
- A *world* is a strategy's process group: its ranks are workers. A *lane* is a subgroup whose background thread runs *jobs*.
- In a *round*, workers train alone for some steps. They then average their *deltas*, which are their changes since the *anchor*,
  the model that all have in common. The mean *lands* when it is applied, maybe steps later. A *fragment* is a part of the model
  with rounds of its own. A delta counts by its *work*: the samples or tokens behind it.
- In an *elastic run*, workers may come and go, and are also called *sites*. They exchange through a *store*: our *hub* server, an
  S3 *bucket* or a folder. A *join line* is the text with its address and secret. Each round ends with a *record* of who has
  contributed. *Guards* leave out broken deltas, and a round is *late* if its mean has not arrived when it should land.
- A run's *log* is its records and its *notices*, which are workers' announcements such as "ready" or "gone". The *founders* are
  its first workers, and the *members* are the workers that a round waits for. A newcomer loads a *snapshot* of the run's state.
- A *tick* is a step of a strategy's timetable. While a round is late, steps go on and ticks do not.
- In a *federated run*, each *client* has data of its own. In each round, the server asks a *cohort* of the clients to train.
- In a *private run*, an *owner* invites the sites, and they see only the means that its *coordinator* process makes.
- A worker's *share* is its number of samples in a step, and a *pass* is a micro-batch. The *balancer* gives slow workers less.
- In shapes such as ``[L, d]``, ``L`` is the number of workers in this process, and ``d`` the length of the flat vector.
"""

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from disttrain.core import forwarding

if TYPE_CHECKING:
    from disttrain.config import load_config as load_config
    from disttrain.federated_runs.federating.federate import federate as federate
    from disttrain.integrations.attach import attach as attach
    from disttrain.integrations.comm_hook import CommHookState as CommHookState, comm_hook as comm_hook
    from disttrain.integrations.first_broadcast import without_broadcast as without_broadcast
    from disttrain.integrations.handle import Handle as Handle
    from disttrain.privacy.guard import Privacy as Privacy
    from disttrain.training.script.run import Run as Run
    from disttrain.worlds.process.rendezvous import prepare_gloo as prepare_gloo

__version__ = "0.5.0"
"""The version of disttrain, as ``disttrain --version`` prints it."""

__all__ = [
    "CommHookState",
    "Handle",
    "Privacy",
    "Run",
    "attach",
    "comm_hook",
    "federate",
    "load_config",
    "prepare_gloo",
    "without_broadcast",
]

_HOMES = {
    "CommHookState": "disttrain.integrations.comm_hook",
    "Handle": "disttrain.integrations.handle",
    "Privacy": "disttrain.privacy.guard",
    "Run": "disttrain.training.script.run",
    "attach": "disttrain.integrations.attach",
    "comm_hook": "disttrain.integrations.comm_hook",
    "federate": "disttrain.federated_runs.federating.federate",
    "load_config": "disttrain.config",
    "prepare_gloo": "disttrain.worlds.process.rendezvous",
    "without_broadcast": "disttrain.integrations.first_broadcast",
}


def __getattr__(name: str) -> Any:
    """Import a public name when it is first used, so that `import disttrain.optim` does not import the rest."""
    if name in _HOMES:
        return getattr(import_module(_HOMES[name]), name)
    return forwarding.old_name(sys.modules[__name__], name)


forwarding.install()

# Under a delay, two groups of nccl are busy at once. With this, they never wait for each other's kernels. nccl reads it only
# once, at its first collective. In a script that is DDP's broadcast, so attach() would come too late. Child processes inherit it.
os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")
