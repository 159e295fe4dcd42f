"""What stands between a client and its hub, on the loopback: a slow or dead link, a proxy, or a server that ends TLS."""

import datetime
import ipaddress
import queue
import socket
import ssl
import threading
import time
from contextlib import suppress

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


class Relay:
    """Forwards connections to ``target``. Like a proxy, it takes bytes at once, however slowly it passes them on."""

    def __init__(self, target, *, bytes_per_second=None, is_proxy=False, tls=None):
        self.target = target
        self.bytes_per_second = bytes_per_second
        self.is_proxy = is_proxy
        self.tls = tls
        self.requests = []  # the heads of CONNECT requests
        self.seen = {"up": bytearray(), "down": bytearray()}
        self._sockets = []
        self._forgotten = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        _spawn(self._accept)

    def forget_connections(self):
        """Drops all bytes of the present connections from now on, as a router does that has restarted."""
        self._forgotten.update(self._sockets)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for each in (self._listener, *self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self):
        while True:
            _spawn(self._serve, self._listener.accept()[0])

    def _serve(self, client):
        if self.tls:
            client = self.tls.wrap_socket(client, server_side=True)
        self._sockets.append(client)
        if self.is_proxy:
            self.requests.append(client.recv(4096).decode())
            client.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
        server = socket.create_connection(self.target)
        self._sockets.append(server)
        for source, sink, direction in ((client, server, "up"), (server, client, "down")):
            chunks = queue.SimpleQueue()
            _spawn(self._take, source, chunks, direction)
            _spawn(self._give, sink, chunks)

    def _take(self, source, chunks, direction):
        with suppress(OSError):
            while chunk := source.recv(4096):
                self.seen[direction] += chunk
                chunks.put(chunk)
        chunks.put(b"")

    def _give(self, sink, chunks):
        while chunk := chunks.get():
            if self.bytes_per_second:
                time.sleep(len(chunk) / self.bytes_per_second)
            if sink not in self._forgotten:
                sink.sendall(chunk)
        if sink not in self._forgotten:
            sink.shutdown(socket.SHUT_RDWR)


def _spawn(work, *arguments):
    def run():
        with suppress(OSError):
            work(*arguments)

    threading.Thread(target=run, daemon=True).start()


def loopback_certificate(path):
    """Writes a certificate for 127.0.0.1 that can be its own authority, and returns a server's context with it."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "test")])
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem) + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context
