"""Uploads the owner's model to the hub, from where the sites fetch it. `owner.py` decides when. The model has three forms:

- A round's mean takes a site to the next round. It is the new model, or its change if ``federated.down`` compresses.
- A snapshot is the whole model, for a site that cannot catch up by the means that the hub still keeps.
- The result is the model after the last round.

``server.held`` has the server's vectors as the sites hold them. Under compression, they only approximate the server's own.
"""

import secrets
from functools import partial
from pathlib import Path

from torch import Tensor

from disttrain.core.log import logger
from disttrain.federated.link_compression import compresses
from disttrain.federated.model_layout import concatenated
from disttrain.hub.protocol import disk_space, rules
from disttrain.hub.protocol.messages import Mean, SnapshotHead
from disttrain.hub.protocol.round_keys import RoundKeys, StreamPools
from disttrain.hub.protocol.run_state import RunState
from disttrain.training.federated.consortium.messages import (
    folder_of,
    upload,
)
from disttrain.training.federated.consortium.replies import ReplyFormat
from disttrain.training.federated.consortium.server import Server

FEWEST_KEPT = 2
"""The hub keeps the means of at least this many rounds. A site may still fetch the one before the newest."""


class HaltedOnFullHub(Exception):
    """The run was stopped on a full hub, so its open round cannot close."""


class Publisher:
    """Uploads for the owner's process with this ``number``. Call it from the main thread, which owns the server's state."""

    def __init__(self, server: Server, run_state: RunState, routes: StreamPools, number: int) -> None:
        self._server = server
        self._section = server.config
        self._run_state = run_state
        self._connection = run_state.connection
        self._routes = routes
        self._number = number
        self._served: set[int] = set()  # the notices that have asked for a snapshot

    def check_hub_space(self, replies: ReplyFormat) -> None:
        """Checks that the run fits on the hub. A round's replies and the oldest mean stay until the new mean is uploaded."""
        server = self._server
        cohort = self._section.cohort_size
        rounds_left = self._section.rounds - server.round
        if rounds_left <= 0:
            return
        stored = partial(disk_space.stored_bytes, self._connection)
        num_means = min(self.kept_rounds + 1, rounds_left)
        mean_bytes = stored(server.downlink.payload_bytes(server.held))
        at_the_end = min(self.kept_rounds, rounds_left) * mean_bytes + stored(server.x.nbytes)

        def needed_bytes(reply_bytes: int) -> int:
            in_a_round = num_means * mean_bytes + cohort * stored(reply_bytes)
            return max(in_a_round, at_the_end) + disk_space.log_bytes(rounds_left)

        what = f"the replies of {cohort} sites and the means of {num_means} rounds"
        fix = "begin a run with a smaller federated.cohort, or compress by federated.up"
        disk_space.check_fit(self._connection, needed_bytes(replies.least_bytes), needed_bytes(replies.most_bytes), what, fix)

    @property
    def kept_rounds(self) -> int:
        """The number of means that the hub keeps. Only compressed ones are replayed, while they are smaller than a snapshot."""
        server = self._server
        if not compresses(self._section.down):
            return FEWEST_KEPT
        snapshot_bytes = len(server.held) * server.x.nbytes
        kept = rules.kept_rounds(snapshot_bytes, server.downlink.payload_bytes(server.held), FEWEST_KEPT)
        if self._served:  # a site that loads a snapshot falls further behind meanwhile
            return kept * rules.LOADING_FACTOR
        return kept

    def upload_mean(self, round_keys: RoundKeys) -> Mean | None:
        """Uploads the round's mean, and returns its description for the record; None if there is no change to send."""
        server = self._server
        payload = server.change if compresses(self._section.down) else concatenated(server.held)
        if payload is None:
            return None
        mean = Mean(by=self._number, size=payload.nbytes, tag=secrets.token_hex(16))
        has_halted = partial(disk_space.has_halted, self._run_state)
        if not upload(self._routes.up, folder_of(round_keys.number, mean), payload, unless=has_halted):
            raise HaltedOnFullHub
        return mean

    def upload_result(self, weights_file: Path) -> None:
        """Uploads the final model.

        If the hub is full, the upload is given up, because the sites hold that model already. With a compressed downlink they
        hold only an approximation, so the upload waits for space.
        """
        server = self._server
        run_state = self._run_state
        folder = f"result/{self._server.round}/"
        with disk_space.watching(run_state) as is_stuck:

            def should_give_up() -> bool:
                return disk_space.has_halted(run_state) or (is_stuck() and not compresses(self._section.down))

            if upload(self._routes.up, folder, concatenated(server.model), unless=should_give_up):
                return
        self._connection.delete(folder)
        logger.warning(f"the hub has no room for the result: give {weights_file} to the sites that lack it")

    def serve_snapshots(self) -> None:
        """Uploads a snapshot for each worker whose last notice asks for one, and deletes the snapshots that were loaded."""
        notices = self._run_state.notices.since(0)
        last_by_worker = {notice.worker: number for number, notice in notices.items()}
        wanted = {number for number in last_by_worker.values() if notices[number].kind == "load"}
        for number in wanted - self._served:
            self._connection.spawn(self._upload_snapshot, number, self._server.round, concatenated(self._server.held))
        for number in self._served - wanted:
            self._connection.spawn(self._connection.delete, f"snapshot/{number}/")
        self._served = wanted

    def _upload_snapshot(self, notice: int, round: int, held: Tensor) -> None:
        upload(self._routes.means, f"snapshot/{notice}/{round}/", held)
        self._connection.create(f"snapshot/{notice}/head", SnapshotHead(after_round=round, size=held.nbytes).encode())
