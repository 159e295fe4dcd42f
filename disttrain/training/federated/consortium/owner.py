"""The server's loop of a federated run between real sites. `owner_command.py` starts it, and `site.py` is the other side.

The owner runs the server, and has no data. It never connects to a site: all read and write objects on a hub. There, a record
closes each round, and can be written only once.

:meth:`Owner._run_round` makes one round:

1. It posts a *call*, which asks a cohort of sites to train, and waits for their replies (`open_round.py`).
2. It makes the server's step from the valid replies (`server.py`), and uploads the new model (`publisher.py`).
3. It saves the server's state, and then writes the record. A restart ignores a round that has no record.

After all rounds, one more call (``is_last``) only asks every site to validate the final model.

A site has three identities, between which ``SiteList`` translates:

- its name;
- its number as a client, which is its index in the list of names. The server uses it;
- its number as a worker, which changes whenever its process restarts. The hub uses it.
"""

import math
import socket
import statistics
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from disttrain.config import RunConfig
from disttrain.config.load import stored_config
from disttrain.core.disk import write_atomically
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.federated.divergence import advice_on_divergence
from disttrain.federated.model_layout import STATISTICS
from disttrain.hub.protocol import disk_space, private_metrics, rules
from disttrain.hub.protocol.announcements import RoundAnnouncer
from disttrain.hub.protocol.cleanup import clean_up
from disttrain.hub.protocol.messages import Contribution, Mean, Record, RefusedPayload
from disttrain.hub.protocol.round_keys import RoundKeys, StreamPools
from disttrain.hub.protocol.run_state import RunState
from disttrain.recording.run_folder import RunFolder
from disttrain.simulation.in_process import Diverged
from disttrain.training.federated.clients.site_files import initial_model, notes_on
from disttrain.training.federated.consortium.continuation import committed_version
from disttrain.training.federated.consortium.data_changes import note_data_of
from disttrain.training.federated.consortium.founding import Founding
from disttrain.training.federated.consortium.kept_model import KeptModel
from disttrain.training.federated.consortium.messages import (
    Call,
    SiteMetrics,
    digest_of,
    name_of_metrics,
)
from disttrain.training.federated.consortium.open_round import CallPolicy, OpenRound, present
from disttrain.training.federated.consortium.publisher import HaltedOnFullHub, Publisher
from disttrain.training.federated.consortium.replies import ReplyFormat, SiteReply
from disttrain.training.federated.consortium.run_model import RunModel
from disttrain.training.federated.consortium.run_writer import RunWriter
from disttrain.training.federated.consortium.server import Server
from disttrain.training.federated.consortium.site_list import SiteList
from disttrain.training.federated.consortium.states import States, StateVersion

CALLS_KEPT = 64
"""The number of calls that stay on the hub. Older ones are deleted."""
NO_QUORUM = "in a round without a quorum of sound updates"
"""The reason in the record for a valid reply that has not counted."""


class Owner:
    """Begins the run, or continues it from its folder. `continuation.py` has already checked that the hub's log fits that folder.

    Threads: the main thread calls :meth:`run`, and alone touches the server's state. Background threads transfer payloads, upload
    copies of the model as snapshots, and delete old objects.
    """

    def __init__(self, config: RunConfig, folder: RunFolder, run_state: RunState) -> None:
        assert config.federated is not None
        self._config = config
        self._settings = config.federated
        self._folder = folder
        self._run_state = run_state
        self._connection = run_state.connection
        self._routes = StreamPools(self._connection)
        self._states = States(folder.checkpoints)
        self._announcer = RoundAnnouncer(run_state, None)
        self._site_list = SiteList(run_state)
        self._authors: dict[int, int] = {}  # by client: the worker that sent its last reply that counted
        self._late: set[int] = set()  # the workers that have missed their last deadline
        self._sized: set[int] = set()  # the workers whose reports on their data have been read
        run_state.is_far_behind = lambda: False  # so the thread that follows the records skips none

    def run(self) -> bool:
        """Returns whether all rounds were made. Raises ``Cancelled`` if the connection is given up."""
        run_state = self._run_state
        # The number of this notice identifies this process, in records and in saved states.
        self._process_number = run_state.post("coordinates", text=socket.gethostname())
        self._next_call = self._connection.first_free("call/", 0)
        record = run_state.newest
        version = committed_version(self._states, run_state.spec, record)
        if version is None and self._states.versions():
            raise UserError("the hub has lost rounds while this command started: give it again")
        metadata = {} if version is None else self._states.metadata(version)
        founding = Founding(self._config, self._folder, self._connection, self._site_list, self._post_call)
        model = founding.await_the_model(metadata)
        if model is None:
            logger.info("the run was stopped before its first round")
            run_state.post("halt")
            return False
        self._set_up(model, version)
        if founding.uploads:
            self._connection.spawn(self._connection.delete_many, founding.uploads)
        self._connection.delete("snapshot/")  # an earlier process may have left some
        try:
            continues_in_a_new_log = version is not None and self._next_call == 0
            if continues_in_a_new_log:
                self._site_list.await_return(metadata.get("present", self._site_list.names))
            while record.stop_at is None:
                record = self._run_round(record)
        except HaltedOnFullHub:
            self._go_back_to(record)
        finally:
            self._run_writer.display.close()
            self._kept_model.write()
        if not run_state.is_over:
            run_state.post("done")
        self._finish()
        return record.finished

    # --- before the first round --------------------------------------------------------------------------------------

    def _set_up(self, model: RunModel, version: StateVersion | None) -> None:
        """Builds the server for the sites' model, from the saved state ``version`` if there is one."""
        self._model = model
        layout = model.file.layout
        initial = model.first
        if model.has_own_code:  # the sites' scripts build the model, and not the config
            write_atomically(self._folder.config, stored_config(self._config, model.name))
            self._settings = self._settings.for_own_code()
            self._config = self._config.model_copy(update={"federated": self._settings})
            weights_file = self._config.training.initial_weights
            if version is None and weights_file is not None:
                initial = initial_model(weights_file, layout, initial)
        self._kept_model = KeptModel(self._folder.weights, model.file)
        with users_mistakes("federated.server_optimizer: "):
            server = Server(self._config, layout, initial)
        self._server = server
        self._reply_format = ReplyFormat(self._settings, server.x, initial.get(STATISTICS))
        if version is None:
            self._note_sizes(self._site_list.fitting(model.spec))
            self._save(StateVersion(0, self._process_number), self._site_list.names, log="")  # no log has a round yet
        else:
            self._resume(version)
        if not self._folder.weights.exists():
            self._kept_model.note(server.model)
            self._kept_model.write()
        self._publisher = Publisher(server, self._run_state, self._routes, self._process_number)
        if not self._site_list.is_to_stop:
            self._publisher.check_hub_space(self._reply_format)
        self._run_writer = RunWriter(self._config, self._folder, server.round, model.units_per_sample, model.unit)
        self._run_writer.display.announce({
            "sites": ", ".join(self._site_list.names),
            "model": model.line,
            "algorithm": self._settings.description,
            "rounds": f"with {self._settings.mean} and a quorum of {server.needed}",
            "weights": self._settings.weighting_note(server.founders_samples),
            **notes_on(layout),
        })  # fmt: skip

    def _resume(self, version: StateVersion) -> None:
        vectors, metadata = self._states.load(version)
        with users_mistakes(f"the state in {self._states.folder} is not of this model: "):
            self._server.load(vectors, metadata)
        self._authors = {int(client): worker for client, worker in metadata.get("authors", {}).items()}
        self._states.keep_only(version, version.round)
        logger.info(f"continuing after round {self._server.round}")

    def _note_sizes(self, workers: Iterable[int]) -> None:
        """Reads the number of samples of each worker that is new. Its site may have come back with other data."""
        site_list = self._site_list
        for worker in workers:
            if worker not in self._sized and site_list.name_of(worker) in site_list.names:
                self._sized.add(worker)
                note_data_of(worker, site_list, self._server, self._connection)

    # --- sites -------------------------------------------------------------------------------------------------------

    def _draw_cohort(self, is_last: bool, workers: Sequence[int]) -> list[int]:
        """Draws the cohort from ``workers``. Admits new sites, unless the algorithm averages a fixed set of clients' states."""
        site_list = self._site_list
        if not self._settings.algorithm.client_vectors:
            site_list.admit(workers)
        self._note_sizes(workers)
        by_client = {site_list.client_of(worker): worker for worker in workers if site_list.name_of(worker) in site_list.names}
        if is_last:
            return list(by_client.values())
        return [by_client[client] for client in self._server.cohort(list(by_client))]

    def _call_cohort(self, is_last: bool, asked: Sequence[int]) -> None:
        server = self._server
        call = Call(
            round=server.round + 1,
            asked=tuple(asked),
            sites=tuple(self._site_list.names),
            counted=server.counted,
            authors=self._authors,
            held=digest_of(server.held),
            is_last=is_last,
            lone_rounds=server.lone_rounds if is_last else 0,
        )
        self._post_call(call)

    def _post_call(self, call: Call) -> None:
        """Writes a call under the next free number. A call that is made twice does no harm."""
        while not self._connection.create(f"call/{self._next_call}", call.encode()):
            self._next_call += 1
        if self._next_call >= CALLS_KEPT:
            self._connection.spawn(self._connection.forget, f"call/{self._next_call - CALLS_KEPT}")
        self._next_call += 1

    # --- a round -----------------------------------------------------------------------------------------------------

    def _run_round(self, previous: Record) -> Record:
        """Makes the round after the ``previous`` record, and returns its own record."""
        server = self._server
        is_last = server.round >= self._settings.rounds or self._site_list.is_to_stop
        round_keys = RoundKeys.of_round(previous.number + 1, self._routes)  # names the round's objects on the hub
        round = OpenRound(self._run_state, round_keys, previous, self._policy(is_last))
        arrived = round.run()
        # A head is a reply's metadata, such as its validation loss. A malformed payload decodes to None.
        heads = {worker: head for worker, (head, _) in arrived.items()}
        replies = {worker: self._reply_format.decode(payload) for worker, (_, payload) in arrived.items()}
        self._note_validations(heads, replies, is_last)
        self._run_writer.log(server.round, server.loss, server.totals, server.validation())
        if is_last:
            return self._close_last_round(previous, round, heads)

        if disk_space.has_halted(self._run_state):
            raise HaltedOnFullHub
        reasons = self._step(replies, round.asked)
        if server.losses.has_diverged:
            self._end_as_diverged(server.loss)
        mean = self._publisher.upload_mean(round.round_keys)  # before the record, which sends the sites to fetch it
        record = self._build_record(previous, round, heads, reasons, mean)
        return self._commit(previous, record)

    def _close_last_round(self, previous: Record, round: OpenRound, heads: Mapping[int, Contribution]) -> Record:
        """Publishes the final model unless it has diverged, and writes the record that ends the run."""
        server = self._server
        losses = [validation["loss"] for validation in server.current_validations]
        loss = statistics.median_low(losses) if losses else server.loss
        if server.losses.is_far_too_high(loss):
            self._end_as_diverged(loss)
        self._kept_model.note(server.model)
        self._kept_model.write()
        self._publisher.upload_result(self._folder.weights)
        record = self._build_record(previous, round, heads, reasons={}, mean=None)
        ending = {"stop_at": server.round, "finished": server.round >= self._settings.rounds}
        return self._commit(previous, record.model_copy(update=ending))

    def _go_back_to(self, record: Record) -> None:
        """Undoes the server's step of a round that has no record."""
        version = committed_version(self._states, self._run_state.spec, record)
        assert version is not None
        self._server.load(*self._states.load(version))
        logger.info(f"the run has {disk_space.HALTED}")

    def _end_as_diverged(self, loss: float) -> NoReturn:
        message = self._server.losses.words(loss, self._server.round)
        self._run_state.post("halt", text=message)
        raise Diverged(f"{message}. {advice_on_divergence(self._folder.weights)}")

    def _policy(self, is_last: bool) -> CallPolicy:
        return CallPolicy(
            step=self._server.round if is_last else self._server.round + 1,
            quorum=0 if is_last else self._server.awaited,
            seconds=getattr(self._settings.waiting, "seconds", math.inf),
            most_bytes=self._reply_format.most_bytes,
            draw=partial(self._draw_cohort, is_last),
            call=partial(self._call_cohort, is_last),
            on_notices=self._publisher.serve_snapshots,
        )

    def _note_validations(
        self, heads: Mapping[int, Contribution], replies: Mapping[int, SiteReply | None], is_last: bool
    ) -> None:
        for worker, head in heads.items():
            report = head.progress.validation
            reply = replies[worker]
            if reply is None or report is None:
                continue
            has_valid_size = 0 < report.samples < 2**53  # a float holds such a weight exactly
            has_valid_loss = report.loss is not None and math.isfinite(report.loss)
            if has_valid_size and has_valid_loss:
                validation = {"step": report.step, "loss": report.loss, "samples": report.samples, "accuracy": reply.accuracy}
                self._note_validation(worker, validation, is_last)
        if self._server.round == 0:  # divergence is measured against the first model's worst loss
            self._server.losses.first = max((each["loss"] for each in self._server.current_validations), default=None)

    def _note_validation(self, worker: int, validation: dict[str, Any], is_last: bool) -> None:
        """Keeps a worker's validation, with its further metrics. Replies repeat a validation until the next one is made."""
        client = self._site_list.client_of(worker)
        known = self._server.validations.get(client, {})
        is_repeated = all(known.get(key) == validation[key] for key in ("step", "loss", "samples"))
        if is_repeated and not is_last:
            return
        metrics = self._site_list.read_object(SiteMetrics, name_of_metrics(worker, self._server.round + 1, is_last))
        if metrics is not None:
            validation["metrics"] = {name: value for name, value in metrics.values.items() if name != "loss"}
        self._server.validations[client] = validation

    def _step(self, replies: Mapping[int, SiteReply | None], asked: Sequence[int]) -> dict[int, str]:
        """Makes the server's step. Returns the workers whose replies do not count, with the reason."""
        server = self._server
        client_of = self._site_list.client_of
        cohort = self._in_order(client_of(worker) for worker in asked)
        by_client = {client_of(worker): reply for worker, reply in replies.items()}
        ordered = {client: by_client[client] for client in cohort if client in by_client}
        refused = server.take(ordered, cohort)
        reasons = {}
        for worker in replies:
            client = client_of(worker)
            if client in server.used:
                self._authors[client] = worker
            else:
                reasons[worker] = refused.get(client, NO_QUORUM)
        if server.sound is not None:  # the model before this step, unless its losses were too high
            self._kept_model.note(server.sound)
        self._run_writer.note_round(server.round, list(server.used), dict(enumerate(self._site_list.names)), asked=cohort)
        return reasons

    def _in_order(self, clients: Iterable[int]) -> list[int]:
        """Orders clients as a round without faults does. So the sum's last bits do not depend on which site came back first."""
        asked = dict.fromkeys(clients)
        usual = [client for client in self._server.cohort(range(len(self._site_list.names))) if client in asked]
        return list(dict.fromkeys([*usual, *asked]))

    def _note_absences(self, round: OpenRound) -> dict[int, str]:
        """Returns the workers that later rounds do not call, with the reason.

        A *silent* worker shows no sign of life. A late one has missed the deadline, which may be too short to tell a dead site
        from a slow one. So it is dropped only if it misses two in a row.
        """
        late_now = set(round.late)
        late_twice = self._late & late_now
        late_and_not_asked = self._late - set(round.asked)
        self._late = late_and_not_asked | (late_now - late_twice)
        return dict.fromkeys(late_twice, "it has missed two deadlines") | dict.fromkeys(round.silent, rules.SILENT)

    def _build_record(
        self, previous: Record, round: OpenRound, heads: Mapping[int, Contribution], reasons: Mapping[int, str], mean: Mean | None
    ) -> Record:
        """Describes a round: whose replies have counted, the ``reasons`` why others have not, and who is still a member."""
        server = self._server
        notices = self._run_state.notices
        absent = {worker: reason for worker, reason in self._note_absences(round).items() if worker not in heads}
        members = tuple(worker for worker in present(previous, notices) if worker not in absent)
        counted = sorted(heads.keys() - reasons)
        refused = [RefusedPayload(worker=worker, step=server.round, reason=reason) for worker, reason in sorted(reasons.items())]
        oldest_kept_round = round.round_keys.number + 1 - self._publisher.kept_rounds
        return rules.record_after(
            previous,
            notices,
            members,
            absent,
            oldest_kept_round,
            author=None,  # the owner is the run's coordinator, and no worker
            time=self._connection.clock.wall(),
            # `order` is a request to the coordinator, and never enters a record.
            contributions=tuple(heads[worker].model_copy(update={"order": None}) for worker in counted),
            mean=mean,
            coordinator=self._process_number,
            refused=tuple(refused),
            tokens=server.totals.evaluations * self._model.units_per_sample,
            steps=self._settings.rounds,
        )

    def _save(self, version: StateVersion, present: Sequence[str], log: str) -> None:
        """Stores all that the run needs to go on without its hub. ``log`` is ``RunSpec.place`` of the log that has this round."""
        vectors, metadata = self._server.saved()
        more = {
            "sites": self._site_list.names,
            "present": present,
            "authors": self._authors,
            "offer": self._model.spec.offer.encode().decode(),  # a message to JSON bytes, and these to text
        }
        if self._model.has_own_code:
            more["layout"] = self._model.file.layout.encode().decode()
        self._states.save(version, vectors, metadata | more | {"log": log})

    def _commit(self, previous: Record, full: Record) -> Record:
        """Stores the server's state, and then the record that commits it. ``full`` still has the sites' private metrics."""
        connection = self._connection
        version = StateVersion(full.number, self._process_number)
        self._save(version, [self._site_list.name_of(worker) for worker in full.members], self._run_state.spec.place)
        record = private_metrics.set_apart(connection, full)
        was_created = connection.create(f"record/{record.number}", record.encode())
        if not was_created and self._run_state.record(record.number) != record:
            raise UserError(f"another process of the owner has closed round {record.number}: let only one run")
        self._run_state.note(record)
        self._states.keep_only(version, record.number)
        connection.spawn(clean_up, self._run_state, previous, record)
        self._announcer.announce_others(previous, full)
        self._kept_model.write_if_due()
        return record

    def _finish(self) -> None:
        """Writes the final weights and the summary to the run's folder."""
        server = self._server
        self._kept_model.write_the_result(server.model)
        more = {
            "clients": len(self._site_list.names),
            "sites": dict(enumerate(self._site_list.names)),
            "site_validation": dict(sorted(server.validations.items())),
            "validating_sites": len(server.current_validations),
            "lone_rounds": server.lone_rounds,
        }
        if self._model.has_own_code:
            more["own_model"] = self._model.name
        self._run_writer.finish(server.round, self._model.name, self._model.file.digest(server.model), server.totals, more)
