"""A hub's secret and certificate. They are made once and kept in its folder, so its address survives a restart."""

import datetime
import ssl
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from disttrain.core.disk import sync_folder, write_atomically
from disttrain.core.errors import UserError
from disttrain.hub.store.secret import Secret


class HubIdentity:
    """Reads the files ``secret`` and ``certificate.pem`` in ``folder``, and first makes those that are missing."""

    def __init__(self, folder: Path) -> None:
        secret = _kept(folder / "secret", lambda: Secret.new().text().encode())
        certificate = _kept(folder / "certificate.pem", _new_certificate)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.minimum_version = ssl.TLSVersion.TLSv1_2
        self.tls.num_tickets = 0  # no client resumes a session
        try:
            self.secret = Secret.parse(secret.decode().strip())
            self.pin = x509.load_pem_x509_certificate(certificate).fingerprint(hashes.SHA256())
            self.tls.load_cert_chain(folder / "certificate.pem")
        except (ValueError, ssl.SSLError):
            raise UserError(
                f"secret or certificate.pem in {folder} is damaged: restore it, or delete both to give the hub a new address"
            ) from None


def _kept(path: Path, make: Callable[[], bytes]) -> bytes:
    if not path.exists():
        write_atomically(path, make().decode(), permissions=0o600)
        sync_folder(path.parent)
    return path.read_bytes()


def _new_certificate() -> bytes:
    """Returns a self-signed certificate and its key. Clients pin it, so neither its name nor its dates matter."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "disttrain hub")])
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - datetime.timedelta(days=1),
        not_valid_after=now + datetime.timedelta(days=3650),
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return builder.sign(key, hashes.SHA256()).public_bytes(pem) + private
