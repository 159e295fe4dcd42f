"""The client's loop of a federated run. The site's data and its algorithm's state never leave it."""

import math
import re
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch

from disttrain.config import RunConfig
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.federated.link_compression import Downlink
from disttrain.federated.model_layout import PERSONAL, STATISTICS, model_in
from disttrain.federated.rounds import Block, Counts, first_states
from disttrain.federated.work import Plan, Vectors, Work
from disttrain.hub.protocol import private_metrics
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.messages import Contribution, Progress, Record, Validation
from disttrain.hub.protocol.pieces import Streams
from disttrain.hub.protocol.run_state import RunState
from disttrain.recording.run_folder import RunFolder, read_backwards
from disttrain.training.federated.clients.own_data import OwnDataProblem
from disttrain.training.federated.clients.site_files import listed, notes_on
from disttrain.training.federated.clients.site_model import SiteModel
from disttrain.training.federated.consortium.baseline import train_alone
from disttrain.training.federated.consortium.data_changes import OwnDataCheck
from disttrain.training.federated.consortium.follower import Follower
from disttrain.training.federated.consortium.kept_model import KeptModel
from disttrain.training.federated.consortium.messages import (
    METRIC_NAME,
    MOST_METRICS,
    Call,
    SiteMetrics,
    digest_of,
    name_of_metrics,
    own_folder,
    put,
    put_if_it_fits,
    upload,
)
from disttrain.training.federated.consortium.model_parts import ModelParts
from disttrain.training.federated.consortium.replies import ReplyFormat, SiteReply
from disttrain.training.federated.consortium.run_model import RunModel, send_first_weights
from disttrain.training.federated.consortium.run_writer import RunWriter
from disttrain.training.federated.consortium.site_list import DISAGREE, offers_in
from disttrain.training.federated.consortium.states import States, StateVersion
from disttrain.training.federated.simulated.run import local_lr

STOPPED_EARLY = "the run was stopped without a result"


class _TooLate(Exception):
    """The round has closed while this site computed."""


class FederatedSite:
    """One client, in its site's leader. Its data and model are loaded before, so nobody waits for a site that fails there.

    :meth:`run` is called again for each new log, if the hub loses one. Only the owner's calls say which of the site's saved
    states is committed. ``rounds`` is the number of rounds that the run has made so far.

    Threads: all methods run in the main thread. The ``Follower`` has the background threads.
    """

    def __init__(self, config: RunConfig, folder: RunFolder, name: str, models: tuple[SiteModel, RunModel], rounds: int) -> None:
        assert config.federated is not None
        self._config, self._section, self._name = config, config.federated, name
        self._site_model, self._model = site_model, model = models
        self._problem, self._data = OwnDataProblem(site_model, config.training.seed), site_model.data[0]
        self._engine = self._problem.engine(self._section.build())
        self._format = ReplyFormat(self._section, self._problem.start, model.first.get(STATISTICS))
        self._states, self._kept_model = States(folder.checkpoints), KeptModel(folder.weights, model.file)
        self._first_state = first_states(self._section, self._engine.clients, self._problem.start, self._problem.sizes)
        self._committed: tuple[Call | None, Vectors] = None, self._first_state  # the state under the last call that was read
        self._furthest = next((int(line["step"]) for _, line in read_backwards(folder.rounds) if line), 0)  # the last round seen
        self._run_writer = RunWriter(config, folder, max(rounds, self._furthest), model.units_per_sample, model.unit)
        self._run_writer.display.announce({
            "site": name,
            "data": self._data.description,
            "model": model.line,
            "algorithm": self._section.description,
            "means": f"each is of at least {self._section.min_sites} of the sites",
            "compute": site_model.description,
            **notes_on(site_model.layout),
        })  # fmt: skip
        self._data_check = OwnDataCheck(folder.checkpoints, self._section, self._data, site_model.is_private)
        self._totals, self._loss = self._run_writer.last_totals, math.nan
        self._measured: tuple[int, dict[str, float]] | None = None
        self._unsent: set[str] = set()  # the metrics of which the site has said that the owner does not get them
        self.has_the_result = False

    def run(self, run_state: RunState, worker: int, also_alone: bool = False) -> bool:
        """Returns whether the run has made all its rounds. Raises ``Cancelled`` if the connection is given up."""
        self._run_state, self._connection = run_state, run_state.connection
        self._streams = Streams(self._connection)
        self._asked_in, self._noted = 0, run_state.spec.start
        self._has_compared = self._has_warned_of_others = False
        self._call_for_the_model: Call | None = None
        self._worker, downlink = worker, Downlink(self._section.algorithm, self._section.down)
        self._follower = follower = Follower(self._run_state, worker, downlink, self._model.first, self._model.spec.offer)
        self._data_check.report(self._connection, worker, lambda: run_state.is_over)
        if self._model.has_own_code and self._connection.get("parts") is None:
            put_if_it_fits(self._connection, f"{own_folder(worker)}parts", self._model.parts, lambda: run_state.is_over)
        follower.start()
        if follower.call is None and not run_state.spec.start:
            logger.info(f"the run begins when {self._section.clients} sites are there")
        try:
            while not follower.has_ended:
                self._handle_news()
        except Cancelled:
            self._kept_model.write()  # the owner's folder may have been lost with the hub
            raise
        finally:
            self._run_writer.display.close()
        return self._finish(also_alone)

    def _handle_news(self) -> None:
        """Catches up with the log, answers the newest call if it is open, and waits for the next call or record."""
        follower, connection = self._follower, self._connection
        call, spec, num_notices = follower.call, follower.spec, len(self._run_state.notices)
        self._check_the_model()
        if call is not None and spec is None:  # its thread is about to set it
            connection.wait_for(lambda: follower.spec is not None)
            return
        if call is not None:
            self._compare(call)
            follower.catch_up()  # before its first call, an owner may have no model yet
        self._note_the_records()
        follower.ensure_membership()
        if call is not None and call.wants_model:
            if self._worker in call.asked and call is not self._call_for_the_model:
                self._call_for_the_model = call
                send_first_weights(self._streams, self._worker, self._model, lambda: follower.has_ended)
        elif call is not None and call.round == follower.rounds + 1 and call.round > self._asked_in:
            if call.held != digest_of(follower.held):  # such as initial weights that this host has drawn differently
                follower.load_snapshot()
                return
            self._note_the_model(call)
            self._serve(call)

        def has_news() -> bool:
            is_behind = call is not None and self._run_state.newest.number > follower.rounds
            has_another_site = spec is None and len(self._run_state.notices) > num_notices
            return follower.call is not call or follower.spec is not spec or has_another_site or is_behind or follower.has_ended

        if not connection.wait_for(has_news, connection.timeouts.stuck) and connection.is_in_touch:
            logger.info(f"round {self._run_state.newest.number + 1} still waits for other sites, or for the owner's process")

    def _check_the_model(self) -> None:
        """Raises a UserError if this site's model is not the run's. Until that is decided, only warns of other models."""
        own, spec = self._model.spec.offer, self._follower.spec
        if spec is not None and spec.misfit(own):
            parts = self._connection.get("parts")
            difference = "" if parts is None else self._model.parts.difference_from(ModelParts.decode(parts))
            raise UserError(spec.misfit(own, difference))
        if spec is None and not self._has_warned_of_others:
            others = [worker for worker, offer in offers_in(self._run_state).items() if offer.model_key != own.model_key]
            if others:
                self._has_warned_of_others = True
                logger.warning(f"this site and {self._run_state.label(others[0])} {DISAGREE}")

    def _compare(self, call: Call) -> None:
        """Raises a UserError if the run has no place for this site."""
        if self._has_compared:
            return
        if (algorithm := self._section.algorithm).client_vectors and self._name not in call.sites:
            raise UserError(f"{algorithm.name} keeps a mean over the {len(call.sites)} sites that began the run, so no other can "
                            "join: ask the owner for a new run. fedavg and fedadam take new sites at any time")  # fmt: skip
        self._has_compared = True
        self._run_writer.start_clock()

    # --- saved states ------------------------------------------------------------------------------------------------

    def _note_the_model(self, call: Call) -> None:
        """Keeps the model that a call has confirmed. A call to this worker is from a living owner, and not from a backup."""
        rounds, path = self._follower.rounds, self._kept_model.path
        if rounds < self._furthest and self._worker in call.asked:
            kept = ""
            if path.exists():
                earlier = path.rename(path.with_name("earlier_model.safetensors"))
                kept = f"; its model of then is in {earlier}"
            logger.warning(f"the owner goes on after round {rounds}, although this site has seen round {self._furthest}{kept}")
            self._furthest = rounds
        if 0 < rounds >= self._furthest:
            self._furthest = rounds
            self._kept_model.note(self._with_personal(self._follower.held, call))

    def _with_personal(self, vectors: Vectors, call: Call | None = None) -> Vectors:
        """Returns the model in the server's ``vectors``, with this site's own layers as they are at a call, or at the newest."""
        if PERSONAL not in self._first_state:
            return model_in(vectors)
        call = call or self._follower.call
        state = self._first_state if call is None or self._name not in call.sites else self._state_for(call)
        return model_in(vectors) | {PERSONAL: state[PERSONAL][0]}

    def _state_for(self, call: Call) -> Vectors:
        if self._committed[0] is not call:
            self._committed = call, self._committed_state(call, call.sites.index(self._name))
        return self._committed[1]

    def _committed_state(self, call: Call, client: int) -> Vectors:
        """Returns the state of the last round in which this site has counted, and deletes the states that have not counted."""
        last, author = call.counted.get(client), call.authors.get(client)
        version = next((each for each in self._states.versions() if each.round == last and author in (None, each.author)), None)
        if version is None and last and self._section.algorithm.client_vectors:
            raise UserError(
                f"{self._section.algorithm.name} needs this site's state after round {last}, which is not in "
                f"{self._states.folder}: name the folder that has it as run.directory. If it is lost, the owner can revoke this "
                "site, or begin a new run whose training.initial_weights are this one's model"
            )
        self._states.keep_only(version, call.round - 1)
        if version is None and last and self._first_state:
            logger.warning(f"{self._states.folder} lacks this site's state after round {last}, so that state begins anew")
        return self._first_state if version is None else self._states.load(version)[0]

    def _note_the_records(self) -> None:
        closed = self._follower.rounds
        if self._noted < self._asked_in <= closed:
            self._note_the_verdict(self._asked_in)
        if self._noted < closed >= self._furthest:
            self._noted = closed
            own = {worker for worker, site_slot in enumerate(self._run_state.site_slots) if site_slot.name == self._name}
            self._run_writer.note_round(closed, [0] if own & {*self._record(closed).contributors} else [], {0: self._name})

    def _record(self, number: int) -> Record:
        newest = self._run_state.newest
        return newest if newest.number == number else self._run_state.record(number)

    def _note_the_verdict(self, number: int) -> None:
        record, self._noted = self._record(number), number
        counts = self._worker in record.contributors
        self._totals += Counts(clients_used=int(counts), clients_lost=int(not counts))
        self._run_writer.note_round(number, [0] * counts, {0: self._name})
        if not counts:
            reason = private_metrics.restored(self._connection, record).refusal_of(self._worker) or "late"
            logger.warning(f"round {number}: this site's update is {reason}, and is left out")

    # --- a round -----------------------------------------------------------------------------------------------------

    def _serve(self, call: Call) -> None:
        """Validates if that is due, and replies if it is asked."""
        every, rounds = self._config.training.validate_every, self._follower.rounds
        is_asked = self._worker in call.asked
        if is_asked:
            self._asked_in = call.round
            self._data_check.note_training(self._connection, self._worker)
        self._site_model.on_pass = lambda may_end: self._before_a_pass(may_end, call.round if is_asked else math.inf)
        with suppress(_TooLate):
            is_due = call.is_last or not rounds or (every and rounds % every == 0)  # the first shows whether the run diverges
            self._log(rounds, self._validate(rounds, self._with_personal(self._follower.held, call)) if is_due else {})
            if is_asked:
                answer = self._answer(call)
                self._follower.busy_since = None
                self._send(call, answer)
        self._follower.busy_since = None

    def _before_a_pass(self, may_end: bool, round: float = math.inf) -> None:
        """Runs before each pass through the model. Notes that the site is not stuck, and aborts work that is too late."""
        self._follower.busy_since = self._connection.clock.monotonic()
        if not may_end:
            return
        if self._connection.given_up:
            raise Cancelled(self._connection.given_up)
        if self._run_state.newest.number >= round:
            raise _TooLate

    def _validate(self, rounds: int, model: Vectors) -> dict[str, float]:
        if self._measured is None or self._measured[0] != rounds:
            self._measured = rounds, self._problem.validate(model)
        return {f"validation_{name}": value for name, value in self._measured[1].items()}

    def _answer(self, call: Call) -> SiteReply:
        section, number, client = self._section, call.round - 1, call.sites.index(self._name)
        unit = section.unit_of_weight([1])  # only the owner knows the other sites' sizes, and divides by their mean
        plan = Plan(section, section.clients, self._config.training.seed, number, 0.0, True, unit, self._site_model.layout)
        clients = torch.tensor([client])
        self._problem.stand_for(client)
        if call.is_last:
            return SiteReply({}, Work.of_block(self._problem, plan, clients).ledger)
        before, held = self._state_for(call), self._follower.held
        message = {name: held[name] for name in (*self._sent, *held.keys() & {STATISTICS})}
        block = Block(
            clients, message, before, replace(plan, lr=local_lr(self._config, number), hides_clients=section.hides_sites)
        )
        reply, state, ledger = self._engine.compute(block)
        if state:
            self._states.save(StateVersion(call.round, self._worker), state, {})
        self._loss = float(ledger.loss_sums / ledger.losses)
        self._totals += Counts(bytes_up=int(ledger.bytes_up), evaluations=int(ledger.evaluations), scored=int(ledger.scored))
        return SiteReply(reply, ledger)

    @property
    def _sent(self) -> list[str]:
        """The names in the algorithm's message, which need not have the model."""
        return list(self._section.algorithm.broadcast(self._section.algorithm.init(torch.zeros(1))))

    def _send(self, call: Call, answer: SiteReply) -> None:
        validation, loss = None, self._loss
        if self._site_model.is_private:
            nothing = torch.zeros(1)
            answer, loss = answer._replace(ledger=replace(answer.ledger, loss_sums=nothing, losses=nothing)), math.nan
        elif self._measured is not None and self._measured[1]:
            rounds, measured = self._measured
            validation = Validation(step=rounds, samples=self._data.validation_size, loss=measured["loss"])
            answer = answer._replace(accuracy=measured.get("accuracy", math.nan))
            self._send_metrics(call, measured)
        payload, tokens = self._format.encode(answer), int(answer.ledger.evaluations) * self._model.units_per_sample
        progress = Progress(tokens=tokens, loss=loss, validation=validation)  # JSON has null for what is not finite
        head = Contribution(worker=self._worker, step=call.step, size=len(payload), progress=progress).head()
        folder = f"round/{call.round}/from/{self._worker}/"
        upload(self._streams, folder, payload, head, lambda: self._has_closed(call))

    def _has_closed(self, call: Call) -> bool:
        return self._run_state.newest.number >= call.round or self._run_state.is_over

    def _send_metrics(self, call: Call, measured: dict[str, float]) -> None:
        """Stores the metrics besides the loss. Validation has already warned of those that are not finite."""
        finite = [name for name in measured if name != "loss" and math.isfinite(measured[name])]
        names = [name for name in finite if re.fullmatch(METRIC_NAME, name)][:MOST_METRICS]
        if unsent := [name for name in finite if name not in names and name not in self._unsent]:
            self._unsent.update(unsent)
            logger.warning(f"only this site records {listed(unsent)}: the owner gets at most {MOST_METRICS} metrics, whose names "
                           "have at most 64 ASCII letters, digits and signs of _./@-")  # fmt: skip
        if names or call.is_last:
            data = SiteMetrics(values={name: measured[name] for name in names}).encode()
            padded = data + b" " * (-len(data) % private_metrics.PADDED_BYTES)
            put(self._connection, name_of_metrics(self._worker, call.round, call.is_last), padded, lambda: self._has_closed(call))

    # --- records -----------------------------------------------------------------------------------------------------

    def _log(self, rounds: int, measured: dict[str, float]) -> None:
        self._totals += Counts(bytes_down=self._follower.received_bytes)
        self._follower.received_bytes = 0
        if measured or not math.isnan(self._loss):
            self._run_writer.log(rounds, self._loss, self._totals, measured)

    def _finish(self, also_alone: bool) -> bool:
        run_state, self._site_model.on_pass = self._run_state, self._before_a_pass
        self._check_the_model()  # a site may come after the end
        result = self._follower.result()
        self._connection.wait_for(lambda: run_state.is_over, self._connection.timeouts.poll)  # `stop` checks that first
        run_state.post_briefly("done", self._worker)
        if result is None:
            reason = next((each.text for each in run_state.notices if each.kind == "halt"), "")
            logger.info(f"the run has {reason}; ask its owner for the last sound model" if reason else STOPPED_EARLY)
            return False
        rounds, model = result[0], self._with_personal(result[1])
        self._log(rounds, measured := self._validate(rounds, model))
        self._kept_model.write_the_result(model)
        more: dict[str, Any] = {"sites": {0: self._name}, **measured}
        more |= {"own_model": self._model.name} if self._model.has_own_code else {}
        if self._measured is not None and (own := dict(self._measured[1])):
            validation = {"step": rounds, "loss": own.pop("loss"), "samples": self._data.validation_size, "metrics": own}
            if also_alone and rounds:
                validation["alone"] = train_alone(self._config, self._problem, rounds)
            more["site_validation"] = {0: validation}
        more["lone_rounds"] = self._follower.call.lone_rounds if self._follower.call else 0
        self._run_writer.finish(rounds, self._model.name, self._model.file.digest(model), self._totals, more)
        self._site_model.on_pass = lambda may_end: None
        self._site_model.load(model)
        self.has_the_result = True
        return rounds >= self._section.rounds
