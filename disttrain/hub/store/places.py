"""Parses and prints the addresses at which a run's objects are kept. They hold no secret.

=========  ==========================================================
a hub      ``https://HOST[:PORT][/PATH][,pin=FINGERPRINT]``
a bucket   ``s3://BUCKET[/PATH][,endpoint=URL][,region=REGION]``
a folder   a path that begins with ``/``, ``./``, ``../`` or ``~``
=========  ==========================================================

Commands and join lines name a run's store by its place. ``text()`` returns the whole address, which :func:`parse_place` reads
back. ``str()`` leaves out the options after the comma, and is for messages.

No message here repeats the user's text, which may be a secret in the wrong position.
"""

import base64
import ipaddress
import os
import re
from dataclasses import dataclass
from pathlib import Path

from disttrain.core.errors import UserError

MAX_TEXT_LENGTH = 2000

_HOST_AND_PORT = re.compile(r"(?:\[(?P<v6>[0-9A-Fa-f:.]+)\]|(?P<name>[A-Za-z0-9_.-]{1,253}))(?::(?P<port>[0-9]{1,5}))?")
_LABELS = re.compile(r"([A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}\.?")
_PATH = re.compile(r"(/[A-Za-z0-9_~=+-][A-Za-z0-9_.~=+-]*)*")
_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}")


def to_base32(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def from_base32(text: str, num_bytes: int) -> bytes | None:
    """Returns None unless ``text`` is exactly what ``to_base32`` makes of so many bytes."""
    try:
        data = base64.b32decode(text.upper() + "=" * (-len(text) % 8))
    except ValueError:
        return None
    return data if len(data) == num_bytes and to_base32(data) == text else None


def split_host(text: str) -> tuple[str, int | None]:
    """Reads ``HOST``, ``HOST:PORT``, ``[V6]:PORT``, or an IPv6 address alone."""
    if _is_ipv6(text):
        text = f"[{text}]"
    match = _HOST_AND_PORT.fullmatch(text)
    if not match or not (_is_ipv6(match["v6"]) if match["v6"] else _LABELS.fullmatch(match["name"])):
        raise UserError("a host must be written as HOST, HOST:PORT or [IPV6]:PORT, such as 10.0.0.1:4242")
    port = int(match["port"]) if match["port"] else None
    if port is not None and port > 65535:
        raise UserError(f"a port must be at most 65535, got {port}")
    return match["v6"] or match["name"], port


def join_host(host: str, port: int | None) -> str:
    return (f"[{host}]" if ":" in host else host) + ("" if port is None else f":{port}")


def is_loopback(host: str | None) -> bool:
    return host is not None and (bool(re.fullmatch(r"127(\.[0-9]+)+", host)) or host in ("localhost", "::1"))


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


@dataclass(frozen=True)
class HubPlace:
    """A hub server. ``pin`` is the SHA-256 of its TLS certificate. Without a pin, a CA that the system trusts must sign it."""

    host: str
    port: int | None = None
    path: str = ""
    pin: bytes | None = None

    def text(self) -> str:
        return str(self) + (f",pin={to_base32(self.pin)}" if self.pin else "")

    def __str__(self) -> str:
        return f"https://{join_host(self.host, self.port)}{self.path}"


@dataclass(frozen=True)
class BucketPlace:
    """A bucket of S3 or, with an ``endpoint``, of a compatible service."""

    bucket: str
    path: str = ""
    endpoint: str | None = None
    region: str | None = None

    def __post_init__(self) -> None:
        if not _WORD.fullmatch(self.bucket):
            raise UserError("a bucket must be written as s3://BUCKET/PATH, with a name of letters, digits, dots and hyphens")
        if self.region is not None and not _WORD.fullmatch(self.region):
            raise UserError("a bucket's region must be a name such as us-east-1 or auto")
        if self.endpoint is not None:
            scheme, _, rest = self.endpoint.partition("://")
            if scheme not in ("http", "https"):
                raise UserError("a bucket's endpoint must begin with https:// or http://")
            split_host(_split_path(rest)[0])

    def text(self) -> str:
        options = {"endpoint": self.endpoint, "region": self.region}
        return str(self) + "".join(f",{key}={value}" for key, value in options.items() if value)

    def __str__(self) -> str:
        return f"s3://{self.bucket}{self.path}"


@dataclass(frozen=True)
class FolderPlace:
    """A folder that all hosts have mounted."""

    path: Path

    def text(self) -> str:
        return str(self)

    def __str__(self) -> str:
        return str(self.path)


Place = HubPlace | BucketPlace | FolderPlace


def parse_place(text: str) -> Place:
    if len(text) > MAX_TEXT_LENGTH or not text.isprintable():
        raise UserError(f"an address must be one line of at most {MAX_TEXT_LENGTH} printable characters")
    if text.startswith(("/", "./", "../", "~")):
        return FolderPlace(Path(os.path.abspath(os.path.expanduser(text))))
    scheme, _, rest = text.partition("://")
    if scheme == "https":
        return _parse_hub(rest)
    if scheme == "s3":
        location, options = _split_options(rest, ("endpoint", "region"))
        return BucketPlace(*_split_path(location), **options)
    raise UserError(
        "expected the address that `disttrain hub` prints, a bucket as s3://BUCKET/PATH, or a shared folder as /PATH or ./PATH"
    )


def _parse_hub(text: str) -> HubPlace:
    location, options = _split_options(text, ("pin",))
    authority, path = _split_path(location)
    pin = None
    if "pin" in options and (pin := from_base32(options["pin"], 32)) is None:
        raise UserError("the pin= of the hub's address is cut or mistyped: copy the whole address again")
    return HubPlace(*split_host(authority), path, pin)


def _split_path(text: str) -> tuple[str, str]:
    first, slash, rest = text.rstrip("/").partition("/")
    if not _PATH.fullmatch(slash + rest):
        raise UserError("the parts of an address's path must be letters, digits and _.~=+-, and must not begin with a dot")
    return first, slash + rest


def _split_options(text: str, known: tuple[str, ...]) -> tuple[str, dict[str, str]]:
    location, *pairs = text.split(",")
    options = dict(pair.partition("=")[::2] for pair in pairs)
    if len(options) < len(pairs) or not options.keys() <= set(known):
        raise UserError(f"after a comma, this address takes only {' and '.join(f'{key}=' for key in known)}, at most once")
    return location, options
