"""The meeting point of version 0.1 and a worker's connection to it, which its ``ElasticWorld`` took: today a hub and a log.

An old address, ``SECRET@HOST:PORT``, has no pin. So the hub's certificate follows from the secret, as the run's secret does, and
a worker knows from the address which certificate to expect.
"""

import atexit
import datetime
import hashlib
import os
import socket
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from disttrain.core.errors import UserError
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.log import Log
from disttrain.hub.protocol.run_state import RunState, new_spec
from disttrain.hub.store.hub_client import HubStore
from disttrain.hub.store.join_lines import parse_hub
from disttrain.hub.store.joining import JoinLine, OwnHub, open_store
from disttrain.hub.store.places import HubPlace, join_host
from disttrain.hub.store.secret import SECRET_BYTES, Secret

INSTEAD = {
    "MeetingPoint": "start the run with `disttrain train --elastic`, or on a hub of `disttrain hub`",
    "Membership": "make the world by ElasticWorld.enter",
}


class _Keys(NamedTuple):
    secret: Secret
    pin: bytes
    certificate: bytes


@cache
def _keys(secret: str) -> _Keys:
    """Returns the same keys on every host, because an Ed25519 signature has no random part."""
    seed = hashlib.scrypt(secret.encode(), salt=b"disttrain meeting point", n=2**14, r=8, p=1)  # people have chosen the secret
    key = Ed25519PrivateKey.from_private_bytes(seed[-32:])
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "disttrain hub")])
    dates = datetime.datetime(2020, 1, 1), datetime.datetime(2049, 1, 1)  # a client that has a pin reads neither
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *dates).sign(key, None)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return _Keys(Secret(seed[:SECRET_BYTES]), certificate.fingerprint(hashes.SHA256()), certificate.public_bytes(pem) + private)


def _place_of(launcher: int) -> str:
    return f"{socket.gethostname()}, launched by {launcher}"


class MeetingPoint:
    """Serves a hub with one run, at ``address`` and ``port`` (0: the system chooses one), until this process ends."""

    def __init__(self, founders: int, address: str = "127.0.0.1", port: int = 0, secret: str = "", least: int = 1) -> None:
        keys = _keys(secret)
        with ExitStack() as stack:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="disttrain-hub-")))
            (folder / "certificate.pem").write_bytes(keys.certificate)
            hub = stack.enter_context(OwnHub(join_host(address, port), folder))
            with HubStore(hub.place, keys.secret) as store:
                store.register(parse_hub(hub.address).secret)  # type: ignore[union-attr]
            spec = new_spec(founders, least=least, serves_hub=True).model_copy(update={"place": _place_of(os.getpid())})
            with open_store(JoinLine(keys.secret, hub.place)) as sealed:
                sealed.create("run", spec.encode())
            self.port = hub.port
            self.close = stack.pop_all().close
        atexit.register(self.close)


def _line(address: str) -> JoinLine:
    """Reads an old address, or the join line that today's launcher gives its workers in its place."""
    secret, _, place = address.rpartition("@")
    host, _, port = place.rpartition(":")
    if secret and host and port.isdecimal() and "/" not in host:
        keys = _keys(secret)
        return JoinLine(keys.secret, HubPlace(host.strip("[]"), int(port), pin=keys.pin))
    if address.startswith(("run-", "env:", "@")):
        return JoinLine.parse(address)
    raise UserError("a run's address is SECRET@HOST:PORT, or the line run-SECRET@PLACE that it has printed when it started")


class Membership:
    """The place of worker number ``own`` in the run at ``address``.

    Attributes:
        began: whether this worker trains.
        world: the first world that was made of it.
    """

    world: ElasticWorld

    def __init__(self, address: str, own: int, founders: int) -> None:
        self.own = own
        self.founders = founders
        self.began = False
        run_state = RunState.open(open_store(_line(address)))
        if own < founders != run_state.spec.founders:
            run_state.close()
            raise UserError(f"{run_state.spec.founders} workers begin this run, not {founders}: give all the same number")
        while len(rules.places(run_state.spec, run_state.notices)) <= own:  # an old newcomer has chosen its number itself
            run_state.enrol(_place_of(os.getppid()))
        self.log = Log(run_state, own)

    @classmethod
    def of(cls, world: ElasticWorld) -> "Membership":
        """Returns the membership of a world that today's code has made."""
        membership = cls.__new__(cls)
        vars(membership).update(own=world.log.worker, founders=world.log.run_state.spec.founders, log=world.log, world=world)
        membership.began = world._first_step is not None
        return membership

    @property
    def joins(self) -> bool:
        """Whether this is a newcomer that does not train yet."""
        return not (self.log.is_founder or self.began)

    @property
    def members(self) -> list[int]:
        return self.world.members

    @property
    def lost(self) -> dict[int, str]:
        return self.world.lost

    @property
    def finished(self) -> bool:
        return self.log.run_state.is_over

    def say(self, do: str, **message: Any) -> None:
        """Ends the run, if ``do`` is "finish"."""
        if do != "finish":
            raise ValueError(f"a hub takes no message {do!r} of the earlier protocol: leave it out, and use the world's methods")
        self.log.run_state.post("done", self.own)
