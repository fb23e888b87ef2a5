"""TLS files that change while a process runs: renewal, expiry and revocation.

Nothing here runs in the background. Files are checked, at most once a second, when a handshake
begins, while a mutually authenticated connection is open, and when metrics are read.
"""

import asyncio
import logging
import math
import ssl
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from orderwire.base import LocalProtocolError
from orderwire.base.errors import ValidityPeriodError

if TYPE_CHECKING:
    from orderwire.net.certificates import PeerRenewals, Serial, TlsContents

_LOG = logging.getLogger(__name__)

CHECK_S = 1.0
_DAY_S = 86_400
WARNING_S = 30 * _DAY_S
"""A file that expires sooner is reported once a day."""
_REVOKED, _WRONG_PURPOSE = 23, 26
"""OpenSSL's verification codes."""

_Versions = list[tuple[int, int, int] | None]

_loaded: "weakref.WeakValueDictionary[int, TlsFiles]" = weakref.WeakValueDictionary()


def loaded() -> "list[TlsFiles]":
    """Return the TLS files that this process uses."""
    return [files for reference in _loaded.valuerefs() if (files := reference()) is not None]


class Watched(Protocol):
    """Certificates that metrics, health checks and status records report on."""

    @property
    def expiries(self) -> dict[str, float]:
        """The Unix time at which each file stops being valid."""

    def refresh(self) -> None:
        """Look for changed files, at most once a second."""

    def problems(self) -> list[str]:
        """Return the reasons why connections fail, or why new files are not in use."""


class DailyLog:
    """Logs each problem and each near expiry once a day."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._logged: dict[str, float] = {}

    def report(self, problems: Iterable[str], expiries: Mapping[str, float]) -> None:
        """Log what is due."""
        for problem in problems:
            self._log(logging.ERROR, problem)
        for path, end in expiries.items():
            if 0 <= end - time.time() < WARNING_S:
                self._log(logging.WARNING, f"{path} expires on {_date(end)}; renew it before then")

    def forget(self, message: str) -> None:
        """Log this message at once if it recurs."""
        self._logged.pop(message, None)

    def _log(self, level: int, message: str) -> None:
        now = time.monotonic()
        self._logged = {text: until for text, until in self._logged.items() if until > now}
        if message not in self._logged:
            self._logged[message] = now + _DAY_S
            self._logger.log(level, "%s", message)


def validity_problems(starts: Mapping[str, float], ends: Mapping[str, float]) -> list[str]:
    """Describe the files that are not valid now, given their periods in Unix time."""
    now = time.time()
    expired = [
        f"{path} expired on {_date(end)}; replace it with a renewed file"
        for path, end in ends.items()
        if end < now
    ]
    early = [
        f"{path} is not valid before {_date(start)}; check this host's clock"
        for path, start in starts.items()
        if now < start
    ]
    return expired + early


def file_versions(paths: Iterable[Path]) -> _Versions:
    """Return values that change when the files do, and `None` for a missing file."""
    versions: _Versions = []
    for path in paths:
        versions.append(None)
        with suppress(OSError):
            status = path.stat()
            versions[-1] = status.st_ino, status.st_size, status.st_ctime_ns
    return versions


class RenewingContext(ssl.SSLContext):
    """A context whose new connections use the newest valid version of its files."""

    files: "TlsFiles"
    renewed: ssl.SSLContext | None = None

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Begin a connection over memory buffers, as asyncio does."""
        self.files.refresh()
        return ssl.SSLContext.wrap_bio(self.renewed or self, *args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """Begin a connection over a socket."""
        self.files.refresh()
        return ssl.SSLContext.wrap_socket(self.renewed or self, *args, **kwargs)


class TlsFiles:
    """A certificate and its key. With a CA, peers are authenticated too."""

    def __init__(
        self, cert: Path | str, key: Path | str, ca: Path | str | None = None, *, wait: bool = False
    ) -> None:
        """Raises LocalProtocolError if the files do not fit.

        With `ca`, it also raises if one is outside its validity period, unless `wait` is set. Such
        files are then checked again at each `refresh`, and OpenSSL refuses peers meanwhile.
        """
        self.cert, self.key = Path(cert).absolute(), Path(key).absolute()
        self.ca = None if ca is None else Path(ca).absolute()
        self.crl = None if self.ca is None else self.ca.with_suffix(".crl")
        self._next_check = time.monotonic() + CHECK_S
        self._log = DailyLog(_LOG)
        self._versions = self._stat()
        self._rejection: str | None = None
        """Why the files on disk are not the ones in use."""
        self.on_renewed: list[Callable[[], None]] = []
        """Called when another certificate is in use, on the thread that has noticed it."""
        self._peer_renewals: PeerRenewals | None = None
        self.invalid = ""
        """Why the files have not been valid at any time since they were first loaded."""
        try:
            self.server, self.client, self.contents = self._load(None, None)
        except ValidityPeriodError as error:
            if not wait:
                raise
            self.invalid = str(error)
            self.server, self.client, self.contents = self._load(None, None)
        self.revoked = self.contents.revoked
        if self.contents.serial in self.revoked:
            raise LocalProtocolError(self._revocation())
        _loaded[id(self)] = self
        if not self.invalid:  # the caller may raise it
            self._report()

    def refresh(self) -> None:
        """Load files that have changed, and log those that expire soon or cannot be loaded."""
        if time.monotonic() < self._next_check:
            return
        self._next_check = time.monotonic() + CHECK_S
        rejection = None
        if (versions := self._stat()) != self._versions or self.invalid:
            try:
                self._reload(versions)
            except LocalProtocolError as error:  # retried, because time alone can make files valid
                if self.invalid and isinstance(error, ValidityPeriodError):
                    self.invalid = str(error)
                else:
                    rejection = f"{error}; continuing with the files loaded earlier"
        if self._rejection not in (None, rejection):
            self._log.forget(self._rejection)
        self._rejection = rejection
        self._report()

    @property
    def expiries(self) -> dict[str, float]:
        """The Unix time at which each file stops being valid."""
        return {str(path): end for path, end in self.contents.expiries.items()}

    def problems(self) -> list[str]:
        """Return the reasons why peers refuse new connections, or why new files are not in use."""
        found = validity_problems({str(self.cert): self.contents.valid_from}, self.expiries)
        if self.invalid:
            found = [self.invalid]
        if self.contents.serial in self.revoked:
            found.append(self._revocation())
        if (rejection := self._rejection) is not None:
            found.append(rejection)
        return found

    def add_peer_renewal(self, pem: bytes) -> None:
        """Let connections outlast a peer's certificate, if this one validly renews it."""
        from orderwire.net.certificates import PeerRenewals

        self._peer_renewals = self._peer_renewals or PeerRenewals()
        self._peer_renewals.add(pem, self.contents.authorities)

    def peer_renewal(self, der: bytes) -> "tuple[Serial, float] | None":
        """Return the serial and expiry of the renewal of a peer's certificate, if one is known."""
        renewals = self._peer_renewals
        return None if renewals is None else renewals.find(der, self.contents.authorities)

    def _revocation(self) -> str:
        return (
            f"certificate {self.cert} is revoked in {self.crl}; get a new one with `orderwire "
            "certs --renew`"
        )

    def _paths(self) -> list[Path]:
        return [path for path in (self.cert, self.key, self.ca, self.crl) if path is not None]

    def _stat(self) -> _Versions:
        return file_versions(self._paths())

    def _reload(self, versions: _Versions) -> None:
        if None in versions[:2]:  # some programs delete the key once it is loaded
            self._apply_revocations()
            self._versions, self.invalid = versions, ""
            return
        try:
            self._replace(versions)
        except LocalProtocolError:
            with suppress(LocalProtocolError):
                self._apply_revocations()
            raise

    def _apply_revocations(self) -> None:
        """Enforce a valid revocation list although the other files cannot be loaded."""
        from orderwire.net.certificates import with_revocations

        if self.crl is not None and self.crl.exists():
            self.revoked |= with_revocations(self.contents, self.crl, self.contents).revoked

    def _replace(self, versions: _Versions) -> None:
        # An empty passphrase keeps OpenSSL from prompting for one.
        server, client, contents = self._load(lambda: "", self.contents)
        if self._stat() != versions:  # OpenSSL may have read other files than were checked
            return
        if contents.serial != self.contents.serial and contents.serial in contents.revoked:
            raise LocalProtocolError(self._revocation())
        if self.ca is not None and contents.identity != self.contents.identity:
            raise LocalProtocolError(
                f"certificate {self.cert} has another name or other permissions, which takes a "
                "restart"
            )
        is_renewed = contents.serial != self.contents.serial
        self.server.renewed, self.client.renewed = server, client
        self.contents, self.revoked = contents, contents.revoked
        self._versions, self.invalid = versions, ""
        _LOG.info("reloaded the TLS files of %s", self.cert)
        for notify in list(self.on_renewed) if is_renewed else ():
            notify()

    def _load(
        self, password: Callable[[], str] | None, earlier: "TlsContents | None"
    ) -> tuple[RenewingContext, RenewingContext, "TlsContents"]:
        from orderwire.net.certificates import read_contents  # imports cryptography

        crl = self.crl if self.crl is not None and self.crl.exists() else None
        dates = earlier is not None or not self.invalid
        server = RenewingContext(ssl.PROTOCOL_TLS_SERVER)
        client = RenewingContext(ssl.PROTOCOL_TLS_CLIENT)
        server.num_tickets = 0  # a resumed session verifies no certificate
        for context in (server, client):
            context.files = self
            context.options |= ssl.OP_NO_TICKET
            context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            for context in (server,) if self.ca is None else (server, client):
                context.load_cert_chain(self.cert, self.key, password)
                if self.ca is not None:
                    _require_peer(context, self.ca)
            contents = read_contents(self.cert, self.ca, crl, earlier, dates=dates)
            if crl is not None:
                for context in (server, client):
                    context.load_verify_locations(crl)
                    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
            files, expected = f"{self.cert} and {self.key}", "a certificate and its key"
            if self.ca is not None:
                files = f"{self.cert}, {self.key} and {self.ca}"
                expected = "a certificate, its key and a CA certificate"
            raise LocalProtocolError(
                f"cannot load TLS files {files}: {error}; expected {expected}, each in PEM format"
            ) from error
        if self.ca is not None and dates:
            contents = contents._replace(
                is_verified=self._verify(server, client, contents, earlier)
            )
        return server, client, contents

    def _verify(
        self,
        server: ssl.SSLContext,
        client: ssl.SSLContext,
        contents: "TlsContents",
        earlier: "TlsContents | None",
    ) -> bool:
        """Return whether the contexts accept each other. Raises LocalProtocolError if they must.

        They need not if peers pin the certificate, or if it serves only clients or only servers.
        """
        try:
            _handshake(server, client)
        except ssl.SSLError as error:
            code = getattr(error, "verify_code", None)
            if code == _REVOKED:  # a valid list applies to its holder too
                return True
            was_verified = earlier is not None and earlier.is_verified
            if not was_verified and (not contents.is_issued or code == _WRONG_PURPOSE):
                return False
            files = " and ".join(
                str(path) for path in (self.ca, self.crl) if path and path.exists()
            )
            raise LocalProtocolError(
                f"certificate {self.cert} fails verification with {files}: "
                f"{getattr(error, 'verify_message', error)}; get matching files from the CA"
            ) from error
        return True

    def _report(self) -> None:
        self._log.report(self.problems(), self.expiries)


def files_of(context: object) -> TlsFiles | None:
    """Return the files behind a context, unless the application made it itself."""
    return context.files if isinstance(context, RenewingContext) else None


def watch_peer(
    tls: ssl.SSLObject | None,
    transport: asyncio.Transport,
    ending: Callable[[str], None] | None = None,
) -> None:
    """End a connection once the peer's certificate is expired or revoked, which it may already be.

    A renewal of that certificate for the same key keeps the connection open. Call this after the
    handshake. `ending(reason)` is called before the transport is aborted.
    """
    if tls is None or not (certificate := tls.getpeercert()):
        return
    peer: dict[str, Any] = certificate
    expiry: float = ssl.cert_time_to_seconds(peer["notAfter"])
    issuer = frozenset(value for part in peer["issuer"] for _, value in part)
    serials = {(issuer, int(peer["serialNumber"], 16))}
    der = tls.getpeercert(binary_form=True) or b""
    files, loop = files_of(tls.context), asyncio.get_running_loop()

    def check() -> None:
        nonlocal expiry
        if transport.is_closing():
            return
        if files is not None:
            files.refresh()
            if time.time() > expiry and (renewal := files.peer_renewal(der)) is not None:
                serials.add(renewal[0])
                expiry = renewal[1]
        if files is not None and not serials.isdisjoint(files.revoked):
            state = f"is revoked in {files.crl}"
        elif time.time() > expiry:
            state = f"expired on {_date(expiry)}"
        else:  # aligned, so that all connections share one wake-up
            loop.call_at((math.floor(loop.time() / CHECK_S + 0.5) + 1) * CHECK_S, check)
            return
        name = dict(each for part in peer["subject"] for each in part).get("commonName")
        reason = f"the certificate of {name!r} {state}"
        _LOG.warning("closing a connection: %s", reason)
        if ending is not None:
            ending(reason)
        transport.abort()

    check()


def _require_peer(context: ssl.SSLContext, ca: Path) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # members are known by the CA, not by their host names
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(ca)


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Run a TLS 1.3 handshake in memory. Raises ssl.SSLError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    connecting = ssl.SSLContext.wrap_bio(client, down, up)
    accepting = ssl.SSLContext.wrap_bio(server, up, down, server_side=True)
    for end in (connecting, accepting) * 3:  # one round more than usual, for a retried hello
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()


def _date(timestamp: float) -> str:
    return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M} UTC"
