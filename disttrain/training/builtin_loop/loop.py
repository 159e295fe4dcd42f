"""The training loop of ``disttrain train``, and the lines that it prints at the start.

It feeds batches to the model, and drives a ``Session``. Its steps call no collective themselves: the strategy does that.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from typing import Any

import torch
from torch import Tensor

from disttrain.config.batches import expect_samples
from disttrain.core.errors import users_mistakes
from disttrain.core.quantities import format_duration
from disttrain.core.tensors import to_device
from disttrain.driver.model_function import refuse_other_function
from disttrain.driver.model_state.buffers import choice_of
from disttrain.elastic_runs.driver.account import member_of
from disttrain.elastic_runs.worlds.elastic_world import hub_of
from disttrain.optim import GroupRow, MatrixOptimizer, table
from disttrain.strategies import RareGossipConfig
from disttrain.strategies.roles import ForwardOnly
from disttrain.tasks.data import Corpus, Order, make_order
from disttrain.tasks.data.order import describe_epochs
from disttrain.tasks.models.base import num_trainable
from disttrain.tasks.models.four_bits import num_parameters
from disttrain.tasks.objectives.base import Objective
from disttrain.training.builtin_loop.compute import AddPass
from disttrain.training.builtin_loop.emulated_compute import EmulatedObjective, emulate_compute, lasting
from disttrain.training.builtin_loop.footprint import memory_line
from disttrain.training.builtin_loop.passes import Loss
from disttrain.training.builtin_loop.precision import precision_line, safe_precision
from disttrain.training.builtin_loop.reading import BatchReader, slot_of
from disttrain.training.builtin_loop.validation import validate
from disttrain.training.worker.handshake import data_metadata, refuse_other_data
from disttrain.training.worker.own_data import OwnOrder, count_by_samples
from disttrain.training.worker.session import Session
from disttrain.worlds import World


def fit(session: Session) -> dict[str, Any]:
    """Trains the config's model on the config's data, from the run's present step on. Returns the summary (on worker 0)."""
    config, emulated = session.config, session.config.launch.emulated_step_time
    with users_mistakes():
        corpus = config.build_corpus()
        session.compute.check(corpus)
        objective = config.objective
        objective.check(corpus.task)
        order = _order(session, corpus)
        module = session.compute.build(config, corpus.task)
        if emulated is not None:
            if isinstance(session.strategy, ForwardOnly):
                raise ValueError(f"launch.emulated_step_time: strategy.name={config.strategy.name} needs real losses: remove it")
            seconds = emulated / config.launch.speed_of(session.world.rank)
            emulate_compute(module, seconds, config.training.batch_size // session.world.size)
            objective = EmulatedObjective()
    expect_samples(module, config.training, session.world.size)
    session.scaler = torch.amp.GradScaler(session.device.type, enabled=session.precision.name == "fp16")
    session.prepare(module, scaler=session.scaler)
    objective = session.compute.begin(objective, session.attached.module, session.kept)
    session.precision = safe_precision(session.precision, session.attached.module, objective, corpus.train)
    if config.training.compile:
        session.attached.module.compile()  # in place: unlike torch.compile(module), this leaves the parameters' names alone
    _announce(session, corpus, order, objective)
    if config.training.own_data:
        session.sharing_data = count_by_samples(session.attached, len(corpus.train), corpus.fingerprint)
    else:
        session.attached.balancer.divide_batches(fills_gaps=True)  # before a newcomer follows the others' decisions
    member = member_of(session.account)
    if member is not None:
        member.write_timeline_to(session.folder)
    session.begin()
    try:
        for _ in steps(session, corpus, objective, order):
            pass
    finally:
        session.display.close()
    slots = (slot_of(session, order, step, session.world.rank) for step in count())
    own_models = _before_the_merge(session, corpus, objective)
    session.merge(to_device(session.device, corpus.train.batch(slot))[0] for slot in slots)
    final = validate(session, corpus.validation, objective) if session.completed and not session.emulated else {}
    return session.close(**own_models, **final)


def _before_the_merge(session: Session, corpus: Corpus, objective: Objective) -> dict[str, float]:
    """Validates the workers' own models under ``gossip``, so that the summary can tell what the merge has gained."""
    if not (isinstance(session.config.strategy, RareGossipConfig) and session.completed) or session.emulated:
        return {}
    return {"worker_validation_loss_mean": validate(session, corpus.validation, objective)["validation_loss"]}


def _order(session: Session, corpus: Corpus) -> Order:
    config, world = session.config, session.world
    if config.training.own_data:
        refuse_other_function(world, data_metadata(config.data_for_model()), "tokenizer")
        return OwnOrder(corpus.train, world.size, config.training.seed, world.rank)
    order = make_order(config.partition, corpus.train, world.size, config.training.seed)
    refuse_other_data(world, corpus, order)
    return order


def steps(session: Session, corpus: Corpus, objective: Objective, order: Order) -> Iterator[int]:
    """Trains, validates and records until the session should stop. Yields the step's number after each step."""
    training = session.config.training
    validate_every = 0 if session.emulated else training.validate_every
    reader, probed = (
        BatchReader(session, corpus.train, order, objective),
        session.compute.probed_loss(objective, session.precision),
    )
    backward = session.compute.passes(session.attached, objective, session.precision, session.pass_size, session.scaler)
    if not training.own_data:
        session.attached.balancer.divide_batches(fills_gaps=True)
    while not session.should_stop:
        loss = _step(session, reader, backward, probed)
        # The last step's validation comes after the merge.
        due = validate_every and session.step % validate_every == 0 and not session.completed
        metrics = validate(session, corpus.validation, objective) if due else {}
        session.record(loss, reader.count_tokens(corpus.task), log=bool(due), **metrics)
        yield session.step


def _step(session: Session, reader: BatchReader, backward: AddPass, probed: Loss) -> Tensor | None:
    """Makes a step; returns this worker's mean loss, or None if it skips the step."""
    optimizer: Any = session.attached.optimizer  # torch declares that a closure returns a float
    if not session.attached.balancer.trains():
        session.skip_step()
        return None
    factor = reader.loss_factor()
    session.account.loss_factor = factor
    with _at_emulated_speed(session):
        if isinstance(session.strategy, ForwardOnly):
            return optimizer.step(_probe(session, reader, probed, factor)) / factor
        loss = _forward_backward(session, reader, backward, factor)
    session.compute.step(session.attached, session.scaler)
    return session.compute.whole_loss(loss if factor == 1 else loss / factor)


def strategy_lines(session: Session) -> dict[str, str]:
    """Returns the lines about the strategy that a run prints when it begins, by their labels."""
    strategy, workers, threads = session.config.strategy, _num_workers(session.world), torch.get_num_threads()
    now = " so far, here" * session.world.elastic
    each = f", {threads} thread{'s' * (threads > 1)} each" if session.device.type == "cpu" else ""
    return {
        "strategy": f"{strategy.name}, {workers} worker{'s' * (workers > 1)}{now} on {session.device.type}{each}",
        "sharding": _sharding_line(session),
        "auto": _why_not_auto(session),
        "site": "" if (hub := hub_of(session.world)) is None else hub.site_slot.name,
        "exchange": session.strategy.description,
        "buffers": choice_of(strategy.buffers, session.attached.module),
    }


def _sharding_line(session: Session) -> str:
    if not session.config.is_sharded:
        optimizer = session.attached.optimizer
        sharding = optimizer.sharding if isinstance(optimizer, MatrixOptimizer) and session.strategy.replicated else None
        return "" if sharding is None else sharding.description
    name = "fsdp" if session.config.shards_in_groups else session.config.training.sharding
    if (number := session.num_processes) == 1:
        return f"{name} over one process, which holds all of the model"
    return f"{name}: {number} processes are this worker, and each holds a part of the model and takes a part of each pass"


def _why_not_auto(session: Session) -> str:
    """Explains why ``auto`` was replaced, for a user who has started several processes that form one worker."""
    name = session.config.strategy.name
    if session.asked_strategy == name or session.world.size > 1 or session.num_processes == 1:
        return ""
    return f"has become {name}, because one worker has nobody to exchange with; rounds need other hosts or an elastic run"


def _num_workers(world: World) -> int:
    """Returns the number of workers. For an elastic run, it counts the workers that it has now, or waits for."""
    if (hub := hub_of(world)) is None:
        return world.size
    return max(hub.log.run_state.spec.least, len(hub.site_slots.keys() - hub.lost.keys()))


def _steps_line(session: Session, num_samples: int) -> str:
    training, world = session.config.training, session.world
    slot = training.batch_size // world.size
    if training.own_data:
        return f"{describe_epochs(training.steps, slot, num_samples)}, on each worker here; other hosts have their own"
    more = f"; each further worker adds {slot:,} to a step" * world.elastic
    return describe_epochs(training.steps, slot * _num_workers(world), num_samples) + more


def _announce(session: Session, corpus: Corpus, order: Order, objective: Objective) -> None:
    config, display = session.config, session.display
    display.unit = objective.unit(corpus.unit)
    module = session.attached.module
    total, trained = num_parameters(module), num_trainable(module)
    share = f", of which {trained:,} are trained" if trained < total else ""
    model = f"{config.model.description}, {total:,} parameters{share}"
    epochs = _steps_line(session, len(corpus.train))
    lines = {"data": corpus.description, "steps": epochs, "partition": order.report, "model": model}
    lines |= config.model.choices_made(module) | strategy_lines(session)
    if config.is_sharded or session.device.type == "cuda":
        lines["memory"] = memory_line(module, session.attached.optimizer, session.strategy, session.num_processes)
    lines["precision"] = precision_line(session.precision, session.device)
    if config.launch.emulated_step_time is not None:
        seconds = format_duration(config.launch.emulated_step_time)
        lines["compute"] = f"emulated, {seconds} per step: nothing is learned, no loss is recorded, no weights are exported"
    display.announce(lines)
    display.table(GroupRow._fields, table(session.attached.optimizer))


def _forward_backward(session: Session, reader: BatchReader, backward: AddPass, factor: float) -> Tensor:
    """Computes this worker's part of a step in passes; returns the mean loss times ``factor``."""
    passes, traffic = reader.passes(factor), session.world.traffic
    total = torch.zeros((), device=session.device)
    for number, each in enumerate(passes):
        with traffic.during("compute", "data"):
            inputs, targets = reader.take(each.indices)
        total += backward(inputs, targets, each.divisor, each is passes[-1])
        reader.read_ahead(passes[number + 1 :])
    return total


def _probe(session: Session, reader: BatchReader, loss: Loss, factor: float) -> Callable[[], Tensor]:
    """Returns a closure that computes the loss of this worker's present batch, with the parameters at the time of each call."""
    inputs, targets = reader.take(reader.indices(session.step, session.attached.balancer.row))

    def probe() -> Tensor:
        with session.world.traffic.during("compute", "forward"):
            return loss(session.attached.model, inputs, targets) * factor

    return probe


def _at_emulated_speed(session: Session) -> AbstractContextManager[None]:
    launch, world = session.config.launch, session.world
    if launch.emulated_sample_time is None:
        return nullcontext()
    samples = session.attached.balancer.row.of(world.rank)
    return lasting(launch.emulated_sample_time * samples / launch.speed_of(world.rank), world.traffic)
