"""The client's loop of a federated run. The site's data and its algorithm's state never leave it."""

import math
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch

from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.federated.link_compression import Downlink
from disttrain.federated.rounds import Block, Counts, SerialEngine, first_states
from disttrain.federated.work import Plan, Vectors, Work
from disttrain.hub.protocol import private_metrics
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.messages import Contribution, Progress, Record, Validation
from disttrain.hub.protocol.pieces import Streams
from disttrain.hub.protocol.run_state import RunState
from disttrain.recording.run_folder import RunFolder, read_backwards
from disttrain.training.config import RunConfig
from disttrain.training.consortium.baseline import train_alone
from disttrain.training.consortium.follower import Follower
from disttrain.training.consortium.kept_model import KeptModel
from disttrain.training.consortium.messages import Call, ModelSpec, digest_of, upload
from disttrain.training.consortium.replies import ReplyFormat, SiteReply
from disttrain.training.consortium.run_writer import RunWriter
from disttrain.training.consortium.states import States, StateVersion
from disttrain.training.simulation.federated import local_lr
from disttrain.training.simulation.own_data import OwnDataProblem, first_model

STOPPED_EARLY = "the run was stopped without a result"


class _TooLate(Exception):
    """The round has closed while this site computed."""


class FederatedSite:
    """One client. It loads its data and the model before it enters the run, so that nobody waits for a site that fails there.

    :meth:`run` is called again for each new log, if the hub loses one. Only the owner's calls say which of the site's saved
    states is committed. ``rounds`` is the number of rounds that the run has made so far.

    Threads: all methods run in the main thread. The ``Follower`` has the background threads.
    """

    def __init__(self, config: RunConfig, folder: RunFolder, name: str, device: torch.device, rounds: int) -> None:
        assert config.federated is not None
        self._config, self._section, self._name = config, config.federated, name
        with users_mistakes():
            self._corpus = corpus = config.build_corpus()
            config.objective.check(corpus.task)
            module = first_model(config, corpus.task)
            self._model = ModelSpec.of(module, corpus.task)
            objective = config.objective.begin(module.to(device))
            self._problem = OwnDataProblem(module, objective, {0: corpus}, config.training.seed, self._section.batch_size)
        self._engine = SerialEngine(self._section.build(), self._problem)
        self._format = ReplyFormat(self._section, self._problem.start)
        self._states, self._kept_model = States(folder.checkpoints), KeptModel(folder.weights, self._problem.module_at)
        self._first_state = first_states(self._section, self._engine.clients, self._problem.start, self._problem.sizes)
        self._furthest = next((int(line["step"]) for _, line in read_backwards(folder.rounds) if line), 0)  # the last round seen
        self._run_writer = RunWriter(
            config, folder, max(rounds, self._furthest), corpus.task.units_per_sample, objective.unit(corpus.unit)
        )
        model = f"{config.model.description}, {len(self._problem.start):,} trainable parameters, on {device}"
        self._run_writer.display.announce({"site": name, "data": corpus.description, "model": model})
        self._totals, self._loss = self._run_writer.last_totals, math.nan
        self._measured: tuple[int, dict[str, float]] | None = None

    def run(self, run_state: RunState, worker: int, also_alone: bool = False) -> bool:
        """Returns whether the run has made all its rounds. Raises ``Cancelled`` if the connection is given up."""
        self._run_state, self._connection = run_state, run_state.connection
        self._streams = Streams(self._connection)
        self._asked_in, self._noted = 0, run_state.spec.start
        self._has_compared = False
        self._worker, downlink = worker, Downlink(self._section.algorithm, self._section.down)
        self._follower = follower = Follower(self._run_state, worker, downlink, self._problem.start, self._model.offer)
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
        if (call := follower.call) is not None:
            self._compare(call)
            follower.catch_up()  # before its first call, an owner may have no model yet
        self._note_the_records()
        follower.ensure_membership()
        if call is not None and call.round == follower.rounds + 1 and call.round > self._asked_in:
            if call.held != digest_of(follower.held):  # such as initial weights that this host has drawn differently
                follower.load_snapshot()
                return
            self._note_the_model(call)
            self._serve(call)

        def has_news() -> bool:
            is_behind = call is not None and self._run_state.newest.number > follower.rounds
            return follower.call is not call or is_behind or follower.has_ended

        if not connection.wait_for(has_news, connection.timeouts.stuck) and connection.is_in_touch:
            logger.info(f"round {self._run_state.newest.number + 1} still waits for other sites, or for the owner's process")

    def _compare(self, call: Call) -> None:
        """Raises a UserError if this site does not fit the run."""
        if self._has_compared:
            return
        theirs, algorithm = ModelSpec.decode(self._connection.await_object("model")), self._section.algorithm
        if (theirs.shapes, theirs.base) != (self._model.shapes, self._model.base):
            what = "trained parameters have other shapes" if theirs.shapes != self._model.shapes else "frozen weights differ"
            raise UserError(f"this site's model is not the run's: its {what}. Take the owner's model and tokenizer")
        if algorithm.client_vectors and self._name not in call.sites:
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
            self._kept_model.note(self._follower.held["x"])

    def _state_for(self, call: Call, client: int) -> Vectors:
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
        if counts:
            self._run_writer.warn_if_few(record)
        else:
            reason = private_metrics.restored(self._connection, record).refusal_of(self._worker) or "late"
            logger.warning(f"round {number}: this site's update is {reason}, and is left out")

    # --- a round -----------------------------------------------------------------------------------------------------

    def _serve(self, call: Call) -> None:
        """Validates if that is due, and replies if it is asked."""
        every, rounds = self._config.training.validate_every, self._follower.rounds
        is_asked = self._worker in call.asked
        if is_asked:
            self._asked_in = call.round
        self._problem.on_pass = lambda: self._before_a_pass(call.round if is_asked else math.inf)
        with suppress(_TooLate):
            is_due = call.is_last or not rounds or (every and rounds % every == 0)  # the first shows whether the run diverges
            self._log(rounds, self._validate(rounds, self._follower.held["x"]) if is_due else {})
            if is_asked:
                answer = self._answer(call)
                self._follower.busy_since = None
                self._send(call, answer)
        self._follower.busy_since = None

    def _before_a_pass(self, round: float = math.inf) -> None:
        """Runs before each pass through the model. Notes that the site is not stuck, and aborts work that is too late."""
        self._follower.busy_since = self._connection.clock.monotonic()
        if self._connection.given_up:
            raise Cancelled(self._connection.given_up)
        if self._run_state.newest.number >= round:
            raise _TooLate

    def _validate(self, rounds: int, x: torch.Tensor) -> dict[str, float]:
        if self._measured is None or self._measured[0] != rounds:
            self._measured = rounds, self._problem.validate(x, self._corpus)
        return {f"validation_{name}": value for name, value in self._measured[1].items()}

    def _answer(self, call: Call) -> SiteReply:
        section, number, client = self._section, call.round - 1, call.sites.index(self._name)
        plan = Plan(section, section.clients, self._config.training.seed, number, 0.0)
        clients, self._problem.corpora = torch.tensor([client]), {client: self._corpus}
        if call.is_last:
            return SiteReply({}, Work.of_block(self._problem, plan, clients).ledger)
        before = self._state_for(call, client)
        message = {name: self._follower.held[name] for name in self._sent}
        block = Block(clients, message, before, replace(plan, lr=local_lr(self._config, number)))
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
        validation = None
        if self._measured is not None:
            rounds, measured = self._measured
            validation = Validation(step=rounds, samples=len(self._corpus.validation), loss=measured["loss"])
            answer = answer._replace(accuracy=measured.get("accuracy", math.nan))
        payload, tokens = self._format.encode(answer), int(answer.ledger.evaluations) * self._corpus.task.units_per_sample
        progress = Progress(tokens=tokens, loss=self._loss, validation=validation)  # JSON has null for what is not finite
        head = Contribution(worker=self._worker, step=call.step, size=len(payload), progress=progress).head()
        folder = f"round/{call.round}/from/{self._worker}/"
        upload(
            self._streams, folder, payload, head, lambda: self._run_state.newest.number >= call.round or self._run_state.is_over
        )

    # --- records -----------------------------------------------------------------------------------------------------

    def _log(self, rounds: int, measured: dict[str, float]) -> None:
        self._totals += Counts(bytes_down=self._follower.received_bytes)
        self._follower.received_bytes = 0
        if measured or not math.isnan(self._loss):
            self._run_writer.log(rounds, self._loss, self._totals, measured)

    def _finish(self, also_alone: bool) -> bool:
        run_state, self._problem.on_pass = self._run_state, self._before_a_pass
        result = self._follower.result()
        self._connection.wait_for(lambda: run_state.is_over, self._connection.timeouts.poll)  # `stop` checks that first
        run_state.post_briefly("done", self._worker)
        if result is None:
            reason = next((each.text for each in run_state.notices if each.kind == "halt"), "")
            logger.info(f"the run has {reason}; ask its owner for the last sound model" if reason else STOPPED_EARLY)
            return False
        rounds, x = result
        measured = self._validate(rounds, x)
        self._log(rounds, measured)
        validation: dict[str, Any] = {
            "step": rounds,
            "loss": measured["validation_loss"],
            "samples": len(self._corpus.validation),
        }
        self._kept_model.write_the_result(x)
        if also_alone and rounds:
            validation["alone"] = train_alone(self._config, self._problem, self._corpus, rounds)
        more: dict[str, Any] = {"sites": {0: self._name}, "site_validation": {0: validation}, **measured}
        more["lone_rounds"] = self._follower.call.lone_rounds if self._follower.call else 0
        self._run_writer.finish(rounds, self._problem.module_at(x), self._totals, more)
        return rounds >= self._section.rounds
