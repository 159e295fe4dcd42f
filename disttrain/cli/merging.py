"""``disttrain merge``: averages saved models, evaluates each of them and their mean, and writes the mean.

The models are those of one run's workers, from a checkpoint, or the results of several runs.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from disttrain.config import RunConfig, difference, dump, load_config
from disttrain.core.consensus import Mergeability, consensus_distance, is_averaged, merge
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.frozen_base import before_loading, leave_out_frozen, left_out, verify_base_hash
from disttrain.core.hashes import sha256_of
from disttrain.core.modules import train_only
from disttrain.core.random import seed_model
from disttrain.core.tensors import first_difference
from disttrain.driver.model_state.buffers import Policy, choice_of, finalize_buffers
from disttrain.recording.display import Display
from disttrain.recording.run_folder import RunFolder, new_output, refuse_used, to_json, write_atomically
from disttrain.recording.weights import BASE, export_weights, read_base_hash, read_weights
from disttrain.simulation.replicas import Evaluate, measure
from disttrain.tasks.data import Corpus, EpochOrder
from disttrain.tasks.data.base import Task
from disttrain.training.checkpoint.state import parameters_and_buffers
from disttrain.training.checkpoint.store import CheckpointError, CheckpointStore, members_of
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.start import start_cpu


def merge_runs(
    runs: Sequence[Path], output: Path | None = None, step: int | None = None, buffers: Policy | None = None
) -> Mergeability:
    display, warned = Display(1, True), list[str]()

    def warn(text: str) -> None:
        warned.append(text)
        display.say(f"warning: {text}")

    refuse_used(output)
    if len(runs) == 1:
        description, models = workers_models(runs[0], step, warn)
    elif step is not None:
        raise UserError("--step chooses a checkpoint of one run, and of several runs their results are merged: remove it")
    else:
        description, models = exported_models(runs)
    display.say(f"merging   {description}")
    config = models[0].config
    policy: Policy = buffers or config.strategy.buffers
    start_cpu(config.launch.threads, local_world_size=1)
    corpus, module, evaluate, models = _build(models)
    for text in merge_warnings(models, corpus.task):
        warn(text)
    display.say(f"data      {corpus.description}")
    if running := choice_of(policy, module):
        display.say(f"buffers   {running}")
    elif buffers is not None:
        raise UserError(f"--buffers {buffers}: the model has no running statistics that could be settled: remove it")
    report = _measure(models, module, evaluate, corpus, policy)
    _print_report(report, models, display)
    folder = RunFolder(new_output(output, "merged", runs[0] if len(runs) == 1 else Path("runs")))
    measured = [{"model": model.name} | dict(numbers) for model, numbers in zip(models, report.local, strict=True)]
    _write(folder, module, config, {"merged_of": description, "buffers": policy, "warnings": warned, "models": measured}, report)
    display.say(f"written   {folder.weights}, merge.json and {folder.config.name}")
    return report


def _build(models: Sequence["SavedModel"]) -> tuple[Corpus, nn.Module, Evaluate, list["SavedModel"]]:
    """Builds the first model's corpus, module and evaluation function. Also returns the models, completed to the same tensors."""
    config = models[0].config
    with users_mistakes():
        config.data_for_model().check()
        corpus, objective = config.build_corpus(), config.objective
        objective.check(corpus.task)
        seed_model(config.training.seed)
        module = config.model.build(corpus.task)
        if config.training.trainable:
            train_only(module, config.training.trainable)
        leave_out_frozen(module)
        check_same_tensors(models, module)
        models = _completed(models, module)
        if objective.num_references:
            config.initialise(module)
        objective = objective.begin(module)
        for model in models:
            before_loading(module, model.state)
    return corpus, module, partial(measure, config.training, corpus.validation, objective), models


def _completed(models: Sequence["SavedModel"], module: nn.Module) -> list["SavedModel"]:
    """Fills in, from ``module``, the frozen base parameters that a model leaves out and another model has."""
    anywhere = {name for model in models for name in model.state}
    everywhere = anywhere.intersection(*(model.state for model in models))
    base = {name: p.detach().clone() for name, p in module.named_parameters() if name in anywhere and name not in everywhere}
    return [model._replace(state=base | dict(model.state)) for model in models]


def _measure(models: list["SavedModel"], module: nn.Module, evaluate: Evaluate, corpus: Corpus, policy: Policy) -> Mergeability:
    """Evaluates each model, and then their mean. Leaves the mean in ``module``."""
    states = [model.state for model in models]
    local = []
    for state in states:
        module.load_state_dict(state, strict=False)  # a state has tied parameters only once
        local.append(evaluate(module))
    distance, norm = _load_mean(module, states)
    rows = {name: torch.stack([state.get(name, buffer) for state in states]) for name, buffer in module.named_buffers()}
    finalize_buffers(policy, module, rows, StackedWorld(len(states)), _training_inputs(models[0].config, corpus))
    return Mergeability(local, evaluate(module), distance, norm)


@torch.no_grad()
def _load_mean(module: nn.Module, states: Sequence[Mapping[str, Tensor]]) -> tuple[float, float]:
    """Loads the models' mean into the module, one parameter at a time. Returns the consensus distance and the mean's norm."""
    distance = square = 0.0
    base = left_out(module)
    for name, parameter in module.named_parameters():
        if name in base:
            continue
        rows = torch.stack([state[name] for state in states])
        parameter.copy_(merge(rows)[0])
        if is_averaged(rows):
            distance += consensus_distance(rows)
            square += float(parameter.to(torch.promote_types(parameter.dtype, torch.float64)).abs().square().sum())
    return distance, square**0.5


def _training_inputs(config: RunConfig, corpus: Corpus) -> Iterator[Tensor]:
    """Yields shuffled global batches, so that recalibrated running statistics cover all data, whatever the partition."""
    order, size = EpochOrder(len(corpus.train), config.training.seed), config.training.batch_size
    for start in count(0, size):
        yield corpus.train.batch(order.line(start, start + size))[0]


def _print_report(report: Mergeability, models: Sequence["SavedModel"], display: Display) -> None:
    names = [*(model.name for model in models), "their mean", "merged"]
    rows = zip(names, [*report.local, report.local_mean, report.merged], strict=True)
    columns = ("model", *(f"validation {name}" for name in report.merged))
    display.table(columns, [(name, *(f"{measured[key]:.4f}" for key in report.merged)) for name, measured in rows])
    display.say(f"the models are {report.relative_distance:.1%} of the merged one's norm away from it (root mean square)")
    display.say(report.sentence())


def _write(folder: RunFolder, module: nn.Module, config: RunConfig, metadata: dict[str, Any], report: Mergeability) -> None:
    """Writes the merged weights, ``merge.json`` and the config. With the config, the folder can be merged again."""
    export_weights(module, folder.weights)
    write_atomically(folder.config, dump(config))
    digest = sha256_of(dict(module.named_parameters()))
    write_atomically(folder.path / "merge.json", to_json(metadata | report.facts() | {"weights_sha256": digest}, indent=2) + "\n")


INITIAL_WEIGHT_KEYS = ("model", "training.seed", "training.initial_weights")
"""The config keys that determine a model's initial weights."""
EVALUATION_KEYS = ("model", "data", "objective")
"""The config keys that determine how a model is evaluated."""


class SavedModel(NamedTuple):
    name: str
    state: Mapping[str, Tensor]
    """The parameters, tied ones once, and the buffers that a ``state_dict`` holds."""
    config: RunConfig
    base_hash: str = ""
    """The hash of the frozen parameters that ``state`` leaves out."""


def workers_models(run: Path, step: int | None, warn: Callable[[str], None]) -> tuple[str, list[SavedModel]]:
    """Returns a description, and every worker's local model in a checkpoint of ``run``: by default the newest undamaged one."""
    config = _config(run)
    store = CheckpointStore(RunFolder(run).checkpoints, 0, lambda: [0], token="")  # only to read
    step = _readable(store, run, step, warn)
    if config.is_sharded:
        setting = "strategy.inner" if config.shards_in_groups else "training.sharding"
        raise UserError(f"with {setting}=fsdp, workers of {run} have no whole models to merge: its model.safetensors is one")
    try:
        shared = store.shared(step)
        everybody = store.load_everybody(step)
    except CheckpointError as error:
        raise UserError(str(error)) from None
    if "model" not in everybody[0]:
        raise UserError(f"all workers of {run} hold one model, its model.safetensors: give several runs to merge theirs")
    if len(everybody) == 1:
        raise UserError(f"{run} had one worker, so there is nothing to merge; give several runs to merge their results")
    models = [
        SavedModel(f"worker {rank}", own["model"] | own["buffers"], config, own.get(BASE, ""))
        for rank, own in zip(members_of(shared), everybody, strict=True)
    ]
    return f"the live models of the {len(models)} workers of {run}, at step {step}", models


def _readable(store: CheckpointStore, run: Path, asked: int | None, warn: Callable[[str], None]) -> int:
    """Returns the step ``asked`` for, or else that of the newest undamaged checkpoint. Raises a UserError if it is unreadable."""
    for step in store.steps():
        if asked in (None, step):
            if (fault := store.fault(step)) is None:
                return step
            warn(fault)
    there = ", ".join(map(str, sorted(store.steps()))) or "none, as after a simulation"
    wanted = "no checkpoint that is whole" if asked is None else f"no whole checkpoint of step {asked} (--step)"
    raise UserError(f"{run} has {wanted}; there are: {there}. To merge the results of runs, give several")


def exported_models(runs: Sequence[Path]) -> tuple[str, list[SavedModel]]:
    for number, run in enumerate(runs):
        if run.resolve() in [other.resolve() for other in runs[:number]]:
            raise UserError(f"{run} is given twice: each model counts once")
    models = [SavedModel(str(run), config=_config(run), state=read_weights(run), base_hash=read_base_hash(run)) for run in runs]
    return f"the results (model.safetensors) of {len(models)} runs", models


def _config(run: Path) -> RunConfig:
    path = RunFolder(run).config
    if not path.is_file():
        raise UserError(f"{run} is not a run's folder: there is no {path}")
    config = load_config(path).config
    if config.launch.emulated_step_time is not None:
        raise UserError(f"{run} learned nothing, for its compute was emulated (launch.emulated_step_time): nothing can be merged")
    return config


def check_same_tensors(models: Sequence[SavedModel], module: nn.Module) -> None:
    """Raises UserError unless all models have exactly the tensors of ``module``, which was built from the first one's config."""
    parameters, buffers = parameters_and_buffers(module)
    for model in models:
        with users_mistakes(f"{model.name}: "):
            base = verify_base_hash(module, model.state, model.base_hash)
        stored = {name: parameter for name, parameter in parameters.items() if name not in base}
        if found := first_difference(stored | buffers, model.state):
            differs = f"{found[0]} is {found[1]} there, and {found[2]} here"
            raise UserError(f"{model.name} is not the model that {models[0].name}'s config.yaml describes: {differs}")


def merge_warnings(models: Sequence[SavedModel], task: Task) -> list[str]:
    """Returns warnings about merging models that began from different weights, or were trained for different tasks."""
    first, found = models[0], []
    if changed := next(filter(None, (_changed(first, other, EVALUATION_KEYS) for other in models[1:])), ""):
        found.append(f"{changed}: all are measured, and the merged one is written, as {first.name} has it")
    suspects = [other for other in models[1:] if _changed(first, other, INITIAL_WEIGHT_KEYS)]
    initial = _initial_sha256(first.config, task) if suspects else ""
    # Weights are drawn again and compared, because a model that was loaded from elsewhere is the same whatever the seed.
    if apart := next((other for other in suspects if _initial_sha256(other.config, task) != initial), None):
        changed = _changed(first, apart, INITIAL_WEIGHT_KEYS)
        found.append(f"{first.name} and {apart.name} began from different weights ({changed}): the mean of such models is noise")
    return found


def _initial_sha256(config: RunConfig, task: Task) -> str:
    seed_model(config.training.seed)
    module = config.model.build(task)
    config.initialise(module)
    return sha256_of(dict(module.named_parameters()))


def _changed(first: SavedModel, other: SavedModel, keys: Sequence[str]) -> str:
    """The settings under ``keys`` that differ between two models' configs; empty if there are none."""
    changed = difference(first.config.model_dump(mode="json"), other.config.model_dump(mode="json"))
    of_these = [each for each in changed if any(each[0] == key or each[0].startswith(f"{key}.") for key in keys)]
    return ", ".join(f"{key} is {mine} in {first.name}, {its} in {other.name}" for key, mine, its in of_these)
