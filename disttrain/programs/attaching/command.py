"""Checks the settings, runs the user's command until it ends, and says if nothing in it has got the strategy."""

import os
import tempfile
from collections.abc import Sequence

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.programs.attaching.arguments import Arguments
from disttrain.programs.attaching.checking import checked_strategy
from disttrain.programs.attaching.instructions import JOIN_VARIABLE, Instructions
from disttrain.programs.attaching.lookout import Lookout
from disttrain.programs.attaching.users_command import resolved, run_to_its_end
from disttrain.worlds.process.shutdown import DONE

EXAMPLE = "disttrain attach strategy.name=quantized torchrun --nproc-per-node 2 train.py"
NOTHING_TRAINED = (
    "the command has ended, and on this host it has trained neither by a Trainer of transformers, TRL or Lightning, nor a model "
    "in torch's DDP or FSDP2 or in DeepSpeed. Jobs that it has submitted report in their own logs. If it was to train here, "
    "start it on several processes. A script that sets PYTHONPATH must keep its earlier value"
)


def run(words: Sequence[str], join: str | None, name: str | None) -> int:
    """Runs the command that follows the settings and variables in ``words``, and returns its exit code."""
    arguments = Arguments.of(words)
    with arguments.variables_set():
        return _run(resolved(arguments.command, EXAMPLE), arguments.settings, join, name)


def _run(command: Sequence[str], overrides: tuple[str, ...], join: str | None, name: str | None) -> int:
    secrets = _secrets_of(join, name)
    strategy = checked_strategy(overrides, joins=join is not None)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        optimizers = [each.removeprefix("optimizer.name=") for each in overrides if each.startswith("optimizer.name=")]
        logger.info(" and the optimizer ".join([f"the command will get the strategy {strategy}", *optimizers[-1:]]))
    with tempfile.TemporaryDirectory(prefix="disttrain-") as folder:
        instructions = Instructions("attach", folder, overrides, joins=join is not None, site_name=name)
        lookout = Lookout(instructions.receipt)
        code = run_to_its_end(command, instructions.environment() | secrets, lookout.look_if_due)
        if code == DONE and not instructions.receipt.exists():
            logger.warning(NOTHING_TRAINED)  # no error: a scheduler would restart a job that had nothing left to do
    return code


def _secrets_of(join: str | None, name: str | None) -> dict[str, str]:
    """Checks the options for an elastic run, and returns the variable with its line. The command may leave @FILE's folder."""
    if join is None:
        if name is not None:
            raise UserError("--name is the name under which an elastic run knows this host: add --join LINE")
        return {}
    from disttrain.hub.site_names import check_name
    from disttrain.hub.store.join_lines import JoinLine

    check_name(name)
    return {JOIN_VARIABLE: JoinLine.parse(join).text()}
