"""Writes the names by which ``disttrain attach`` finds a misspelt setting before it imports torch.

`make reference` runs it.
"""

import json
from typing import Any

from disttrain.compression import compressors
from disttrain.config.usual_names import BY_USUAL_NAME
from disttrain.optim import optimizers
from disttrain.programs.attaching.setting_names import FILE, SECTIONS
from disttrain.strategies import hints, strategies


def _ours(registry: Any) -> dict[str, Any]:
    return {name: registry[name] for name in registry.names() if registry[name].__module__.startswith("disttrain.")}


def setting_names() -> str:
    """Returns the text of the file, with a line for each strategy and optimizer."""
    words = {*SECTIONS, *_ours(compressors), *hints.FEDERATED_ALGORITHMS, *hints.OTHER_WORDS, *BY_USUAL_NAME}
    sections = []
    for section, registry in {"optimizer": optimizers, "strategy": strategies}.items():
        lines = []
        for name, config in _ours(registry).items():
            words |= {name, *config.model_fields}
            lines.append(f'"{name}": {json.dumps(sorted(config.model_fields))}')
        sections.append(f'"{section}": {{\n' + ",\n".join(lines) + "}")
    return '{"keys": {\n' + ",\n".join(sections) + f'}},\n"words": {json.dumps(sorted(words), indent=0)}}}\n'


if __name__ == "__main__":
    FILE.write_text(setting_names(), encoding="utf-8")
