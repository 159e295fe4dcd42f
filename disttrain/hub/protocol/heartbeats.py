"""Heartbeats, by which a worker, a coordinator or a federated site shows that it lives while a round is open for long."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from disttrain.hub.protocol.connection import Cancelled, Condition, Connection
from disttrain.hub.store.numbering import needless_after


def send_heartbeats(
    connection: Connection,
    folder: str,
    sender: int | str,
    is_closed: Condition,
    content: Callable[[], bytes | None],
    after_each: Callable[[int], None] = lambda sent: None,
) -> None:
    """Writes heartbeats into a round's ``folder``. It blocks until the round closes, so callers run it in a background thread.

    ``content`` returns the next heartbeat, or None if the sender is stuck. The others then take the sender for lost.
    """
    sent = 0
    while not connection.wait_for(is_closed, connection.timeouts.heartbeat):
        if (data := content()) is not None:
            name = f"{folder}alive/{sender}/{sent}"
            with suppress(Cancelled):
                connection.create(name, data, is_closed)
            if not connection.store.has_series:  # a hub deletes old heartbeats by itself
                for old in needless_after(connection.folder + name):
                    connection.spawn(connection.repeat, partial(connection.store.forget, old), is_closed)
            sent += 1
            after_each(sent)
