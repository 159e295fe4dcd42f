"""disttrain: data-parallel PyTorch training over slow, uneven or unreliable networks.

``docs/api.md`` lists the stable names of this package and of those below it. All others are inner or experimental.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from disttrain.core import forwarding

if TYPE_CHECKING:
    from disttrain.training.config import load_config as load_config
    from disttrain.training.integrations.attach import attach as attach
    from disttrain.training.integrations.first_broadcast import without_broadcast as without_broadcast
    from disttrain.training.integrations.handle import Handle as Handle
    from disttrain.training.integrations.privacy import Privacy as Privacy
    from disttrain.training.script.run import Run as Run
    from disttrain.worlds.process.rendezvous import prepare_gloo as prepare_gloo

__version__ = "0.3.0"

__all__ = ["Handle", "Privacy", "Run", "attach", "load_config", "prepare_gloo", "without_broadcast"]

_HOMES = {
    "Handle": "disttrain.training.integrations.handle",
    "Privacy": "disttrain.training.integrations.privacy",
    "Run": "disttrain.training.script.run",
    "attach": "disttrain.training.integrations.attach",
    "load_config": "disttrain.training.config",
    "prepare_gloo": "disttrain.worlds.process.rendezvous",
    "without_broadcast": "disttrain.training.integrations.first_broadcast",
}


def __getattr__(name: str) -> Any:
    """Import a public name when it is first used, so that `import disttrain.optim` does not import the rest."""
    if name in _HOMES:
        return getattr(import_module(_HOMES[name]), name)
    return forwarding.old_name(sys.modules[__name__], name)


forwarding.install()
