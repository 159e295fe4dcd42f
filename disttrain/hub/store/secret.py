"""Creates and parses secrets, derives keys and tokens from them, and reads them from environment variables or files."""

import hashlib
import os
import re
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from disttrain.core.command_line import REFERENCE, SECRET
from disttrain.core.errors import UserError
from disttrain.hub.store.places import MAX_TEXT_LENGTH, from_base32, to_base32

SECRET_BYTES = 16
_CHECK_BYTES = 4


@dataclass(frozen=True)
class Secret:
    """128 random bits. Their text ends in a checksum, so a mistyped secret is not taken for that of another run."""

    value: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.value) != SECRET_BYTES:
            raise ValueError(f"a secret has {SECRET_BYTES} bytes, got {len(self.value)}")

    @classmethod
    def new(cls) -> Self:
        return cls(secrets.token_bytes(SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> Self:
        data = from_base32(text, SECRET_BYTES + _CHECK_BYTES)
        if data is None or (secret := cls(data[:SECRET_BYTES])).text() != text:
            raise UserError("the secret before the @ is cut or mistyped: copy it again")
        return secret

    def text(self) -> str:
        return to_base32(self.value + self.derive("checksum")[:_CHECK_BYTES])

    @property
    def key(self) -> bytes:
        """The key that seals objects."""
        return self.derive("key")

    @property
    def token(self) -> str:
        """The bearer token for a hub. Neither the secret nor the key can be derived from it."""
        return self.derive("token").hex()

    @property
    def run(self) -> str:
        """The run's public name."""
        return run_of(self.token)

    def derive(self, purpose: str) -> bytes:
        return HKDF(SHA256(), length=32, salt=b"disttrain mailbox 1", info=purpose.encode()).derive(self.value)


def run_of(token: str) -> str:
    """Returns the name of the run that a token opens. It is the token's hash, so a hub stores no run's token."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()[:32]


def look_up(text: str) -> str:
    """Returns the variable for ``env:NAME``, the file's content for ``@PATH``, and any other text itself."""
    text = text.strip()
    if text.startswith("env:"):
        text = _from_variable(text.removeprefix("env:"))
    elif text.startswith("@"):
        text = _from_file(text.removeprefix("@"))
    return _with_secret(text)


def _from_variable(name: str) -> str:
    if not (name.isascii() and name.isidentifier()):
        raise UserError("env: must be followed by the name of an environment variable, not by its value")
    if not (value := os.environ.get(name, "").strip()):
        raise UserError(f"the environment variable {name} is not set, or empty")
    return value


def _from_file(path: str) -> str:
    if "@" in path and not os.path.exists(path):
        raise UserError("a leading @ must be followed by the path of a file, not by its content")
    try:
        with open(os.path.expanduser(path), encoding="utf-8-sig") as file:
            return file.read(MAX_TEXT_LENGTH + 100).strip()
    except OSError as error:
        raise UserError(f"cannot read the file {path[:200]}: {error.strerror}") from None
    except ValueError:
        raise UserError(f"{path[:200]!r} is not a text file in UTF-8") from None


def _with_secret(text: str) -> str:
    """Puts back a secret that was taken off the command line. Raises a UserError if this process's launcher shows its secret."""
    text = re.sub(REFERENCE, _secret_of, text)
    if (found := re.match(SECRET, text)) and found["secret"].encode() in _launchers_command():
        raise UserError("the launcher's command has a secret line, which all users of this host could read for the whole run: "
                        "put the line into a variable or a file, and write env:NAME or @FILE in its place")  # fmt: skip
    return text


def _secret_of(reference: re.Match[str]) -> str:
    if reference[1] not in os.environ:
        raise UserError("this line is from the arguments of another process, and lacks its secret: give the original, or let "
                        f"that process pass the variable {reference[1]} on")  # fmt: skip
    return os.environ[reference[1]]


def _launchers_command() -> bytes:
    """Returns the command line of the launcher, such as torchrun, that has given this process its rank; else nothing."""
    if "LOCAL_RANK" in os.environ:
        with suppress(OSError):
            return Path(f"/proc/{os.getppid()}/cmdline").read_bytes()
    return b""
