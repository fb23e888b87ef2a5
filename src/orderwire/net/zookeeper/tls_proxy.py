"""Accepts the TLS clients of a managed ZooKeeper server, which cannot read a revocation list.

The server listens on loopback, and trusts only a CA of this process. Its ACLs refer to the subjects
of client certificates, so the proxy presents a certificate with each client's own subject.
"""

import asyncio
import socket
import ssl
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import cast

from orderwire.base import open_files
from orderwire.base.extras import optional_imports
from orderwire.net.accepting import accept_no_more, turns
from orderwire.net.certificates import TlsContents
from orderwire.net.deployment import LOOPBACK
from orderwire.net.forwarding import copy_stream
from orderwire.net.renewal import RenewingContext, TlsFiles, watch_peer

with optional_imports():
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

_HANDSHAKE_S = 20.0
_BACKLOG = 1_024
_CONTEXTS_MAX = 256
_AUTHORITY = x509.Name.from_rfc4514_string("CN=Orderwire ZooKeeper")
_UNNAMED = x509.Name.from_rfc4514_string("CN=Orderwire ZooKeeper client")


class ServerTlsFiles(TlsFiles):
    """Also accepts TLS 1.2, the default of older ZooKeeper clients."""

    def _load(
        self, password: Callable[[], str] | None, earlier: TlsContents | None
    ) -> tuple[RenewingContext, RenewingContext, TlsContents]:
        server, client, contents = super()._load(password, earlier)
        server.minimum_version = ssl.TLSVersion.TLSv1_2
        return server, client, contents


class TlsProxy:
    """Serves one run of the server, from a thread."""

    def __init__(self, files: TlsFiles, server_port: int) -> None:
        self._files, self._server_port = files, server_port
        self._server_key = ec.generate_private_key(ec.SECP256R1())
        self._client_key = ec.generate_private_key(ec.SECP256R1())
        self.trust_store = self._certificate(_AUTHORITY, self._server_key)
        self.key_store = _private_pem(self._server_key) + self.trust_store
        """With `trust_store`: the server's files, in PEM format."""
        self.context = lru_cache(_CONTEXTS_MAX)(self._context)
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._stopping = asyncio.Event()
        self._connections: set[asyncio.Task[None]] = set()

    def start(self, listener: socket.socket) -> None:
        """Listen on a bound socket, and take it over."""
        open_files.raise_limit()
        listener.listen(_BACKLOG)
        loop = asyncio.SelectorEventLoop()

        def run() -> None:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.run(self._serve(listener))

        thread = threading.Thread(target=run, name="orderwire-zookeeper-tls", daemon=True)
        thread.start()
        self._running = loop, thread

    def stop(self) -> None:
        """Close the listener and all connections."""
        if self._running is not None:
            (loop, thread), self._running = self._running, None
            loop.call_soon_threadsafe(self._stopping.set)
            thread.join()

    async def _serve(self, listener: socket.socket) -> None:
        server = await asyncio.start_server(
            self._accept,
            sock=listener,
            backlog=_BACKLOG,
            ssl=self._files.server,
            ssl_handshake_timeout=_HANDSHAKE_S,
        )
        await self._stopping.wait()
        await accept_no_more(server)
        while others := asyncio.all_tasks() - {asyncio.current_task()}:  # also the handshakes
            for task in others:
                task.cancel()
            await asyncio.wait(others)
            await turns()

    def _accept(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._forward(reader, client))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: client.transport.abort())

    async def _forward(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        if client.is_closing():
            return
        tls = client.get_extra_info("ssl_object")
        subject = x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)).subject
        task = asyncio.current_task()
        assert task is not None

        def end(reason: str) -> None:
            task.cancel(reason)  # discards the requests that were already received

        watch_peer(tls, cast(asyncio.Transport, client.transport), end)
        with suppress(OSError):
            responses, server = await asyncio.open_connection(
                LOOPBACK,
                self._server_port,
                ssl=self.context(subject or _UNNAMED),
                ssl_handshake_timeout=_HANDSHAKE_S,
            )
            try:
                await asyncio.gather(copy_stream(requests, server), copy_stream(responses, client))
            finally:
                server.transport.abort()

    def _context(self, subject: x509.Name = _UNNAMED) -> ssl.SSLContext:
        """Return a context for connecting to the server as this subject. Raises OSError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=self.trust_store.decode())
        with tempfile.NamedTemporaryFile() as file:  # `ssl` loads only files
            file.write(_private_pem(self._client_key))
            file.write(self._certificate(subject, self._client_key))
            file.flush()
            context.load_cert_chain(file.name)
        return context

    def _certificate(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey) -> bytes:
        """Return a certificate that is valid at any time. The next run has other keys."""
        certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(_AUTHORITY)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(9999, 1, 1, tzinfo=UTC))
            .add_extension(x509.BasicConstraints(key is self._server_key, None), critical=True)
            .sign(self._server_key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM)


def _private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
