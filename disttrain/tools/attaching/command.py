"""Checks the settings, runs the user's command until it ends, and says if nothing in it has trained with the strategy."""

import os
import tempfile
from collections.abc import Sequence

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.elastic_runs.sites.joining import check_for_sites
from disttrain.hub.site_names import check_name
from disttrain.hub.store.join_lines import JoinLine
from disttrain.tools.attaching.instructions import JOIN_VARIABLE, Instructions
from disttrain.tools.attaching.layers import layers_of, names_a_strategy
from disttrain.tools.attaching.users_command import is_a_setting, resolved, run_to_its_end
from disttrain.worlds.process.shutdown import DONE

EXAMPLE = "disttrain attach strategy.name=quantized torchrun --nproc-per-node 2 train.py"
NOTHING_TRAINED = (
    "the command has ended, and on this host it has trained neither by a Trainer of transformers, TRL or Lightning, nor a model "
    "in torch's DDP or FSDP2, so nothing had a strategy. Start it on several processes. A script that sets PYTHONPATH must keep "
    "its earlier value"
)


def run(words: Sequence[str], join: str | None, name: str | None) -> int:
    """Runs the command that follows the settings in ``words``, and returns its exit code."""
    start = next((index for index, word in enumerate(words) if not is_a_setting(word)), len(words))
    overrides = tuple(words[:start])
    command = resolved(words[start:], EXAMPLE)
    if name is not None and join is None:
        raise UserError("--name is the name under which an elastic run knows this host: add --join LINE")
    check_name(name)
    secrets = {} if join is None else {JOIN_VARIABLE: JoinLine.parse(join).text()}  # the command may leave @FILE's folder
    strategy = layers_of(overrides).strategy
    if join is not None:
        check_for_sites(strategy)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        chosen = strategy.name if names_a_strategy(overrides) or join else "auto for a Trainer, and quantized for any other loop"
        logger.info(f"the command will get the strategy {chosen}")
    with tempfile.TemporaryDirectory(prefix="disttrain-") as folder:
        instructions = Instructions("attach", folder, overrides, joins=join is not None, site_name=name)
        code = run_to_its_end(command, instructions.environment() | secrets)
        if code == DONE and not instructions.receipt.exists():
            raise UserError(NOTHING_TRAINED)
    return code
