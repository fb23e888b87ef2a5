"""A ZooKeeper server as a child process, from the jars that PySpark installs.

with managed_zookeeper() as server:          # or `async with`
    ZookeeperClient(server.address, …)

By default it listens on loopback and keeps its data in a temporary folder. It exits with this
process, even if that is killed.
"""

import asyncio
import contextlib
import importlib.util
import logging
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, LocalProtocolError
from orderwire.base.files import write_atomically
from orderwire.base.java import find_java
from orderwire.base.locks import open_locked
from orderwire.net.addresses import is_loopback, join_address
from orderwire.net.child_process import log_tail, reap, spawn
from orderwire.net.deployment import LOOPBACK
from orderwire.net.renewal import TlsFiles
from orderwire.net.zookeeper.corruption import STORED, explain_corruption
from orderwire.net.zookeeper.ensemble import JAVA_OPTIONS, EnsembleMember

if TYPE_CHECKING:
    from orderwire.net.zookeeper.tls_proxy import TlsProxy

_LOG = logging.getLogger(__name__)

JARS = (
    "zookeeper-3",
    "zookeeper-jute-",
    "metrics-core-",
    "snappy-java-",
    "slf4j-api-",
    "log4j-slf4j2-impl-",
    "log4j-api-",
    "log4j-core-",
)
"""Name prefixes of the jars that the server needs, out of the hundreds that Spark installs."""
TLS_JARS = (
    "netty-buffer-",
    "netty-codec-[4b]",  # the last match: netty-codec-base if there is one, as from Spark 4.1 on
    "netty-common-",
    "netty-handler-4",
    "netty-resolver-4",
    "netty-transport-4",
    "netty-transport-classes-epoll-",
    "netty-transport-native-unix-common-",
)
"""The additional jars for TLS."""
ATTEMPTS_MAX = 5
"""Free ports to try, because another process may take one before the server binds it."""
HEAP_MIB = 512
_INITIAL_HEAP_MIB = 64
_PROBE_S = 0.05
_PROBE_BYTES_MAX = 8_192
_NO_LEADER = b"not currently serving requests"

_LOGGING = """
status = error
appender.file.type = RollingFile
appender.file.name = file
appender.file.fileName = zookeeper.log
appender.file.filePattern = zookeeper.log.%i
appender.file.layout.type = PatternLayout
appender.file.layout.pattern = %d{ISO8601} %-5p %c{1}: %m%n
appender.file.policies.type = Policies
appender.file.policies.size.type = SizeBasedTriggeringPolicy
appender.file.policies.size.size = 1MB
appender.file.strategy.type = DefaultRolloverStrategy
appender.file.strategy.max = 2
rootLogger.level = warn
rootLogger.appenderRef.file.ref = file
"""
"""Warnings and errors go to a file of bounded size in the server's folder."""

_WATCHDOG_SCRIPT = """
read -r word
[ "$word" = done ] && exit 0
kill -9 "$1" 2>/dev/null
[ -z "$2" ] || { sleep 0.2; rm -rf -- "$2"; }
"""
"""A watchdog script. It kills the server if its input closes early, as when this process dies."""


class ZookeeperDidNotStart(OSError):
    """The process exited, or was not ready in time. The message includes the end of its log."""


class ZookeeperTls(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """PEM files of a server that requires TLS and a client certificate from this CA."""

    cert: Path
    key: Path
    """In PKCS #8, unencrypted: `BEGIN PRIVATE KEY`."""
    ca: Path

    def __post_init__(self) -> None:
        for path in (self.cert, self.key, self.ca):
            if not path.is_file():
                raise LocalProtocolError(f"ZooKeeper TLS: file not found: {path}")


class ZookeeperServerSettings(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """Where a managed server listens, and its limits.  Raises LocalProtocolError."""

    host: str = "127.0.0.1"
    port: int = 0
    """0: any free one; the server keeps it when it is started again."""
    insecure: bool = False
    """Allow a non-loopback address without encryption or authentication."""
    tls: ZookeeperTls | None = None
    """Require mutual TLS, and open no plaintext port."""
    ensemble: EnsembleMember | None = None
    """Run as one of an ensemble. The server then starts before it has a leader."""
    tick_ms: int = 500
    """The granularity of session expiry."""
    session_ms_min: int = 1_000
    session_ms_max: int = 60_000
    """The range to which requested session timeouts are clamped."""
    connections_max: int = 4_096
    """Both in total and per address. ZooKeeper's default of 60 is too low for a large group."""
    heap_mib: int = HEAP_MIB
    """Maximum Java heap.  It holds all znodes and the last 500 transactions."""
    snapshots_kept: int = 3
    """Older snapshots and their transaction logs are deleted every hour."""
    snapshot_transactions: int = 10_000
    """Approximate number of transactions between snapshots, each of which starts a new log."""
    log_kib: int = 1_024
    """Preallocation step of a transaction log. ZooKeeper's 64 MiB is too much for small data."""
    start_ns: int = 60 * NS_PER_S
    stop_ns: int = 10 * NS_PER_S

    def __post_init__(self) -> None:
        if not (is_loopback(self.host) or self.insecure or self.tls is not None):
            raise LocalProtocolError(
                f"{self.host} is reachable from other machines, and without TLS a managed ZooKeeper"
                " neither encrypts nor authenticates: listen on 127.0.0.1, configure tls, or set"
                " insecure if you trust this network"
            )
        if not 0 < self.tick_ms <= self.session_ms_min <= self.session_ms_max:
            raise LocalProtocolError(
                f"tick_ms={self.tick_ms}, session_ms_min={self.session_ms_min} and"
                f" session_ms_max={self.session_ms_max} must be positive and ascending"
            )


def managed_zookeeper(
    data: Path | None = None, settings: ZookeeperServerSettings | None = None
) -> "ManagedZookeeper":
    """Return a server that runs while it is in use, by `with` or `async with`.

    `data` is kept; without it the server has a temporary folder.
    """
    return ManagedZookeeper(data, settings or ZookeeperServerSettings())


class ManagedZookeeper:
    """A ZooKeeper server that this process owns."""

    def __init__(self, data: Path | None, settings: ZookeeperServerSettings) -> None:
        self.settings = settings
        self._given = data
        self._data: Path | None = None
        self._port = settings.port
        self._probe: ssl.SSLContext | None = None
        """The TLS context for readiness probes."""
        self._tls_files: TlsFiles | None = None
        if (tls := settings.tls) is not None:
            from orderwire.net.zookeeper.tls_proxy import ServerTlsFiles  # imports cryptography

            self._tls_files = ServerTlsFiles(tls.cert, tls.key, tls.ca)
            self._probe = self._tls_files.client
        self._proxy: TlsProxy | None = None
        self._java: subprocess.Popen[bytes] | None = None
        self._watcher: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        """The HOST:PORT on which the server listens, once it has started."""
        return join_address(self.settings.host, self._port)

    @property
    def data(self) -> Path:
        """The server's folder, with its data, its configuration and `zookeeper.log`."""
        assert self._data is not None, "the server has not started"
        return self._data

    @property
    def pid(self) -> int:
        """The server's process id, while it runs."""
        assert self._java is not None, "the server is not running"
        return self._java.pid

    @property
    def is_running(self) -> bool:
        """Whether the server has started and not ended."""
        return self._java is not None and self._java.poll() is None

    def responds(self) -> bool:
        """Whether the server answers a request within a second. Blocks."""
        reply = _query_conf(self.settings.host, self._port, self._probe)
        return b"dataDir=" in reply or self._lacks_leader(reply)

    def has_leader(self) -> bool:
        """Whether the server serves clients. Blocks."""
        return b"dataDir=" in _query_conf(self.settings.host, self._port, self._probe)

    def _lacks_leader(self, reply: bytes) -> bool:
        return self.settings.ensemble is not None and _NO_LEADER in reply

    def start(self) -> None:
        """Start the server and wait until it is ready. After `kill`, it keeps its data and port.

        Raises JavaMissingError, LocalProtocolError, ZookeeperDidNotStart, and OSError if the port
        or the data directory is in use.
        """
        if self._java is not None:
            raise LocalProtocolError(f"the ZooKeeper at {self.address} is already running")
        java, _ = find_java("ZooKeeper")
        jars = _jars(JARS + (TLS_JARS if self.settings.tls or self.settings.ensemble else ()))
        if self._data is None and self._given is None:
            self._data = Path(tempfile.mkdtemp(prefix="orderwire-zookeeper-"))
        elif self._data is None:
            assert self._given is not None
            self._given.mkdir(parents=True, exist_ok=True)
            _check_no_foreign_files(self._given)
            self._data = self._given.resolve()
        try:
            for attempt in range(1, ATTEMPTS_MAX + 1):
                try:
                    self._launch(java, jars)
                    return
                except ZookeeperDidNotStart as error:
                    lost_port = "BindException" in str(error) and self.settings.port == 0
                    if attempt == ATTEMPTS_MAX or not lost_port:
                        raise
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Shut the server down, and remove its folder if that is temporary."""
        self._end(kill=False)
        if self._given is None and self._data is not None:
            shutil.rmtree(self._data, ignore_errors=True)
            self._data = None

    def kill(self) -> None:
        """Kill the server, as in a crash. Its data remains for the next `start`."""
        self._end(kill=True)

    def _launch(self, program: str, jars: list[Path]) -> None:
        settings = self.settings
        data = self.data
        with contextlib.ExitStack() as stack:
            port = stack.enter_context(_reserve_port(settings.host, self._port))
            lock = stack.enter_context(_locked(data))
            port_number = port.getsockname()[1]
            java_host = settings.host
            java_socket = port
            if self._tls_files is not None:
                java_host = LOOPBACK
                java_socket = stack.enter_context(_reserve_port(LOOPBACK, 0))
            java_port = java_socket.getsockname()[1]
            if sys.platform != "linux":  # Elsewhere, our bound socket would block the server's.
                java_socket.close()
            stored = data / STORED  # Snapshots and logs, with the brokers' SCRAM credentials.
            stored.mkdir(exist_ok=True)
            try:
                stored.chmod(0o700)
            except OSError as error:
                _LOG.warning("cannot restrict access to %s: %s", stored, error.strerror)
            config = data / "zookeeper.cfg"
            tls: dict[str, object] = {}
            if self._tls_files is not None:
                from orderwire.net.zookeeper.tls_proxy import TlsProxy

                self._proxy = TlsProxy(self._tls_files, java_port)
                tls = _tls_configuration(self._proxy, data, java_port)
            config.write_text(_configuration(settings, data, java_port, tls))
            (data / "logging.properties").write_text(_LOGGING)
            for old in data.glob("zookeeper.log*"):
                old.unlink()
            arguments = [program, f"-Xmx{settings.heap_mib}m", "-XX:+UseSerialGC", "-Xshare:auto"]
            arguments += [f"-Xms{min(settings.heap_mib, _INITIAL_HEAP_MIB)}m"]
            arguments += [
                "-XX:TieredStopAtLevel=1",
                "-XX:-UsePerfData",
                "-XX:+ExitOnOutOfMemoryError",
            ]
            arguments += [f"-Dzookeeper.preAllocSize={settings.log_kib}"]
            arguments += ["-Dlog4j2.configurationFile=logging.properties"]
            arguments += [f"-Dzookeeper.snapCount={settings.snapshot_transactions}"]
            arguments += JAVA_OPTIONS if settings.ensemble else ()
            arguments += [
                "-Dzookeeper.jmx.log4j.disable=true",
                "-cp",
                os.pathsep.join(map(str, jars)),
            ]
            arguments += ["org.apache.zookeeper.server.quorum.QuorumPeerMain", str(config)]
            (data / "zookeeper.out").unlink(missing_ok=True)
            self._java = spawn(
                arguments,
                data / "zookeeper.out",
                cwd=data,
                pass_fds=(lock,),  # The server inherits the lock.
                env={**os.environ, "LC_ALL": "C.UTF-8"},  # For non-ASCII paths.
            )
            self._start_watchdog()
            try:
                self._wait(java_host, java_port)
                if self._proxy is not None:
                    self._proxy.start(port.dup())
            except BaseException:
                self._end(kill=True)
                raise
        self._port = port_number

    def _start_watchdog(self) -> None:
        """Start the watchdog that kills the server if this process dies."""
        temporary = "" if self._given is not None else str(self.data)
        command = ["/bin/sh", "-c", _WATCHDOG_SCRIPT, "sh", str(self.pid), temporary]
        self._watcher = spawn(command, Path(os.devnull), stdin=subprocess.PIPE)

    def _wait(self, host: str, port: int) -> None:
        """Wait until the server is ready. Raises ZookeeperDidNotStart."""
        assert self._java is not None
        ours = f"dataDir={self.data}".encode()
        end = time.monotonic() + self.settings.start_ns / NS_PER_S
        while time.monotonic() < end:
            status = self._java.poll()
            if status is not None:
                raise ZookeeperDidNotStart(
                    explain_corruption(self.data, replicated=self.settings.ensemble is not None)
                    or f"ZooKeeper exited with status {status}: {self.said()}"
                )
            reply = _query_conf(host, port, self._proxy.context() if self._proxy else None)
            if ours in reply or self._lacks_leader(reply):
                return
            time.sleep(_PROBE_S)
        raise ZookeeperDidNotStart(
            f"ZooKeeper was not ready within {self.settings.start_ns // NS_PER_MS} ms:"
            f" {self.said()}"
        )

    def said(self) -> str:
        """Return the end of the server's output and log since its last start."""
        return log_tail(self.data / "zookeeper.out", self.data / "zookeeper.log")

    def _end(self, *, kill: bool) -> None:
        if self._proxy is not None:
            self._proxy.stop()
        java = self._java
        self._java = None
        watcher = self._watcher
        self._watcher = None
        if watcher is not None:  # First, because the server's pid may be reused after it exits.
            with contextlib.suppress(OSError):
                watcher.communicate(b"done\n")
        if java is None:
            return
        if kill:
            reap(java)
            return
        java.terminate()
        if reap(java, self.settings.stop_ns / NS_PER_S) == -signal.SIGKILL:
            _LOG.warning("ZooKeeper (pid %d) did not shut down cleanly: it was killed", java.pid)

    def __enter__(self) -> "ManagedZookeeper":
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    async def __aenter__(self) -> "ManagedZookeeper":
        starting = asyncio.ensure_future(asyncio.to_thread(self.start))
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            await asyncio.wait([starting])
            self.stop()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await asyncio.to_thread(self.stop)


def _check_no_foreign_files(data: Path) -> None:
    """Raise FileExistsError if a first start in `data` would replace the user's files."""
    config = data / "zookeeper.cfg"
    if (data / "lock").exists():
        return
    if config.is_file() and config.read_bytes().endswith(b"4lw.commands.whitelist=conf\n"):
        return  # A copy of our directory that left out the lock file.
    for name in (
        config.name,
        "logging.properties",
        "server.pem",
        "server-ca.pem",
        "zookeeper.out",
        "zookeeper.log*",
    ):
        for path in data.glob(name):
            raise FileExistsError(
                f"ZooKeeper would overwrite {path}; move that file or choose another data directory"
            )


def _jars(prefixes: tuple[str, ...]) -> list[Path]:
    """Return the jars with these prefixes. Raises LocalProtocolError if PySpark lacks one."""
    found = importlib.util.find_spec("pyspark")
    places = [] if found is None else list(found.submodule_search_locations or ())
    jars: list[Path] = []
    for begin in prefixes:
        named = [jar for place in places for jar in Path(place, "jars").glob(f"{begin}*.jar")]
        if not named:
            raise LocalProtocolError(
                f"no {begin}*.jar in the PySpark installation: ZooKeeper runs from the jars that"
                " `pip install pyspark` or the extra 'spark' installs (pyspark-client has none)"
            )
        jars.append(max(named))
    return jars


def _tls_configuration(proxy: "TlsProxy", data: Path, port: int) -> dict[str, object]:
    """Return the settings with which ZooKeeper accepts only this proxy."""
    write_atomically(data / "server-ca.pem", proxy.trust_store, sync=False, mode=0o644)
    write_atomically(data / "server.pem", proxy.key_store, sync=False, mode=0o600)
    return {
        "secureClientPortAddress": LOOPBACK,
        "secureClientPort": port,
        "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
        "ssl.keyStore.location": data / "server.pem",
        "ssl.keyStore.type": "PEM",
        "ssl.trustStore.location": data / "server-ca.pem",
        "ssl.trustStore.type": "PEM",
        "ssl.clientAuth": "need",
        "ssl.hostnameVerification": "false",
        "ssl.protocol": "TLSv1.3",
        "ssl.enabledProtocols": "TLSv1.3,TLSv1.2",
    }


def _configuration(
    settings: ZookeeperServerSettings, data: Path, port: int, tls: dict[str, object]
) -> str:
    """Return the configuration file. It enables only the four-letter command `conf`."""
    ports = tls or {"clientPortAddress": settings.host, "clientPort": port}
    lines: dict[str, object] = {
        "tickTime": settings.tick_ms,
        "dataDir": data,
        **ports,
        **(settings.ensemble.configure(data) if settings.ensemble else {}),
        "maxClientCnxns": settings.connections_max,
        "maxCnxns": settings.connections_max,
        "minSessionTimeout": settings.session_ms_min,
        "maxSessionTimeout": settings.session_ms_max,
        "autopurge.snapRetainCount": settings.snapshots_kept,
        "autopurge.purgeInterval": 1,
        "admin.enableServer": "false",
        "4lw.commands.whitelist": "conf",
    }
    return "".join(f"{name}={_property(str(value))}\n" for name, value in lines.items())


def _property(text: str) -> str:
    """Escape a value for a Java properties file."""
    units = text.encode("utf-16-be")
    codes = [int.from_bytes(units[at : at + 2], "big") for at in range(0, len(units), 2)]
    plain = [0x20 < code < 0x7F and chr(code) not in "\\=:#!" for code in codes]
    return "".join(
        chr(code) if is_plain else f"\\u{code:04x}"
        for code, is_plain in zip(codes, plain, strict=True)
    )


def _reserve_port(host: str, port: int) -> socket.socket:
    """Bind a port without listening, which on Linux reserves it until the server listens."""
    family, _, _, _, where = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    held = socket.socket(family, socket.SOCK_STREAM)
    try:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(where)
    except OSError as error:
        held.close()
        raise OSError(error.errno, f"{join_address(host, port)}: {error.strerror}") from None
    return held


@contextlib.contextmanager
def _locked(data: Path) -> Iterator[int]:
    """Lock the folder, because ZooKeeper lets two servers corrupt each other's logs."""
    if (lock := open_locked(data / "lock", 0o600)) is None:
        raise OSError(f"{data} is in use by another ZooKeeper server")
    try:
        yield lock
    finally:
        os.close(lock)


def _query_conf(host: str, port: int, tls: ssl.SSLContext | None) -> bytes:
    """Return the server's response to `conf`, or no bytes if it does not respond."""
    reply = b""
    try:
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((host, port), timeout=1))
            if tls is not None:
                connection = stack.enter_context(tls.wrap_socket(connection))
            connection.sendall(b"conf")
            while len(reply) < _PROBE_BYTES_MAX:
                piece = connection.recv(_PROBE_BYTES_MAX)
                if not piece:
                    break
                reply += piece
    except OSError:
        return b""
    return reply
