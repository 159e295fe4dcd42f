"""The owner of a federated run, who has no data: calls each round, makes the server's step, and writes the record."""

import math
import secrets
import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

import torch

from disttrain.config import RunConfig
from disttrain.consortium.books import Books
from disttrain.consortium.calling import Calling, OpenRound, present
from disttrain.consortium.messages import Call, Model, Offer, digest_of, folder_of, upload
from disttrain.consortium.replies import Answer, ReplyFormat
from disttrain.consortium.server import Server
from disttrain.consortium.states import States, Version
from disttrain.data.base import ClassificationTask
from disttrain.elastic.protocol import figures, rules
from disttrain.elastic.protocol.cleaning import clean_up
from disttrain.elastic.protocol.messages import Contribution, Mean, Record, Refusal, SnapshotHead
from disttrain.elastic.protocol.run_state import RunState
from disttrain.elastic.protocol.telling import Teller
from disttrain.elastic.protocol.venue import Routes, Venue
from disttrain.elastic.store.base import Refused
from disttrain.errors import UserError, users_mistakes
from disttrain.federated.links import compresses
from disttrain.log import logger
from disttrain.parameters import FlatParameters
from disttrain.recording.output import RunFolder
from disttrain.simulation.own_data import first_model

NO_QUORUM = "in a round without a quorum of sound updates"


class Owner:
    """Begins the run, or continues it from the log and its folder."""

    def __init__(self, config: RunConfig, folder: RunFolder, run_state: RunState) -> None:
        assert config.federated is not None
        self._config, self._section, self._folder = config, config.federated, folder
        self._run_state, self._connection = run_state, run_state.connection
        self._routes, self._states = Routes(self._connection), States(folder.checkpoints)
        self._teller = Teller(run_state, None)
        self._sites: list[str] = []
        self._late: set[int] = set()  # the workers that have missed their last deadline
        self._served: set[int] = set()  # the notices that have asked for a snapshot
        run_state.is_far_behind = lambda: False

    def run(self) -> bool:
        """Returns whether all rounds were made. Raises ``Cancelled`` if the connection is given up."""
        run_state = self._run_state
        self._number = run_state.post("coordinates", text=socket.gethostname())
        if (offer := self._meet()) is None:
            logger.info("the run was stopped before its first round")
            run_state.post("halt")
            return False
        record = run_state.newest
        self._set_up(offer, record)
        try:
            while record.stop_at is None:
                record = self._close_the_round_after(record)
        finally:
            self._books.display.close()
        if not run_state.is_over:
            run_state.post("done")
        self._finish()
        return record.finished

    @property
    def _is_to_stop(self) -> bool:
        return self._run_state.is_over or rules.stopper(self._run_state.notices) is not None

    # --- before the first round --------------------------------------------------------------------------------------

    def _meet(self) -> Offer | None:
        """Waits for the founders, unless an earlier process has. Returns the task of most of them."""
        connection, wanted = self._connection, self._section.clients
        self._calls = connection.first_free("call/", 0)
        if self._calls:
            self._sites = list(Call.decode(connection.await_object(f"call/{self._calls - 1}")).sites)
            return Model.decode(connection.await_object("model")).offer
        while len(offers := self._offers()) < wanted:
            logger.info(f"waiting for {wanted} sites; so far: {', '.join(offers) or 'none'}")
            connection.wait_for(lambda: self._is_to_stop or self._offers() != offers)
            if self._is_to_stop:
                return None
        self._sites = sorted(list(offers)[:wanted])
        return Counter(offers.values()).most_common(1)[0][0]

    def _offers(self) -> dict[str, Offer]:
        notices, offers = self._run_state.notices, {}
        there = present(self._run_state.newest, notices)
        for each in notices:
            if each.kind == "ready" and each.worker in there:
                with suppress(Refused):
                    offers[self._name(each.worker)] = Offer.decode(each.text.encode())
        return offers

    def _set_up(self, offer: Offer, newest: Record) -> None:
        task = offer.as_task()
        self._units = task.units_per_sample
        with users_mistakes():
            self._module = first_model(self._config, task)
            self._flat = FlatParameters(self._module, alignment=1)
        self._connection.create("model", Model.of(self._module, task).encode())
        self._server = server = Server(self._config, self._flat.x[0].clone())
        self._format = ReplyFormat(self._section, server.x)
        if newest.coordinator is not None:
            server.load(*self._states.load(Version(newest.number, newest.coordinator)))
            logger.info(f"continuing after round {server.round}")
        unit = self._config.objective.unit("sample" if isinstance(task, ClassificationTask) else "token")
        self._books = Books(self._config, self._folder, server.round, self._units, unit)
        self._books.display.announce({
            "sites": ", ".join(self._sites),
            "model": f"{self._config.model.description}, {len(server.x):,} trainable parameters",
            "algorithm": f"{self._section.algorithm.name}, with {self._section.mean} and a quorum of {self._section.quorum}",
        })  # fmt: skip

    # --- sites -------------------------------------------------------------------------------------------------------

    def _name(self, worker: int) -> str:
        return self._run_state.seats[worker].name

    def _client(self, worker: int) -> int:
        return self._sites.index(self._name(worker))

    def _draw(self, is_last: bool, workers: Sequence[int]) -> list[int]:
        """Admits new sites, unless the server keeps a mean over a fixed number of clients' states."""
        if not self._section.algorithm.client_vectors:
            self._sites += sorted({self._name(worker) for worker in workers} - {*self._sites})
        by_client = {self._client(worker): worker for worker in workers if self._name(worker) in self._sites}
        return [by_client[client] for client in (by_client if is_last else self._server.cohort(list(by_client)))]

    def _call(self, is_last: bool, asked: Sequence[int]) -> None:
        server = self._server
        call = Call(
            round=server.round + 1,
            asked=tuple(asked),
            sites=tuple(self._sites),
            counted=server.counted if self._section.algorithm.client_vectors else {},
            held=digest_of(server.held),
            is_last=is_last,
        )
        while not self._connection.create(f"call/{self._calls}", call.encode()):  # a call that is made twice does no harm
            self._calls += 1
        self._calls += 1

    def _serve_snapshots(self) -> None:
        """Uploads one for each worker whose last notice asks for it, and deletes those that have been loaded."""
        notices = self._run_state.notices
        last = {each.worker: number for number, each in enumerate(notices)}
        wanted = {number for number in last.values() if notices[number].kind == "load"}
        for number in wanted - self._served:
            self._connection.spawn(self._upload_snapshot, number, self._server.round, torch.stack([*self._server.held.values()]))
        for number in self._served - wanted:
            self._connection.spawn(self._connection.delete, f"snapshot/{number}/")
        self._served = wanted

    def _upload_snapshot(self, notice: int, round: int, held: torch.Tensor) -> None:
        upload(self._routes.means, f"snapshot/{notice}/{round}/", held)
        self._connection.create(f"snapshot/{notice}/head", SnapshotHead(after_round=round, size=held.nbytes).encode())

    # --- a round -----------------------------------------------------------------------------------------------------

    def _close_the_round_after(self, previous: Record) -> Record:
        server = self._server
        is_last = server.round >= self._section.rounds or self._is_to_stop
        round = OpenRound(self._run_state, Venue.of_round(previous.number + 1, self._routes), previous, self._calling(is_last))
        arrived = round.run()
        heads = {worker: head for worker, (head, _) in arrived.items()}
        answers = {worker: self._format.decode(payload) for worker, (_, payload) in arrived.items()}
        self._note_figures(heads, answers)
        self._books.log(server.round, server.loss, server.totals, server.validation())
        if is_last:
            upload(self._routes.up, f"result/{server.round}/", server.x)
            ending = {"stop_at": server.round, "finished": server.round >= self._section.rounds}
            return self._commit(previous, self._record(previous, round, heads, {}, None).model_copy(update=ending))
        reasons = self._step(answers, round.asked)
        return self._commit(previous, self._record(previous, round, heads, reasons, self._publish(round.venue)))

    def _calling(self, is_last: bool) -> Calling:
        return Calling(
            step=self._server.round + (not is_last),
            quorum=0 if is_last else self._server.awaited,
            seconds=getattr(self._section.waiting, "seconds", math.inf),
            most_bytes=self._format.most_bytes,
            draw=partial(self._draw, is_last),
            call=partial(self._call, is_last),
            on_notices=self._serve_snapshots,
        )

    def _note_figures(self, heads: Mapping[int, Contribution], answers: Mapping[int, Answer | None]) -> None:
        for worker, head in heads.items():
            figure, answer = head.progress.validation, answers[worker]
            if answer and figure and 0 < figure.samples < 2**53 and figure.loss is not None and math.isfinite(figure.loss):
                own = {"step": figure.step, "loss": figure.loss, "samples": figure.samples, "accuracy": answer.accuracy}
                self._server.figures[self._client(worker)] = own

    def _step(self, answers: Mapping[int, Answer | None], asked: Sequence[int]) -> dict[int, str]:
        """Returns the workers whose replies do not count, with the reason."""
        server, cohort = self._server, list(dict.fromkeys(map(self._client, asked)))
        refused = server.take({self._client(worker): each for worker, each in answers.items()}, cohort)
        self._books.note_round(server.round, list(server.used), dict(enumerate(self._sites)), asked=cohort)
        return {w: refused.get(self._client(w), NO_QUORUM) for w in answers if self._client(w) not in server.used}

    def _publish(self, venue: Venue) -> Mean | None:
        server = self._server
        payload = server.change if compresses(self._section.down) else torch.stack([*server.held.values()])
        if payload is None:
            return None
        mean = Mean(by=self._number, size=payload.nbytes, tag=secrets.token_hex(16))
        upload(self._routes.up, folder_of(venue.number, mean), payload)
        return mean

    def _absent(self, round: OpenRound) -> dict[int, str]:
        """Returns whom later rounds do not ask. A deadline may be too short to tell a dead site from a slow one."""
        twice = self._late & {*round.late}
        self._late = (self._late - {*round.asked}) | ({*round.late} - twice)
        return dict.fromkeys(twice, "it has missed two deadlines") | dict.fromkeys(round.silent, rules.SILENT)

    def _record(
        self, previous: Record, round: OpenRound, heads: Mapping[int, Contribution], reasons: Mapping[int, str], mean: Mean | None
    ) -> Record:
        server, notices, number = self._server, self._run_state.notices, round.venue.number
        absent = {worker: reason for worker, reason in self._absent(round).items() if worker not in heads}
        members = tuple(worker for worker in present(previous, notices) if worker not in absent)
        lost = previous.lost | absent
        lost |= {worker: each.text for worker, each in rules.news(previous, notices).items() if each.kind == "gone"}
        kept = rules.kept_rounds(len(server.held) * server.x.nbytes, server.downlink.payload_bytes(server.held))
        return Record(
            number=number,
            author=None,
            time=self._connection.clock.wall(),
            previous=previous.digest,
            contributions=tuple(heads[worker].model_copy(update={"order": None}) for worker in sorted(heads.keys() - reasons)),
            mean=mean,
            coordinator=self._number,
            refused=tuple(Refusal(worker=worker, step=server.round, reason=reason) for worker, reason in sorted(reasons.items())),
            members=members,
            notices=len(notices),
            lost={worker: reason for worker, reason in lost.items() if worker not in members},
            kept_from=max(previous.kept_from, number + 1 - kept * (rules.LOADING_FACTOR if self._served else 1)),
            tokens=server.totals.evaluations * self._units,
            steps=self._section.rounds,
        )

    def _commit(self, previous: Record, full: Record) -> Record:
        """Stores the server's state, and then the record that makes it stand."""
        connection, version = self._connection, Version(full.number, self._number)
        self._states.save(version, *self._server.saved())
        record = figures.set_apart(connection, full)
        if not connection.create(f"record/{record.number}", record.encode()) and self._run_state.record(record.number) != record:
            raise UserError(f"another process of the owner has closed round {record.number}: let only one run")
        self._run_state.note(record)
        self._states.keep_only(version, record.number)
        connection.spawn(clean_up, connection, previous, record)
        self._teller.tell_of_others(previous, full)
        self._books.warn_if_few(record)
        return record

    def _finish(self) -> None:
        server = self._server
        self._flat.x[0].copy_(server.x)
        self._books.export(self._module)
        more = {"clients": len(self._sites), "sites": dict(enumerate(self._sites))}
        self._books.finish(
            server.round, self._module, server.totals, more | {"site_validation": dict(sorted(server.figures.items()))}
        )
