"""The chain of migrations: for each stored format, the step from every older version to the next one.

A step takes plain containers and returns new ones. It changes neither its argument nor any file.
"""

from collections.abc import Callable

from disttrain.core.errors import UserError
from disttrain.core.versions import (
    ATTACH_STATE,
    CHECKPOINT,
    CONFIG,
    EARLIER_DEFAULTS,
    FEDERATED_STATE,
    HOOK_STATE,
    IS_MIGRATED,
    MEMBERS,
    PREPARATION,
    TOKENS,
    Format,
    Fresh,
    Stored,
    migration,
)

Step = Callable[[Stored, Fresh], Stored]


def migrate(kind: Format, version: int, stored: Stored, where: object, fresh: Fresh) -> Stored:
    """Returns what was ``stored`` with this ``version`` in today's layout."""
    reached = version
    while reached < kind.version:
        if (kind, reached) not in STEPS:
            raise UserError(f"{where} has format {reached}, which no release has written: continue with the commit that wrote it")
        reached, step = STEPS[kind, reached]
        stored = step(stored, fresh)
    if kind == CHECKPOINT and "config" in stored.get("shared", {}):
        config = config_in_checkpoint(stored["shared"]["config"], version, where)
        return stored | {"shared": stored["shared"] | {"config": migration("retired_settings").translated(config)}}
    return stored


def config_in_checkpoint(config: Stored, checkpoint_version: int, where: object) -> Stored:
    """Returns a checkpoint's config in today's layout. It has no stamp: its version follows from that of the checkpoint."""
    version = max(2, checkpoint_version - 3)
    return CONFIG.upgraded(config | {"format": version}, where)


def _unchanged(stored: Stored, fresh: Fresh) -> Stored:
    return stored


def _inputs_by_path(plan: Stored, fresh: Fresh) -> Stored:
    """The first release listed its inputs as rows that begin with the path."""
    if not isinstance(plan.get("inputs"), list):
        return plan
    return plan | {"inputs": {path: facts for path, *facts in plan["inputs"]}}


def _from_format_1(parts: Stored, fresh: Fresh) -> Stored:
    return migration("format_1").to_format_5(parts, fresh)  # only now, because it imports torch


def _in_each_file(step: Step) -> Step:
    """Applies a step for the state of ``attach`` to a checkpoint. A sharded worker has the shared state in its own file."""
    return lambda parts, fresh: parts | {name: step(parts[name], None) for name in ("shared", "own") if name in parts}


def _senders_by_weight(state: Stored, fresh: Fresh) -> Stored:
    """thin_link counted the senders of an exchange. Now they have weights, and their effective number is no integer."""
    strategy = state.get("strategy", {})
    return state | {"strategy": strategy | {"senders": strategy["senders"].double()}} if "senders" in strategy else state


def _attach_state_of_0_3(state: Stored, fresh: Fresh) -> Stored:
    """Between sites, auto was plain thin_link. It goes on from the anchor: the parameters have what was in flight."""
    saved = state.get("strategy", {})
    if fresh is not None and {"anchor", "sent"} <= saved.keys() and "choice" in (todays := fresh()["strategy"]):
        return state | {"strategy": todays | {name: saved[name] for name in ("anchor", "steps")}}
    return _senders_by_weight(state, fresh)


def _config_of_0_2(tree: Stored, fresh: Fresh) -> Stored:
    data, model = tree.get("data"), tree.get("model")
    if not isinstance(data, dict):
        return tree
    # Built-in text was bytes for every model. Now a model with a tokenizer of its own is refused, unless the config says so.
    if data.get("name") in ("python_source", "next_line") and isinstance(model, dict) and model.get("path"):
        return tree | {"data": {"tokenizer": "bytes"} | data}
    # JSON and CSV were plain text. Now a column of them is read, unless the config says so.
    if data.get("name") == "text" and _names_rows(data):
        return tree | {"data": {"field": ""} | data}
    return tree


def _config_of_0_3(tree: Stored, fresh: Fresh) -> Stored:
    """Workers had equal shares and made every step, whatever their speed."""
    training = tree.get("training")
    if not isinstance(training, dict) or tree.get("federated") is not None:
        return tree
    return tree | {"training": {"shares": "equal", "pace": "equal"} | training}


def _with_trained_towers(tree: Stored, fresh: Fresh) -> Stored:
    """A model's parts for images and sound counted as trained, so they are in its optimizer, strategy and files."""
    model = tree.get("model")
    if not isinstance(model, dict) or model.get("name") != "huggingface":
        return tree
    return tree | {"model": {"train_towers": True} | model}


def _auto_without_refining(state: Stored, fresh: Fresh) -> Stored:
    """auto had the rules that thin_link has with refines_steps=false. A run keeps them, and hands them to its newcomers."""
    strategy = state.get("strategy", {})
    if "timetable" not in strategy:
        return state
    return state | {"strategy": strategy | {"refines": strategy["timetable"].new_zeros(1, 1).bool()}}


def _with_the_papers_co2(tree: Stored, fresh: Fresh) -> Stored:
    """The workers of co2 began each round at the anchor, and its period was fixed."""
    strategy = tree.get("strategy")
    if not isinstance(strategy, dict) or strategy.get("name") != "co2":
        return tree
    return tree | {"strategy": {"keeps_progress": False, "fits_link": False} | strategy}


def _with_the_papers_fedamd(tree: Stored, fresh: Fresh) -> Stored:
    """FedAMD was its paper's algorithm 1, whose anchors read all of their data."""
    section = tree.get("federated")
    algorithm = section.get("algorithm") if isinstance(section, dict) else None
    if not isinstance(algorithm, dict) or algorithm.get("name") not in ("fedamd", "fedamd_sequential"):
        return tree
    papers = {"variant": "paper", "large_batch": "all", "step_norm": None}
    return tree | {"federated": tree["federated"] | {"algorithm": algorithm | papers}}


def _driver_of_0_3(state: Stored, fresh: Fresh) -> Stored:
    """An optimizer's kind was guessed from the names of its settings: see `strategy_states.py`.

    auto numbered its ways without the one in four bits, and kept its error feedback in float32.
    """
    driver = state.get("driver", {}) | {"kind_by_keys": True}
    arrangement = driver.get("arrangement", {})
    if "gradients" in arrangement:
        way = (0, 1, 3, 4)[arrangement["gradients"]]
        driver["arrangement"] = arrangement | {"way": way, "may_delay": 1, "full_errors": 1}
    return state | {"driver": driver} if "strategy" in state else state


def _marked(state: Stored, fresh: Fresh) -> Stored:
    """Leaves the rest to `strategy_states.py`, which needs the running strategy. A federated run has none."""
    return state | {"driver": state.get("driver", {}) | {IS_MIGRATED: True}} if "strategy" in state else state


def _attach_state_of_0_5(state: Stored, fresh: Fresh) -> Stored:
    """Some strategies with rounds had other defaults: see `earlier_defaults.py`."""
    driver = state.get("driver", {})
    arrangement = driver.get("arrangement", {}) | {EARLIER_DEFAULTS: 1}
    return _marked(state | {"driver": driver | {"arrangement": arrangement}}, fresh) if "strategy" in state else state


def _with_whole_rounds(tree: Stored) -> Stored:
    """co2 exchanged the whole model at once, however long its rounds were."""
    strategy = tree.get("strategy")
    if not isinstance(strategy, dict) or strategy.get("name") != "co2":
        return tree
    return tree | {"strategy": {"long_rounds": "whole"} | strategy}


def with_only_statistics(tree: Stored, fresh: Fresh = None) -> Stored:
    """``federate`` merged only running statistics. The vectors of such a run have no place for other buffers or frozen weights.

    A config that names its data or divides them is not one of ``federate``, and nothing has changed for it.
    """
    section = tree.get("federated")
    data = tree.get("data")
    has_paths = isinstance(data, dict) and data.get("paths")
    has_partition = tree.get("partition", {}).get("name", "none") != "none"
    if not isinstance(section, dict) or has_paths or has_partition:
        return tree
    return tree | {"federated": {"moving": None} | section}


def _federated_of_0_5(tree: Stored) -> Stored:
    """A real round could have one site, and ``federate`` merged every buffer that changes."""
    section = tree.get("federated")
    if not isinstance(section, dict):
        return tree
    if section.get("decentralized") is not None:  # it uses neither setting, and its hosts compare them
        return tree | {"federated": {key: value for key, value in section.items() if key != "buffers"}}
    buffers = "local" if section.get("buffers") == "local" else "all"
    return tree | {"federated": {"min_sites": 1} | section | {"buffers": buffers}}


def _with_exact_weights(tree: Stored) -> Stored:
    """A full shard rounded the weights' changes. Its copy was never saved, so a run needs nothing else to go on."""
    strategy = tree.get("strategy")
    if not isinstance(strategy, dict) or strategy.get("weight_bits") not in (2, 4):
        return tree
    return tree | {"strategy": strategy | {"weight_bits": "exact"}}


def _without_a_pull_in_groups(tree: Stored) -> Stored:
    """Under inner=fsdp, no process had the whole matrices that thin_link's momentum pull needs."""
    strategy = tree.get("strategy")
    if not isinstance(strategy, dict) or (strategy.get("name"), strategy.get("inner")) != ("thin_link", "fsdp"):
        return tree
    return tree | {"strategy": strategy | {"momentum_pull": 0}}


def config_of_0_5(tree: Stored, fresh: Fresh = None) -> Stored:
    return _without_a_pull_in_groups(_with_exact_weights(_with_whole_rounds(_with_its_guesses(_federated_of_0_5(tree)))))


def assumed_direction(metric: str) -> str:
    """Returns the direction that was assumed for a metric that is not known. Up to 0.3.0, this was the rule for all."""
    return "highest" if "accuracy" in metric else "lowest"


def _with_its_guesses(tree: Stored) -> Stored:
    """An unknown metric's direction was guessed, a label was taken for a class, and a test split for training data."""
    from disttrain.config.directions import known_direction  # only now, because that package imports torch

    data, checkpoint = tree.get("data"), tree.get("checkpoint")
    if isinstance(data, dict) and data.get("name") in ("text", "answers", "preferences"):
        label = {"label": "as_kto"} if data["name"] == "answers" and data.get("label") is None else {}
        tree = tree | {"data": {"mixes_splits": True} | data | label}
    best = checkpoint.get("best") if isinstance(checkpoint, dict) and checkpoint.get("best_is") is None else None
    if isinstance(best, str) and known_direction(best) is None:
        tree = tree | {"checkpoint": tree["checkpoint"] | {"best_is": assumed_direction(best)}}
    return tree


def _keys_by_number(members: Stored, fresh: Fresh) -> Stored:
    """Sites that have their keys keep them. One that is only invited gets today's."""
    revoked = {*map(str, members.get("revoked", ()))}
    sites = {
        number: dict(site) | {"has_keys_by_number": dict(site).get("identity") is not None or number in revoked}
        for number, site in dict(members.get("sites", {})).items()
    }
    return members | {"sites": sites}


def _names_rows(data: Stored) -> bool:
    names = [name for key in ("paths", "validation_paths", "suffixes") if isinstance(data.get(key), list) for name in data[key]]
    return any(str(name).lower().endswith((".jsonl", ".ndjson", ".json", ".csv", ".tsv")) for name in names)


STEPS: dict[tuple[Format, int], tuple[int, Step]] = {
    (CHECKPOINT, 1): (5, _from_format_1),
    (CHECKPOINT, 5): (6, _unchanged),  # a checkpoint's config takes the steps of a config, in migrate()
    (CHECKPOINT, 6): (7, _in_each_file(_senders_by_weight)),
    (CHECKPOINT, 7): (8, _unchanged),
    (CHECKPOINT, 8): (9, _unchanged),  # without a backlog, no round was late
    (CHECKPOINT, 9): (10, _unchanged),  # without parts, no worker was sharded
    (CHECKPOINT, 10): (11, _in_each_file(_auto_without_refining)),
    (CHECKPOINT, 11): (12, _unchanged),
    (CHECKPOINT, 12): (13, _unchanged),  # without an arrangement, no host has sent once, and auto has not compressed gradients
    (CHECKPOINT, 13): (14, _unchanged),
    # Its groups also join no stacks, and its shard owners' pieces are cut when they are read.
    (CHECKPOINT, 14): (15, _in_each_file(_driver_of_0_3)),
    (CHECKPOINT, 15): (16, _unchanged),  # as in attach's state 8
    (CHECKPOINT, 16): (17, _in_each_file(_marked)),
    (CONFIG, 1): (2, _unchanged),  # its retired settings are translated when it is read, by retired_settings.py
    (CONFIG, 2): (3, _config_of_0_2),
    (CONFIG, 3): (4, _config_of_0_3),
    (CONFIG, 4): (5, _with_trained_towers),  # other new settings have defaults that change nothing
    (CONFIG, 5): (6, _unchanged),  # it lacks strategy.waits
    (CONFIG, 6): (7, _unchanged),  # it lacks training.sharding
    (CONFIG, 7): (8, _unchanged),  # it lacks strategy.refines_steps
    (CONFIG, 8): (9, _unchanged),  # it lacks wandb's entity, name and tags, and its data.prompt is never a list
    (CONFIG, 9): (10, _with_the_papers_co2),  # it also lacks settings whose defaults do what it did
    (CONFIG, 10): (11, _with_the_papers_fedamd),
    (CONFIG, 11): (12, with_only_statistics),  # it also lacks checkpoint.best_is, optimizer_kind and an imported adamw_lr
    (CONFIG, 12): (13, _unchanged),  # its version follows that of the checkpoint
    (CONFIG, 13): (14, config_of_0_5),
    (ATTACH_STATE, 1): (2, _unchanged),
    (ATTACH_STATE, 2): (3, _attach_state_of_0_3),
    (ATTACH_STATE, 3): (4, _unchanged),  # without a backlog, no round was late
    (ATTACH_STATE, 4): (5, _auto_without_refining),
    (ATTACH_STATE, 5): (6, _unchanged),  # without a lineage, nothing says that it is ahead of a run
    (ATTACH_STATE, 6): (7, _unchanged),  # it has no arrangement, like a checkpoint of format 12
    (ATTACH_STATE, 7): (8, _driver_of_0_3),  # the processes of a sharded host convert theirs together, by relayed_states.py
    # Under any strategy, it has a copy of 16-bit weights beside float32 ones. Weights that stay in place do not read that.
    (ATTACH_STATE, 8): (9, _unchanged),
    (ATTACH_STATE, 9): (10, _attach_state_of_0_5),
    # As in checkpoint 15 and attach state 8, error feedback is not in tiles. compression/means/moving_states.py moves it there.
    (HOOK_STATE, 1): (2, _unchanged),
    (HOOK_STATE, 2): (3, _unchanged),  # without an order of the ranks, its groups are of consecutive ones
    (FEDERATED_STATE, 1): (2, _unchanged),  # an owner finds what it lacks in its rounds.jsonl, and hears it from the sites
    (FEDERATED_STATE, 2): (3, _unchanged),  # it lacks the sites' sizes, which its weighting does not need
    (FEDERATED_STATE, 3): (4, _unchanged),  # without the sites' reports on their data, an owner compares with their first sizes
    (MEMBERS, 1): (2, _keys_by_number),
    (TOKENS, 1): (2, _unchanged),
    (PREPARATION, 1): (2, _inputs_by_path),
}
"""The version that each step leads to, and the step, by the format and version that it reads."""
