"""Validates the model that the strategy would export now, for the built-in loop.

Every worker runs this. If all hold the same model and data, each measures its share of every batch. Otherwise each measures whole
batches. Workers exchange their results as a row ``[1, k]``: the weighted sum of each metric, followed by the weight.
"""

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from disttrain.core.summary import site_losses_text
from disttrain.core.tensors import to_device
from disttrain.driver.balance.allocation import divide
from disttrain.elastic_runs.driver.account import ElasticAccount
from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.tasks.data import Dataset
from disttrain.tasks.objectives.base import Objective
from disttrain.training.worker.session import Session
from disttrain.worlds.weighing import rank_ordered_mean


def validate(session: Session, dataset: Dataset, objective: Objective) -> dict[str, float]:
    """Returns the objective's metrics, such as ``validation_loss``, over the first validation batches. All workers must call it.

    A worker's samples are weighted by their number of tokens, or of whatever the loss is the mean over. If a site is lost with
    its share, the others measure all samples themselves.
    """
    # Under FSDP, only a worker's rank 0 knows the present workers, and once() broadcasts its answer.
    whole, members = _batches(session, len(dataset)), session.world.once(lambda world: world.members)
    own = _own_shares(session, whole, members)
    measured, row = _measure(session, dataset, objective, own or whole)
    if session.config.training.own_data:
        # Each site has validation data of its own, and its loss is also reported separately.
        totals = sum_over_sites(session, row, measured["loss"], sum(map(len, whole)))
        session.scores = _metrics(measured, _sum_of(session.site_validation_sums)) if totals.isfinite().all() else {}
    elif _validates_alone(session):
        # An elastic run whose workers do not wait for each other: this worker has measured all samples.
        totals = row[0]
    elif session.world.elastic and session.strategy.lockstep:
        # An elastic run whose workers are at most a round apart (lockstep). Unlike a mean, a gather shows if one has dropped out.
        rows = session.world.gather(row)[0]
        lacks_a_share = own is not None and len(rows) != len(members)
        totals = _measure(session, dataset, objective, whole)[1][0] if lacks_a_share else rank_ordered_mean(rows)
    else:
        # Fixed workers in lockstep all-reduce their rows. Under a strategy without lockstep, each keeps its own.
        totals = session.strategy.agree(row)[0]
    metrics = _metrics(measured, totals)
    if isinstance(session.account, ElasticAccount) and not session.config.training.own_data:
        session.account.show_validation(metrics["validation_loss"])
    return metrics


def _metrics(names: Iterable[str], totals: Tensor) -> dict[str, float]:
    means = (totals[:-1] / totals[-1]).tolist()
    return {f"validation_{name}": mean for name, mean in zip(names, means, strict=True)}


def _sum_of(rows: Mapping[int, Tensor]) -> Tensor:
    return torch.stack([each for _, each in sorted(rows.items())]).sum(0)


def _measure(session: Session, dataset: Dataset, objective: Objective, batches: list[Tensor]) -> tuple[dict[str, float], Tensor]:
    """Returns the means, and a row ``[1, k]`` of their sums and the weight. Samples are divided into passes like a step's."""
    training, shares = session.config.training, session.attached.balancer.table.usual(session.step)
    size = min(-(-len(batches[0]) // training.gradient_accumulation), session.pass_size.most or training.batch_size)
    if not shares.is_even or training.own_data:
        size = min(size, shares.slot // training.gradient_accumulation)  # `slot` is a worker's samples if all shares are equal
    weights = []

    def read(indices: Tensor) -> tuple[Tensor, Tensor]:
        batch = dataset.batch(indices)
        weights.append(objective.weight(batch[1]))
        return to_device(session.device, batch)

    parts = (part for indices in batches for part in indices.split(size))
    with session.evaluating() as module:
        measured = session.compute.measure(objective, module, session.precision, map(read, parts))
    return measured, sum(weights) * torch.tensor([[*measured.values(), 1.0]], dtype=torch.float64, device="cpu")


def _validates_alone(session: Session) -> bool:
    """Returns whether workers validate independently, without an exchange.

    ``attached.ticks`` exists in an elastic run whose workers train on while a round's mean is overdue. They do not wait for each
    other before the end. So their copies of the common model may be of different rounds.
    """
    attached = session.attached
    return isinstance(attached, ElasticAttachment) and attached.ticks is not None and not session.completed


def _batches(session: Session, num_samples: int) -> list[Tensor]:
    training = session.config.training
    if training.own_data:
        taken = min(num_samples, training.validation_batches * training.batch_size)
        return list(torch.arange(taken, device="cpu").split(training.batch_size))
    batch_size = min(training.batch_size, num_samples)
    batches = min(training.validation_batches, num_samples // batch_size)
    return list(torch.arange(batches * batch_size, device="cpu").split(batch_size))


def _own_shares(session: Session, batches: list[Tensor], members: Sequence[int]) -> list[Tensor] | None:
    """Returns this worker's share of every batch, divided as in training; None if it must validate on whole batches.

    Workers can divide the batches only if all have the same data and export the same model. That holds if their weights are
    always equal (``replicated``), or if they export a common copy (``one_result``).
    """
    # usual() gives each worker's samples in a training step that nobody skips.
    batch_size, shares = len(batches[0]), session.attached.balancer.table.usual(session.step)
    divides = batch_size % len(members) == 0 if shares.is_even else batch_size >= len(members)
    are_alike = (session.strategy.replicated or session.strategy.one_result) and not session.config.training.own_data
    if _validates_alone(session) or not (divides and are_alike):
        return None
    sizes = divide(
        batch_size, [1 / shares.of(member) for member in members]
    )  # takes costs per sample: a large share is a low cost
    return [indices.split(sizes)[members.index(session.world.rank)] for indices in batches]


def sum_over_sites(session: Session, row: Tensor, loss: float, samples: int) -> Tensor:
    """Exchanges and prints the sites' losses on their own data. Returns the sum of the finite rows of the sites that answered.

    It also updates ``session.site_validation_sums``, which chooses the best weights and so must be comparable between
    validations. There, an absent site counts with its last row, and a new site restarts the search for the best weights.
    """
    account, world = session.account, session.world
    account.note_validation(loss, samples)
    row = row / len(session.sharing_data)  # workers that hold the same data count once together
    own = torch.cat([row, torch.tensor([[world.rank, loss, samples]], dtype=torch.float64, device="cpu")], dim=1)
    everybody = world.gather(own)[0] if session.strategy.lockstep else own
    for site, its_loss, its_samples in everybody[:, -3:].tolist():
        account.site_validations[int(site)] = {"step": session.step, "loss": its_loss, "samples": int(its_samples)}
    if not session.completed:
        validations = {int(site): account.site_validations[int(site)] for site in everybody[:, -3].tolist()}
        session.display.say(f"step {session.step}: validation loss {site_losses_text(validations, world.label)}")
    received = {int(each[-3]): each[:-3] for each in everybody if each.isfinite().all()}
    if session.site_validation_sums and received.keys() - session.site_validation_sums.keys():
        session.forget_the_best()
    session.site_validation_sums |= received
    return _sum_of(received) if received else row[0]
