"""Keeps a federated site in the run: sends heartbeats, receives the owner's calls, and updates its copy of the global model."""

from contextlib import suppress

import torch

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.federated.link_compression import Downlink, compresses
from disttrain.federated.model_layout import divided_like, model_in
from disttrain.federated.work import Vectors
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Forgotten
from disttrain.hub.protocol.heartbeats import send_heartbeats
from disttrain.hub.protocol.messages import Record, SnapshotHead
from disttrain.hub.protocol.pieces import Streams
from disttrain.hub.protocol.run_state import RunState
from disttrain.training.federated.consortium.messages import Call, ModelSpec, SiteOffer, digest_of, download, folder_of


class Follower:
    """Follows a run for one worker, from the initial ``model`` on.

    Threads: :meth:`start` starts threads that set ``call`` and ``spec``, and one that sends heartbeats and reads ``busy_since``.
    The site's main thread calls all public methods, and alone changes the other attributes. No lock is needed.

    Attributes:
        held: the server's broadcast vectors, such as the model, after ``rounds`` rounds.
        call: the owner's newest call.
        spec: the run's model, once the owner has decided it.
        busy_since: when the site's present pass through the model began; None while it does not compute.
        received_bytes: the bytes of the downloaded payloads, since the site last reset this count.
    """

    def __init__(self, run_state: RunState, worker: int, downlink: Downlink, model: Vectors, offer: SiteOffer) -> None:
        self._run_state, self._connection, self._worker = run_state, run_state.connection, worker
        self._downlink, self._offer, self._streams = downlink, offer, Streams(run_state.connection)
        self.held = downlink.published({**model, **downlink.algorithm.init(model["x"])})
        self.rounds = self.received_bytes = 0
        self.call: Call | None = None
        self.spec: ModelSpec | None = None
        self.busy_since: float | None = None
        self._ready_notice = -1
        run_state.is_far_behind = lambda: self.call is None or self.call.round > run_state.newest.number + 2

    def start(self) -> None:
        number = self._connection.first_free("call/", 0)
        if number:
            self.call = Call.decode(self._connection.await_object(f"call/{number - 1}"))
        if number or self._connection.get("model") is not None:
            self._await_the_spec()
        else:
            self._connection.spawn(self._await_the_spec)
        self._connection.spawn(self._follow_calls, number)
        self._connection.spawn(self._send_heartbeats)

    @property
    def has_ended(self) -> bool:
        return self._run_state.newest.stop_at is not None or self._run_state.is_over

    def _await_the_spec(self) -> None:
        self.spec = ModelSpec.decode(self._connection.await_object("model"))

    def _follow_calls(self, number: int) -> None:
        connection = self._connection
        while True:
            is_old = True
            with suppress(Forgotten):
                self.call = Call.decode(connection.await_object(f"call/{number}"))
                connection.wake()
                is_old = self.call.round < self._run_state.newest.number
            number = max(number + 1, connection.first_free("call/", number + 1) - 1 if is_old else 0)

    def _send_heartbeats(self) -> None:
        """Sends heartbeats in a round that is open for long, unless the model hangs."""
        while not self._run_state.is_over:
            self._send_heartbeats_in(self._run_state.newest.number + 1)

    def _send_heartbeats_in(self, round: int) -> None:
        connection, run_state = self._connection, self._run_state

        def content() -> bytes | None:
            since = self.busy_since
            return b"" if since is None or connection.clock.monotonic() - since < connection.timeouts.stuck else None

        def is_closed() -> bool:
            return run_state.is_over or run_state.newest.number >= round

        send_heartbeats(connection, f"round/{round}/", self._worker, is_closed, content)

    def ensure_membership(self) -> None:
        """Posts the notice "ready", unless the newest record has this worker as a member, or the next one will."""
        newest = self._run_state.newest
        if (end := self._run_state.ended.get(self._worker)) is not None and end.text != rules.LEFT:
            raise UserError(f"this process is no longer the site in the run: {end.text}")
        if self._worker not in newest.members and self._ready_notice < newest.notices:
            if self._worker in newest.lost:
                logger.info(f"round {newest.number}: the run has gone on without this site, which takes part again")
            self._post_ready()

    def _post_ready(self) -> None:
        self._ready_notice = self._run_state.post("ready", self._worker, self._offer.encode().decode())

    def catch_up(self) -> None:
        """Applies the rounds that have closed to ``held``. Uncompressed broadcasts need only the newest round."""
        while self.rounds < (newest := self._run_state.newest).number and not self.has_ended:
            if newest.number == self._run_state.spec.start:  # the rounds so far are in another log
                has_applied = False
            elif self.rounds + 1 == newest.number or not compresses(self._downlink.compressor):
                has_applied = self._apply(newest)
            else:
                has_applied = self.rounds + 1 >= newest.kept_from and self._apply(self._run_state.record(self.rounds + 1))
            if not has_applied:
                self.load_snapshot()

    def _apply(self, record: Record) -> bool:
        if record.mean is not None:
            payload = self._download(folder_of(record.number, record.mean), self._downlink.payload_bytes(self.held))
            if payload is None:
                return False
            self.held = self._downlink.applied(self.held, payload)
        self.rounds = record.number
        return True

    def load_snapshot(self) -> None:
        """Asks the owner for the present vectors, and replaces ``held``. Changes nothing if the run ends meanwhile."""
        folder = f"snapshot/{self._run_state.post('load', self._worker)}/"
        clock, timeouts = self._connection.clock, self._connection.timeouts
        log_at = clock.monotonic() + timeouts.silence
        while (data := self._connection.get(f"{folder}head", timeouts.heartbeat)) is None:
            if self.has_ended:
                return
            if clock.monotonic() > log_at:
                log_at = clock.monotonic() + timeouts.stuck
                logger.info("this site waits for the run's model, which the owner's process sends")
        rounds = SnapshotHead.decode(data).after_round
        if (held := self._download_like(self.held, f"{folder}{rounds}/")) is not None:
            self.held, self.rounds = held, rounds
        self._post_ready()

    def result(self) -> tuple[int, Vectors] | None:
        """Returns the number of rounds and the model of a run that has ended; None if its owner has written no last record."""
        last = self._run_state.record(self._connection.first_free("record/", self._run_state.newest.number + 1) - 1)
        if last.stop_at is None:
            return None
        model = model_in(self.held)
        if self.call is not None and self.call.is_last and self.call.held == digest_of(self.held):
            return last.stop_at, model
        if (result := self._download_like(model, f"result/{last.stop_at}/")) is None:
            raise UserError("the run has ended, and the hub has no result for this model: ask the owner for it")
        return last.stop_at, result

    def _download_like(self, vectors: Vectors, folder: str) -> dict[str, torch.Tensor] | None:
        payload = self._download(folder, sum(each.nbytes for each in vectors.values()))
        return None if payload is None else divided_like(vectors, payload)

    def _download(self, folder: str, size: int) -> torch.Tensor | None:
        payload = download(self._streams, folder, size)
        self.received_bytes += 0 if payload is None else size
        return payload
