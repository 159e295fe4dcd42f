"""Checks the replies of real sites, and makes the server's step from the valid ones. `owner.py` calls it in every round.

The step is that of the simulator's ``Federation``, so real and simulated runs agree. There, an engine trains the clients. Here
the sites have trained already, so the engine only hands over their replies.

A reply has named vectors, each with a weight that is 0 if it was not sent, and a ``ledger`` of losses and counts. The guards
refuse vectors that are not finite, or far too long. Statistics are buffers like BatchNorm's.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from disttrain.config import RunConfig
from disttrain.core.norms import scale_of
from disttrain.federated import FederatedConfig
from disttrain.federated.divergence import DivergenceDetector
from disttrain.federated.model_layout import STATISTICS, ModelLayout, views_of
from disttrain.federated.rounds import Block, BlockResult, Counts, GivenCohortFederation, joined, reduce
from disttrain.federated.work import Clients, Vectors
from disttrain.hub.protocol import guards
from disttrain.hub.protocol.messages import TypicalNorm
from disttrain.simulation.in_process import Diverged
from disttrain.training.federated.clients.site_data import mean_over_sites
from disttrain.training.federated.clients.site_files import LARGEST_STATISTIC
from disttrain.training.federated.consortium.replies import SiteReply
from disttrain.training.federated.simulated.run import MOST_FAILURES, local_lr

# Two reasons for refusing a reply, as the round's record gives them.
MALFORMED = "not in the run's format"
IMPOSSIBLE_STATISTICS = "unsound in its running statistics"
GRADIENTS_LEEWAY = 1e6
"""The weights' norm says little about a gradient's, so the guards compare gradients only with each other."""


class ReportedData(NamedTuple):
    """A site's last report on its data: the number of training samples, and how often the data have changed."""

    samples: int
    changes: int


def has_fixed_weights(section: FederatedConfig) -> bool:
    """Returns whether the server sums the sites' states by their sizes. A new weight would not fit a site's share of that sum."""
    return section.weighting == "rows" and bool(section.algorithm.client_vectors)


def _values_of(validation: Mapping[str, Any]) -> dict[str, float]:
    """Returns the loss and the other metrics of a site's validation. A reply has NaN in place of an accuracy that it lacks."""
    accuracy = {"accuracy": validation["accuracy"]} if math.isfinite(validation["accuracy"]) else {}
    return accuracy | dict(validation.get("metrics", {})) | {"loss": validation["loss"]}


class _Delivered:
    """An engine whose clients have been computed at their sites."""

    answers: Mapping[int, SiteReply]

    def run(self, blocks: Sequence[Block]) -> list[BlockResult]:
        results = []
        for block in blocks:
            answers = [self.answers[client] for client in block.clients.tolist()]
            reply, ledger = joined([(answer.reply, answer.ledger) for answer in answers])
            results.append(reduce(block, reply, {}, ledger))
        return results


class Server(GivenCohortFederation):
    """The server's state and step, with the guards. It holds no client's state.

    Attributes:
        samples: the number of training samples by which each client is weighted; 0 if it hides them.
        reported: each client's last report on its data, unless it has always hidden them.
        counted: the last round in which each client has counted, from 1.
        validations: each client's latest validation.
        lone_rounds: the rounds that one client has made alone, although more were to take part.
        sound: the model with which the last round began, unless that round's losses were too high.
    """

    def __init__(self, config: RunConfig, layout: ModelLayout, model: Vectors) -> None:
        section = config.federated
        assert section is not None
        self._delivered = _Delivered()
        sizes = torch.ones(section.clients, dtype=torch.int64)
        super().__init__(
            section,
            section.algorithm,
            self._delivered,
            model["x"],
            sizes,
            seed=config.training.seed,
            lr=partial(local_lr, config),
            layout=layout,
            statistics=model.get(STATISTICS),
        )
        self.samples: dict[int, int] = {}
        self.reported: dict[int, ReportedData] = {}
        self.counted: dict[int, int] = {}
        self.validations: dict[int, dict[str, Any]] = {}
        self.lone_rounds = 0
        self.losses = DivergenceDetector()
        self.sound: Vectors | None = None
        self._typical_norms: dict[int, TypicalNorm] = {}  # the guards' history, for each vector of a reply
        self._failures = 0  # the rounds in a row in which no reply has counted

    def _first_states(self, clients: Clients, x: Tensor, folder: Path | None) -> dict[str, Tensor]:
        return {}

    @property
    def needed(self) -> int:
        """The number of valid replies without which a round changes nothing."""
        return max(self.config.quorum, self.config.min_sites)

    @property
    def awaited(self) -> int:
        """The number of replies without which the next round does not close."""
        if self.algorithm.meets_everybody and self.round == 0:
            return self.config.clients
        return max(self.needed, self.config.mean.least_sites)

    def cohort(self, there: Sequence[int]) -> list[int]:
        """Draws a cohort, as the simulator does if all sites are there. Full participation also takes every later site."""
        config = self.config
        clients = torch.tensor(sorted(there), dtype=torch.int64)
        if not there or (self.algorithm.meets_everybody and self.round == 0):
            return sorted(there)
        is_for_all = config.cohort_size == config.clients or self.algorithm.with_everybody(self.plan(self.round))
        count = len(there) if is_for_all else min(config.cohort_size, len(there))
        return config.participation.cohort(clients, torch.ones_like(clients), count, self._seed, self.round).tolist()

    def take(self, answers: Mapping[int, SiteReply | None], asked: Sequence[int]) -> dict[int, str]:
        """Makes a round of the clients' answers, in their order. Returns why some were refused; ``used`` has those that count."""
        complete = {client: answer for client, answer in answers.items() if answer is not None and self._is_complete(answer)}
        reasons = dict.fromkeys(answers.keys() - complete.keys(), MALFORMED)
        reasons |= self._judge(complete)
        valid = [client for client in complete if client not in reasons]
        has_quorum = len(answers) >= self.awaited and self._are_enough([complete[client] for client in valid])

        # step() takes its inputs from these three attributes.
        self.used = valid if has_quorum else []
        self.lost = [client for client in asked if client not in self.used]
        self._delivered.answers = {client: self._weighted(client, answer) for client, answer in complete.items()}
        self.change = None  # so that the last round's change is not published again
        before = self.model
        self.step()

        # The sites have trained from the model before the step, so their losses judge that one.
        has_no_loss = bool(self.used) and not any(complete[client].ledger.losses for client in self.used)
        has_normal_loss = self.losses.note(self._median_loss(complete))
        self.sound = before if has_normal_loss or has_no_loss else None
        if len(self.used) == 1 and self.config.cohort_size > 1:
            self.lone_rounds += 1
        self.totals += Counts(clients_refused=len(reasons))
        self.counted |= dict.fromkeys(self.used, self.round)
        self._failures = 0 if self.used else self._failures + 1
        if self._failures >= MOST_FAILURES or not self.x.isfinite().all():
            raise Diverged(f"too few of the sites' updates are sound, up to round {self.round}: mend those sites and give the "
                           "same command again, or begin a run with a smaller federated.lr")  # fmt: skip
        return reasons

    def _are_enough(self, valid: Sequence[SiteReply]) -> bool:
        """Each vector of the replies makes a mean of its own, and an algorithm may let only some sites send it."""
        senders = [sum(bool(answer.reply[name].weights) for answer in valid) for name in self.algorithm.replied]
        return len(valid) >= self.needed and all(count >= self.config.min_sites for count in senders if count)

    def _is_complete(self, answer: SiteReply) -> bool:
        """Whether a site has sent one of the algorithm's vectors or more, and its statistics if the model has any."""
        has_statistics = STATISTICS not in answer.reply or bool(answer.reply[STATISTICS].weights)
        return has_statistics and any(answer.reply[name].weights for name in self.algorithm.replied)

    @property
    def founders_samples(self) -> list[int]:
        """The numbers of samples of the first sites, without those that are hidden."""
        return [size for client, size in self.samples.items() if size and client < self.config.clients]

    def _weighted(self, client: int, answer: SiteReply) -> SiteReply:
        """Replaces a reply's weights where its site cannot know them.

        A sum over the whole run needs the same weight in every round, relative to the mean size. A site that hides its size
        counts as one of the mean size.
        """
        unit = self.config.unit_of_weight(self.founders_samples or [1])
        size = self.samples.get(client)
        if size == 0 and self.algorithm.weighs_samples:
            known = [samples for samples in self.samples.values() if samples] or [1]
            weight = sum(known) / len(known)
        elif unit is not None and self.algorithm.client_vectors:
            weight = size / unit if size else 1.0
        else:
            return answer
        parts = {name: answer.reply[name] for name in self.algorithm.replied}
        # A vector that was not sent keeps its weight of 0.
        weighted = {name: replace(part, weights=weight * part.weights.bool().double()) for name, part in parts.items()}
        return answer._replace(reply={**answer.reply, **weighted})

    def _median_loss(self, answers: Mapping[int, SiteReply]) -> float:
        """Takes the median, so that no single site can end the run by the loss that it reports."""
        losses = [float(answers[client].ledger.loss_sums / answers[client].ledger.losses) for client in self.used]
        finite = [loss for loss in losses if math.isfinite(loss)]
        return statistics.median_low(finite) if finite else math.nan

    def _judge(self, answers: Mapping[int, SiteReply]) -> dict[int, str]:
        """Lets the guards judge each vector of the replies, with a history of its own. Returns the reasons for refusals."""
        scale = scale_of(float(self.x.norm()), len(self.x))
        reasons: dict[int, str] = {}
        for fragment, name in enumerate(self.algorithm.replied):
            sent = {client: answer.reply[name].values for client, answer in answers.items() if answer.reply[name].weights}
            deltas = {client: guards.Delta(float(vector.norm()), self.config.local_steps) for client, vector in sent.items()}
            leeway = 1.0 if name == "delta" else GRADIENTS_LEEWAY
            guard = guards.Guard(fragment, scale, None, leeway)
            is_alone = len({*deltas, *self.clients.tolist()}) == 1
            refused, self._typical_norms = guards.judge_lengths(guard, deltas, self._typical_norms, is_alone)
            reasons |= refused
        for client, answer in answers.items():
            if STATISTICS in answer.reply and not self._are_possible(answer.reply[STATISTICS].values[0]):
                reasons.setdefault(client, IMPOSSIBLE_STATISTICS)
        return reasons

    def _are_possible(self, statistics: Tensor) -> bool:
        """Checks one site's running statistics. Sites may measure in unlike units, so they are not compared."""
        assert self.layout is not None
        if not statistics.abs().le(LARGEST_STATISTIC).all():
            return False
        entries = self.layout.statistics
        tensors = views_of(entries, statistics)
        variances = (tensors[entry.name] for entry in entries if entry.name.endswith("running_var") and entry.integer is None)
        # Integer buffers travel as floats. They are valid if decoding and encoding gives the same floats.
        again = torch.cat([entry.encoded(tensors[entry.name], statistics.dtype) for entry in entries])
        has_valid_integers = torch.equal(again, statistics)
        return has_valid_integers and all(variance.ge(0).all() for variance in variances)

    @property
    def current_validations(self) -> list[dict[str, Any]]:
        """The validations of the present model. An absent site's last one says nothing about it."""
        return [each for _, each in sorted(self.validations.items()) if each["step"] == self.round]

    def validation(self) -> dict[str, float]:
        """Returns the means of the current validations, weighted by their samples."""
        return mean_over_sites([(each["samples"], _values_of(each)) for each in self.current_validations])

    def saved(self) -> tuple[Vectors, dict[str, Any]]:
        vectors, _, counts = self.state()
        return vectors, {
            "counts": counts,
            "loss": self.loss,
            "samples": self.samples,
            "reported": self.reported,
            "counted": self.counted,
            "figures": self.validations,
            "usual": self._typical_norms,
            "lone_rounds": self.lone_rounds,
            "losses": asdict(self.losses),
        }

    def load(self, vectors: Vectors, metadata: Mapping[str, Any]) -> None:
        """The reverse of :meth:`saved`. JSON has turned the clients' numbers into strings."""
        self.restore(vectors, {}, metadata["counts"])
        self.loss = metadata["loss"]
        self.lone_rounds = metadata.get("lone_rounds", 0)
        self.losses = DivergenceDetector(**metadata.get("losses", {}))
        self.samples = {int(client): size for client, size in metadata.get("samples", {}).items()}
        self.reported = {int(client): ReportedData(*each) for client, each in metadata.get("reported", {}).items()}
        self.counted = {int(client): each for client, each in metadata["counted"].items()}
        self.validations = {int(client): each for client, each in metadata["figures"].items()}
        self._typical_norms = {int(fragment): TypicalNorm(*each) for fragment, each in metadata["usual"].items()}
