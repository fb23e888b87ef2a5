"""Mutual TLS between a TCP transport and a buffered protocol.

Unlike asyncio's TLS transport, it reports a connection before the handshake, so that the owner's
limits and timeouts cover that too; it sends alerts, so that a rejected peer learns the reason; and
it closes without waiting for the peer.
"""

import asyncio
import contextlib
import logging
import ssl
import time
from collections.abc import Callable
from typing import Any, cast

from orderwire.base import RemoteProtocolError
from orderwire.net.identity import Identity
from orderwire.net.renewal import watch_peer
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

_LOGGED_MAX = 1_024
_RECORD_STARTS = (b"\x16\x03", b"\x15\x03")
"""The first bytes of a TLS handshake or alert."""
_CLIENT_HELLO = b"\x16\x03\x01"
_HANDSHAKE_FAILURE = b"\x15\x03\x03\x00\x02\x02\x28"
_REMEDY = "give all members credentials (--tls-cert, --tls-key, --tls-ca), or none"
_PLAINTEXT = f"the peer does not use TLS, but this member has credentials; {_REMEDY}"
SAME_CA = "either all members have unexpired certificates from the same CA, or none has any"
_WRITE_BYTES_MAX = 256 << 10
"""OpenSSL's output buffer never shrinks, so large writes are split."""


class HandshakeError(RemoteProtocolError):
    """Authentication failed, or only one side uses TLS."""

    failure: ssl.SSLError | None = None
    """OpenSSL's error, if there was one."""


class UnansweredHandshakeError(HandshakeError):
    """The server closed the connection during the handshake, as one without TLS does."""


class TlsRefusals:
    """Logs failed handshakes. Peers retry, so each distinct failure is logged only once."""

    def __init__(self) -> None:
        self._logged: dict[tuple[str, str], float] = {}

    def add(self, peer: str, reason: str) -> None:
        """Record a failure."""
        if len(self._logged) >= _LOGGED_MAX:
            self._logged.clear()
        if (peer, reason) not in self._logged:
            _LOG.error("no connection with %s: %s", peer, reason)
        self._logged[peer, reason] = time.monotonic()

    def recent(self) -> list[str]:
        """Describe up to three failures of the last minute."""
        since = time.monotonic() - 60
        failures = [failure for failure, at in self._logged.items() if at > since]
        return [f"no connection with {peer}: {reason}" for peer, reason in failures[-3:]]


def explain(error: BaseException) -> str:
    """Describe the failure of a TLS handshake, with its remedy."""
    remedy = "all members need unexpired, unrevoked certificates from the same CA"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate is not trusted ({error.verify_message}); {remedy}"
    if isinstance(error, ConnectionResetError):
        return f"the peer closed the connection during the TLS handshake; check that {SAME_CA}"
    reason = getattr(error, "reason", None) or str(error)
    if reason == "WRONG_VERSION_NUMBER":
        return _PLAINTEXT
    reason = reason.lower().replace("_", " ")
    if "alert" in reason and ("certificate" in reason or "unknown ca" in reason):
        return f"the peer rejected this member's certificate ({reason}); {remedy}"
    return f"TLS failed: {reason}"


def printable(text: bytes | bytearray | memoryview) -> str:
    """Return a peer's explanation in a form that is safe to log."""
    decoded = bytes(text[:512]).decode(errors="replace")
    return "".join(each if each.isprintable() else "?" for each in decoded)


def require_plaintext(first_bytes: bytes) -> None:
    """Raise HandshakeError if an unencrypted stream begins with a TLS record."""
    if first_bytes.startswith((_CLIENT_HELLO, _HANDSHAKE_FAILURE[:3])):
        raise HandshakeError(f"the peer uses TLS, but this member has no credentials; {_REMEDY}")


class TlsLayer(asyncio.Protocol, asyncio.Transport):
    """The protocol of the socket, and the transport of `inner`.

    Writes wait for the handshake. After it, `get_extra_info("identity")` describes the peer and
    `secured` is called. `inner.connection_lost` gets a HandshakeError if TLS fails.
    """

    def __init__(
        self,
        inner: asyncio.BufferedProtocol,
        credentials: Credentials,
        *,
        server: bool,
        secured: Callable[[Identity], None] | None = None,
    ) -> None:
        super().__init__()
        self._inner = inner
        self._secured = secured
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._context = credentials.server if server else credentials.client
        self._server = server
        self._identity: Identity | None = None
        """The peer's identity; None until the handshake has succeeded."""
        self._pending = bytearray()
        """The plaintext that was written before then."""
        self._first = b""
        """The peer's first two bytes, which show whether it uses TLS."""
        self._error: HandshakeError | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._socket = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        host = peer[0].encode() if peer and not self._server else None  # text would load IDNA
        self._tls = self._context.wrap_bio(self._incoming, self._outgoing, self._server, host)
        self._inner.connection_made(self)
        self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        """Advance the handshake, then decrypt into the inner protocol's buffer."""
        self._incoming.write(data)
        try:
            if self._identity is None:
                self._first = (self._first + data[:2])[:2]
                self._handshake()
            while (self._incoming.pending or self._tls.pending()) and not self.is_closing():
                self._read()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.close()
        except ssl.SSLError as error:
            plaintext = self._first not in _RECORD_STARTS
            if plaintext:
                self._outgoing.write(_HANDSHAKE_FAILURE)
            self._error = HandshakeError(_PLAINTEXT if plaintext else explain(error))
            self._error.failure = error
            self._flush()
            self.abort()
        self._flush()

    def _handshake(self) -> None:
        self._tls.do_handshake()
        certificate: dict[str, Any] = self._tls.getpeercert() or {}
        names = certificate.get("subjectAltName", ())
        watch_peer(self._tls, self, self._reject)
        if self.is_closing():
            return
        self._identity = Identity.from_uris(value for kind, value in names if kind == "URI")
        pending = self._pending
        self._pending = bytearray()
        self.write(pending)
        self._flush()  # `secured` may abort, and the peer must not see a failed handshake
        if self._secured is not None:
            self._secured(self._identity)

    def _reject(self, reason: str) -> None:
        self._error = HandshakeError(reason)

    def _read(self) -> None:
        space = memoryview(self._inner.get_buffer(-1))
        filled = 0
        try:
            while filled < len(space) and (self._incoming.pending or self._tls.pending()):
                count = cast(int, self._tls.read(len(space) - filled, cast(Any, space[filled:])))
                if not count:
                    raise ssl.SSLZeroReturnError
                filled += count
        finally:
            if filled:
                self._inner.buffer_updated(filled)

    def _flush(self) -> None:
        if not self.is_closing() and self._outgoing.pending:
            self._socket.write(self._outgoing.read())

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the inner protocol."""
        if self._error is None and self._identity is None and not self._server:
            self._error = UnansweredHandshakeError(
                "the peer did not complete the TLS handshake, so it may have no credentials or "
                f"run Orderwire 0.1.0. Unless it is merely overloaded, {_REMEDY}"
            )
        # Reference cycles keep this object until a full collection, but need not keep the buffers.
        inner = self._inner
        self._inner = asyncio.BufferedProtocol()
        self._secured = None
        del self._tls, self._incoming, self._outgoing
        inner.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        """Notify the inner protocol."""
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        """Notify the inner protocol."""
        self._inner.resume_writing()

    def pause_reading(self) -> None:
        """Leave input in the socket."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Read again."""
        self._socket.resume_reading()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send."""
        if self._identity is None:
            self._pending += data
            return
        for at in range(0, len(data), _WRITE_BYTES_MAX):
            if self.is_closing():
                return
            try:
                self._tls.write(memoryview(data)[at : at + _WRITE_BYTES_MAX])
            except ssl.SSLError:  # the read in progress has failed
                self.abort()
            self._flush()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the peer's "identity", or a property of the socket."""
        return self._identity if name == "identity" else self._socket.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the limits of the socket's buffer, which holds encrypted bytes."""
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return the bytes that the kernel has not taken."""
        return self._socket.get_write_buffer_size() + len(self._pending)

    def is_closing(self) -> bool:
        """Whether the connection is closing or closed."""
        return self._socket.is_closing()

    def close(self) -> None:
        """Close after the buffered data has been sent."""
        if self.is_closing():
            return
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self._socket.close()

    def abort(self) -> None:
        """Close at once."""
        self._socket.abort()
