"""The HTTP server of /metrics, /healthz and /readyz.

It runs in its own threads, so it can report a process whose event loop is starting or blocked.
"""

import asyncio
import contextlib
import logging
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from inspect import isawaitable
from socketserver import ThreadingTCPServer
from typing import Any, TypeVar

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.extras import optional_imports, release
from orderwire.net.addresses import is_assigned, is_loopback, join_address, split_address
from orderwire.net.fork import close_on_fork
from orderwire.net.monitoring.children import FAMILIES_PATH
from orderwire.net.monitoring.families import Family, MetricSource, Probe, by, gauge
from orderwire.net.renewal import Watched

with optional_imports():
    from prometheus_client import CollectorRegistry, Metric, ProcessCollector, generate_latest
    from prometheus_client.registry import Collector
    from prometheus_client.samples import Sample

_LOG = logging.getLogger(__name__)

LOOP_TIMEOUT_S = 5.0
"""An event loop that takes longer to respond is unhealthy."""
RETRY_S = 1.0
"""The pause between two attempts to bind an unavailable address."""
_LOOKUP_S = 1.0
"""A start waits no longer for the lookup of a name."""
_NAME = re.compile(r"(?![\d.]+$)[\w-]{1,63}(\.[\w-]{1,63})*\.?")
_CLIENT_TIMEOUT_S = 5.0
_CLIENTS_MAX = 16
_SAMPLES_PER_SLICE = 32
_TEXT = "text/plain; charset=utf-8"
_PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"

_T = TypeVar("_T")


class Monitor:
    """Listens until `close`. It reports "starting" until a source is attached."""

    def __init__(
        self, address: str, tls: Callable[[], Sequence[Watched]] = tuple, *, waits: bool = False
    ) -> None:
        """`tls` returns the certificates to report on.

        Raises LocalProtocolError for a malformed address, and OSError for an unavailable one. If it
        `waits`, it logs a warning instead, and listens as soon as that is possible.
        """
        self._tls = tls
        self._host, self._port = split_address(address)
        is_numeric = _check_host(self._host, address)
        self.address = address
        """Once it listens, this has the bound port."""
        self._attached: tuple[asyncio.AbstractEventLoop, MetricSource] | None = None
        """The event loop and the component to report on; None while starting."""
        self._scraping = threading.Lock()
        self._process = ProcessCollector(registry=None)
        self._build = gauge("build_info", "Release.", [({"version": release()}, 1)])
        self._server: _Server | None = None
        self._replacing = threading.Lock()
        """Guards `_server` against the thread that retries binding."""
        self._closed = threading.Event()
        if waits:
            tried = threading.Event()
            threading.Thread(
                target=self._keep_listening, args=[tried], name="orderwire-http-retry", daemon=True
            ).start()
            tried.wait(None if is_numeric else _LOOKUP_S)
        else:
            self._listen()
        if not is_loopback(self._host):
            _LOG.warning("%s serves metrics without TLS or a login; firewall it", self.address)

    @property
    def is_listening(self) -> bool:
        """False while it waits for its address."""
        return self._server is not None

    def _listen(self) -> None:
        """Bind the address, in place of an earlier socket. Looking up a name may take long."""
        try:
            server = _Server(self._host, self._port, self._respond)
        except OSError as error:
            raise OSError(f"cannot serve HTTP on {self.address}: {error.strerror}") from None
        with self._replacing:
            if self._closed.is_set():
                server.server_close()
                return
            if self._server is not None:
                self._server.stop()
            self._port = server.server_address[1]
            self.address = join_address(self._host, self._port)
            threading.Thread(target=server.serve, name="orderwire-http", daemon=True).start()
            self._server = server

    def _keep_listening(self, tried: threading.Event) -> None:
        """Retry until `close`, and log each change.

        A socket works again when its address returns, but a name may move to another address.
        """
        problem = ""
        while not self._closed.is_set():
            try:
                if self._server is None or not is_assigned(str(self._server.server_address[0])):
                    self._listen()
                if problem:
                    _LOG.warning("serving metrics on http://%s/metrics", self.address)
                problem = ""
            except OSError as error:
                if str(error) != problem:
                    _LOG.warning("%s; continuing without it, and retrying", error)
                problem = str(error)
            finally:
                tried.set()
            self._closed.wait(RETRY_S)

    def attach(self, source: MetricSource) -> None:
        """Report on a component of the running event loop."""
        self._attached = asyncio.get_running_loop(), source

    def close(self) -> None:
        """Stop listening."""
        with self._replacing:
            self._closed.set()
            if self._server is not None:
                self._server.stop()

    def _respond(self, path: str) -> tuple[HTTPStatus, str, bytes]:
        try:
            if path in ("/healthz", "/readyz"):
                problems = list(self._run_probe(lambda source: source.unhealthy))
                if path == "/readyz" and not problems:
                    problems = self._unready()
            elif path in ("/metrics", FAMILIES_PATH):
                with self._scraping:
                    if path == FAMILIES_PATH:
                        body = msgspec.msgpack.encode(self._families())
                        return HTTPStatus.OK, "application/msgpack", body
                    return HTTPStatus.OK, _PROMETHEUS_TEXT, _formatted(self._families())
            else:
                return HTTPStatus.NOT_FOUND, _TEXT, b"use /metrics, /healthz or /readyz\n"
        except TimeoutError:
            blocked = self._blocked()
            late = f"the event loop did not respond within {LOOP_TIMEOUT_S:g} s"
            problems = [late if blocked is None else blocked[0]]
        status = HTTPStatus.SERVICE_UNAVAILABLE if problems else HTTPStatus.OK
        return status, _TEXT, "".join(f"{line}\n" for line in problems or ["ok"]).encode()

    def _unready(self) -> list[str]:
        if self._attached is None:
            return ["starting"]
        if not self._attached[0].is_running():
            return ["stopping"]
        problems = (problem for files in self._certificates() for problem in files.problems())
        return list(dict.fromkeys([*self._run_probe(lambda source: source.unready), *problems]))

    def _certificates(self) -> Sequence[Watched]:
        found = self._tls()
        for files in found:
            files.refresh()
        return found

    def _blocked(self) -> tuple[str, Sequence[Family]] | None:
        return None if self._attached is None else self._attached[1].blocked()

    def _families(self) -> list[Family]:
        try:
            ready = not (self._run_probe(lambda source: source.unhealthy) or self._unready())
            own = self._run_probe(lambda source: source.metrics)
        except TimeoutError:
            if (blocked := self._blocked()) is None:
                raise
            ready, own = False, blocked[1]
        remaining = {
            path: end - time.time()
            for files in self._certificates()
            for path, end in files.expiries.items()
        }
        return [
            self._build,
            gauge("certificate_remaining_seconds", "Time until expiry.", by("file", remaining)),
            gauge("ready", "Whether /readyz succeeds.", ready),
            *own,
            *(
                Family(
                    metric.name,
                    metric.type,
                    metric.documentation,
                    [(s.name.removeprefix(metric.name), s.labels, s.value) for s in metric.samples],
                )
                for metric in self._process.collect()
            ),
        ]

    def _run_probe(self, choose: Callable[[MetricSource], Probe[_T]]) -> Sequence[_T]:
        """Run a probe on the event loop, if there is one. Raises TimeoutError."""
        if self._attached is None or not self._attached[0].is_running():
            return ()
        loop, source = self._attached
        if source.blocked() is not None:
            raise TimeoutError

        async def run() -> Sequence[_T]:
            result = choose(source)()
            return await result if isawaitable(result) else result

        future = asyncio.run_coroutine_threadsafe(run(), loop)
        try:
            return future.result(LOOP_TIMEOUT_S)
        finally:
            future.cancel()


def _check_host(host: str, address: str) -> bool:
    """Return whether a host is an IP address. Raises LocalProtocolError unless it can be a name."""
    with contextlib.suppress(OSError, ValueError):  # the interface after % may not exist yet
        socket.getaddrinfo(host.partition("%")[0], None, flags=socket.AI_NUMERICHOST)
        return True
    if not _NAME.fullmatch(host):
        raise LocalProtocolError(
            f"address {address!r} has no valid host, expected HOST:PORT, as in 127.0.0.1:9100"
        )
    return False


class _Snapshot(Collector):
    def __init__(self, families: list[Family]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        merged: dict[str, Family] = {}  # a supervisor and its children have metrics in common
        for family in self._families:
            first = merged.setdefault(family.name, msgspec.structs.replace(family, samples=[]))
            first.samples += family.samples
        for family in merged.values():
            metric: Any = Metric(family.name, family.help, family.kind)
            metric.samples = _paced(family)
            yield metric


def _paced(family: Family) -> Iterator[Sample]:
    """Release the GIL often, or the event loop would wait 5 ms for it after each system call."""
    for number, (suffix, labels, value) in enumerate(family.samples, 1):
        if number % _SAMPLES_PER_SLICE == 0:
            time.sleep(0)
        yield Sample(family.name + suffix, labels, value)


def _formatted(families: list[Family]) -> bytes:
    registry = CollectorRegistry()
    registry.register(_Snapshot(families))
    return generate_latest(registry)


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 64

    def __init__(
        self, host: str, port: int, respond: Callable[[str], tuple[HTTPStatus, str, bytes]]
    ) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.respond = respond
        self.is_private = is_loopback(host)
        self._free = threading.Semaphore(_CLIENTS_MAX)
        super().__init__((host, port), _Handler)
        close_on_fork(self.socket)

    def serve(self) -> None:
        self.serve_forever(poll_interval=1.0)

    def stop(self) -> None:
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)  # on Linux, wakes the thread at once
        self.shutdown()
        self.server_close()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._free.acquire(blocking=False)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError | CancelledError):
            _LOG.exception("an HTTP request failed")


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = _CLIENT_TIMEOUT_S
    wbufsize = -1  # one write, so that an exit cannot separate a probe's status from its text

    def do_GET(self) -> None:
        host = re.sub(r":\d*$", "", self.headers.get("Host", "localhost")).strip("[]")
        if self.server.is_private and not is_loopback(host):  # DNS rebinding
            status, kind, body = HTTPStatus.FORBIDDEN, _TEXT, b"the Host must be localhost\n"
        else:
            status, kind, body = self.server.respond(self.path.partition("?")[0])
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Content-Type-Options", "nosniff")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        _LOG.debug(format, *args)
