"""Overrides for tests that give a config another optimizer."""

from disttrain.optim import optimizers


def swap_to(name, **settings):
    """Returns the overrides for an optimizer with its own default rates and decays, and not with those of the file's."""
    fields = optimizers[name].model_fields
    defaults = {key: info.default for key, info in fields.items() if key.endswith(("lr", "weight_decay"))}
    return tuple(f"optimizer.{key}={value}" for key, value in ({"name": name} | defaults | settings).items())
