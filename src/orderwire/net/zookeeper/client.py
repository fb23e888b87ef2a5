"""A ZooKeeper session awaited from one event loop; kazoo and its threads stay in this module.

async with ZookeeperClient("zk1:2181,zk2:2181/chroot", on_session=changed) as client:
    path = await client.create("/orderwire/x-", ephemeral=True, sequence=True)

kazoo connects and reconnects by itself.  An operation without a response raises
ZookeeperUnavailable, but may still have been applied.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
import threading
import time
from collections.abc import Callable
from enum import Enum
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, LocalProtocolError
from orderwire.base.extras import optional_imports
from orderwire.base.znodes import (
    ANY_VERSION,
    CheckVersion,
    Create,
    Delete,
    Made,
    Operation,
    Set,
    Znode,
)
from orderwire.net.addresses import split_address
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.errors import (
    BadVersion,
    MultiRefused,
    NoChildrenHere,
    NoZnode,
    RequestTooLarge,
    SessionExpired,
    ZnodeExists,
    ZnodeFailure,
    ZnodeNotEmpty,
    ZookeeperRefused,
    ZookeeperUnavailable,
)
from orderwire.net.zookeeper.kazoo import Failover, limit_requests, use_poll

with optional_imports():
    from kazoo import exceptions as kazoo_errors
    from kazoo.client import KazooClient
    from kazoo.protocol.states import KazooState
    from kazoo.retry import KazooRetry
    from kazoo.security import ANYONE_ID_UNSAFE, CREATOR_ALL_ACL, Permissions, make_digest_acl

_LOG = logging.getLogger(__name__)
_KAZOO_LOG = logging.getLogger(f"{__name__}.kazoo")
_KAZOO_LOG.setLevel(logging.ERROR)  # It warns at every attempt; we report state changes instead.

SERVERS_MAX = 16
"""Limit on the servers in a connection string."""
CLOSED_AT_ONCE = "closed at once"
_PROBE_S = 2.0
"""Timeout of a diagnostic probe: for connecting, and for the server to close the connection."""
_STATES_CLOSED = (kazoo_errors.ConnectionClosedError, kazoo_errors.SessionExpiredError)
_CLIENT_ERRORS = (*_STATES_CLOSED, kazoo_errors.ConnectionLoss, RequestTooLarge)
"""Errors that the client generates itself. Any other result proves that a server responded."""
_FAILURES: dict[type[Exception], type[ZnodeFailure]] = {
    kazoo_errors.NoNodeError: NoZnode,
    kazoo_errors.NodeExistsError: ZnodeExists,
    kazoo_errors.BadVersionError: BadVersion,
    kazoo_errors.NotEmptyError: ZnodeNotEmpty,
    kazoo_errors.NoChildrenForEphemeralsError: NoChildrenHere,
}
_SECONDARY_ERRORS = (kazoo_errors.RolledBackError, kazoo_errors.RuntimeInconsistency)
"""The results of a failed transaction's other operations, which did not cause the failure."""
Told: TypeAlias = Callable[[], None]
SessionKey: TypeAlias = tuple[int, bytes]
"""A session's id and password, with which any client can resume or close it."""


class ZkSession(Enum):
    """The state of a session."""

    CONNECTED = "connected"
    """To the same session as before, or to a new one after LOST."""
    SUSPENDED = "suspended"
    """There is no connection; the session may end meanwhile."""
    LOST = "lost"
    """It has ended, and its ephemeral znodes with it."""


_SESSIONS = {
    KazooState.CONNECTED: ZkSession.CONNECTED,
    KazooState.SUSPENDED: ZkSession.SUSPENDED,
    KazooState.LOST: ZkSession.LOST,
}


class ClientSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits of a session; times are in nanoseconds."""

    session_ns: int = 10 * NS_PER_S
    """The requested session timeout. The server may negotiate another."""
    reply_ns: int = 5 * NS_PER_S
    """Timeout of a request, including the wait for a connection."""
    retry_min_ns: int = 100 * NS_PER_MS
    retry_max_ns: int = 2 * NS_PER_S
    """Bounds of the exponential backoff between rounds of connection attempts."""
    give_up_ns: int = 30 * NS_PER_S
    """A session that is disconnected for this long is replaced by a new one.

    A server that has lost its data permanently rejects clients that have seen later transactions.
    """
    outlasts_outage: bool = False
    """Replace the session only once ZooKeeper accepts new ones."""
    close_ns: int = 2 * NS_PER_S
    """How long closing waits for the server, if it is connected."""
    request_bytes_max: int = (1 << 20) - 1
    """The servers' jute.maxbuffer.  A larger request raises RequestTooLarge and is not sent."""


class Ensemble(msgspec.Struct, frozen=True):
    """A parsed connection string."""

    servers: tuple[str, ...]
    chroot: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `HOST:PORT,HOST:PORT…` with an optional `/chroot`.

        Raises LocalProtocolError.
        """
        hosts, slash, folder = text.partition("/")
        servers = tuple(hosts.split(","))
        if len(servers) > SERVERS_MAX:
            raise LocalProtocolError(f"{len(servers)} ZooKeeper servers; expected 1 to 16")
        for server in servers:
            try:
                split_address(server)
            except LocalProtocolError as error:
                raise LocalProtocolError(f"ZooKeeper at {text!r}: {error}") from None
        parts = folder.removesuffix("/").split("/")
        if slash and folder and any(part in ("", ".", "..") for part in parts):
            raise LocalProtocolError(
                f"ZooKeeper at {text!r}: {slash}{folder} is not a valid chroot"
            )
        return cls(servers, "/" + "/".join(parts) if folder else "")


class ZookeeperClient:
    """One session.  Paths begin with `/`, below the chroot of the ensemble's address.

    `on_session(state)` is called in the loop, in order, whenever the session's state changes.
    """

    def __init__(
        self,
        ensemble: str,
        settings: ClientSettings | None = None,
        *,
        access: ZookeeperAccess | None = None,
        on_session: Callable[[ZkSession], None] | None = None,
        key: SessionKey | None = None,
    ) -> None:
        """With `key`, resume that session if it has not expired; `close` then ends it.

        Raises LocalProtocolError if `ensemble` is invalid.
        """
        self.ensemble = ensemble
        self.settings = settings or ClientSettings()
        self.session = ZkSession.LOST
        self.sessions_lost = 0
        """Number of sessions that have ended, each with its ephemeral znodes."""
        self.heard_ns = 0
        """The monotonic time at which this session's latest answered request was sent, or 0.

        The session cannot expire until `session_ns` after that.
        """
        self._access = access = access or ZookeeperAccess()
        self._tls: ssl.SSLContext | None = None
        if access.ca is not None:
            # A minimal install has no cryptography; kazoo then reads the files for each connection.
            with contextlib.suppress(ImportError):
                from orderwire.net.zookeeper.tls import ClientTlsFiles

                self._tls = ClientTlsFiles(access).client
        self._key = key
        self._failover: Failover | None = None
        self._connection_errors = _ErrorCapture()
        self._on_session = on_session
        self._where = Ensemble.parse(ensemble)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connected = asyncio.Event()
        self._kazoo: Any = None
        self._abandon_timer: asyncio.TimerHandle | asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start connecting. Operations wait for the connection."""
        assert self._kazoo is None
        self._loop = asyncio.get_running_loop()
        self._begin(self._key)

    def _begin(self, key: SessionKey | None = None) -> None:
        """Start a kazoo client with a new session, or with that of `key`."""
        settings = self.settings
        kazoo = self._kazoo = KazooClient(
            hosts=",".join(self._where.servers),
            timeout=settings.session_ns / NS_PER_S,
            connection_retry=KazooRetry(
                max_tries=-1,
                delay=settings.retry_min_ns / NS_PER_S,
                max_delay=settings.retry_max_ns / NS_PER_S,
            ),
            logger=self._connection_errors.logger,
            client_id=key,
            **_options(self._access),
        )
        use_poll(kazoo)
        limit_requests(kazoo, settings.request_bytes_max)
        self._failover = Failover(kazoo, settings.session_ns // NS_PER_MS, self._tls)
        kazoo.add_listener(partial(self._in_kazoo, kazoo))
        kazoo.start_async()

    @property
    def session_key(self) -> SessionKey | None:
        """The key of the connected session, or None."""
        key: SessionKey | None = None if self._kazoo is None else self._kazoo.client_id
        return key

    @property
    def session_ns(self) -> int:
        """The session timeout: as requested at first, then as negotiated."""
        if self._failover is None:
            return self.settings.session_ns
        return self._failover.session_ms * NS_PER_MS

    def hang_up(self) -> None:
        """Close an unresponsive connection. kazoo reconnects by itself."""
        line = getattr(getattr(self._kazoo, "_connection", None), "_socket", None)
        if line is not None:
            with contextlib.suppress(OSError):
                line.shutdown(socket.SHUT_RDWR)

    async def close(self) -> None:
        """End the session, and its ephemeral znodes with it."""
        kazoo, self._kazoo = self._kazoo, None
        if kazoo is None or self._loop is None:
            return
        self._on_session = None
        if self._abandon_timer is not None:
            self._abandon_timer.cancel()
        closed = asyncio.Event()
        _in_thread(_stop, kazoo, self._loop, closed.set)
        if self._connected.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self.settings.close_ns / NS_PER_S):
                    await closed.wait()
        self._set_session_state(ZkSession.LOST)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    # -- operations -------------------------------------------------------------------------
    #
    # `watch` is called once on the event loop, when the data that was read changes, the connection
    # breaks or the session ends. It is a hint to read again. [S004:G14] Setting the same `watch`
    # twice on a znode has no further effect.

    async def create(
        self, path: str, data: bytes = b"", *, ephemeral: bool = False, sequence: bool = False
    ) -> str:
        """Create a znode and return its path. With `sequence`, a number is appended to it.

        Raises ZnodeExists, NoZnode without a parent, and NoChildrenHere.
        """
        made = await self._request("create", path, data, ephemeral=ephemeral, sequence=sequence)
        return str(made)[len(self._where.chroot) :]

    async def ensure(self, path: str, data: bytes = b"") -> None:
        """Create a persistent znode and its ancestors, unless they exist."""
        await self._ensure("/" + (self._where.chroot + path).strip("/"), data)

    async def _ensure(self, path: str, data: bytes) -> None:
        """Work upwards, so that existing ancestors need not grant any permission."""
        with contextlib.suppress(ZnodeExists):
            try:
                await self._request_at("create", path, data)
            except NoZnode:
                await self._ensure(path.rpartition("/")[0], b"")
                await self._request_at("create", path, data)
            except ZookeeperRefused:  # The server checks permission before existence.
                if await self._request_at("exists", path) is None:
                    raise

    async def is_public(self, path: str, *, ignore_read: bool = False) -> bool:
        """Whether a znode grants a permission to `world:anyone`.  Raises NoZnode."""
        entries, _ = await self._request("get_acls", path)
        ignored = Permissions.READ if ignore_read else 0
        return any(each.id == ANYONE_ID_UNSAFE and each.perms & ~ignored for each in entries)

    async def make_private(self, path: str) -> None:
        """Replace `world:anyone` with this client's user in a znode's ACL.  Raises NoZnode."""
        entries, _ = await self._request("get_acls", path)
        kept = [each for each in entries if each.id != ANYONE_ID_UNSAFE]
        if kept != entries:
            await self._request("set_acls", path, kept + CREATOR_ALL_ACL)

    async def replace_user(self, path: str, old: str, new: str) -> None:
        """Make `new` the only user of a znode of `old`; each is USER:PASSWORD.  Raises NoZnode."""
        before, after = (make_digest_acl(*each.split(":", 1), all=True) for each in (old, new))
        entries, _ = await self._request("get_acls", path)
        if any(each.id == before.id for each in entries):
            kept = [each for each in entries if each.id.scheme != "digest"]
            await self._request("set_acls", path, [*kept, after])

    async def get(self, path: str, watch: Told | None = None) -> Znode:
        """Read a znode. Raises NoZnode, in which case no watch is set."""
        data, stat = await self._request("get", path, self._hint(watch))
        return Znode(
            data or b"", stat.version, stat.czxid, stat.ctime, stat.ephemeralOwner, stat.mzxid
        )

    async def exists(self, path: str, watch: Told | None = None) -> bool:
        """Return whether a znode exists. `watch` also fires on its creation."""
        return await self._request("exists", path, self._hint(watch)) is not None

    async def sync(self, path: str) -> None:
        """Wait until our server has caught up with the ensemble's leader."""
        await self._request("sync", path)

    async def children(self, path: str, watch: Told | None = None) -> list[str]:
        """Return the names below a znode, in no order.  Raises NoZnode."""
        names: list[str] = await self._request("get_children", path, self._hint(watch))
        return names

    async def set(self, path: str, data: bytes, version: int = ANY_VERSION) -> int:
        """Replace a znode's data if it has this version, and return its new version.

        Raises BadVersion and NoZnode.
        """
        stat = await self._request("set", path, data, version)
        return int(stat.version)

    def set_from_thread(self, path: str, data: bytes, session: int) -> Any:
        """Start `set` in this session without the event loop; return kazoo's result, or None."""
        kazoo = self._kazoo
        if kazoo is None or (kazoo.client_id or (None,))[0] != session:
            return None
        return kazoo.set_async(self._where.chroot + path, data, ANY_VERSION)

    async def delete(self, path: str, version: int = ANY_VERSION) -> None:
        """Delete a znode if it has this version.  Raises BadVersion, NoZnode, ZnodeNotEmpty."""
        await self._request("delete", path, version)

    async def multi(self, *operations: Operation) -> list[Made]:
        """Apply the operations atomically. Raises MultiRefused, which names the failed one."""
        chroot = self._where.chroot

        def start(kazoo: Any) -> Any:
            work = kazoo.transaction()
            for operation in operations:
                path = chroot + operation.path
                match operation:
                    case Create(_, data, ephemeral, sequence):
                        work.create(path, data, ephemeral=ephemeral, sequence=sequence)
                    case Set(_, data, version):
                        work.set_data(path, data, version)
                    case Delete(_, version):
                        work.delete(path, version)
                    case CheckVersion(_, version):
                        work.check(path, version)
            return work.commit_async()

        what = f"a transaction at {operations[0].path}"
        results = await self._execute(start, what)
        for index, result in enumerate(results):
            if isinstance(result, Exception) and not isinstance(result, _SECONDARY_ERRORS):
                found = _FAILURES.get(type(result))
                if found is None:
                    raise self._refusal(result, what) from result
                raise MultiRefused(index, operations[index], found.failure)
        return [_operation_result(result, len(chroot)) for result in results]

    def _hint(self, watch: Told | None) -> "_Hint | None":
        return None if watch is None or self._loop is None else _Hint(self._loop, watch)

    async def _request(self, name: str, path: str, *arguments: Any, **options: Any) -> Any:
        return await self._request_at(name, self._where.chroot + path, *arguments, **options)

    async def _request_at(self, name: str, path: str, *arguments: Any, **options: Any) -> Any:
        def start(kazoo: Any) -> Any:
            return getattr(kazoo, f"{name}_async")(path, *arguments, **options)

        return await self._execute(start, f"{name} of {path}", path)

    async def _execute(self, start: Callable[[Any], Any], what: str, path: str = "") -> Any:
        """Run a kazoo request with a timeout, and translate its errors."""
        try:
            async with asyncio.timeout(self.settings.reply_ns / NS_PER_S):
                await self._connected.wait()
                return await self._result(start)
        except TimeoutError:
            raise ZookeeperUnavailable(
                f"no ZooKeeper at {self.ensemble} responded within"
                f" {self.settings.reply_ns // NS_PER_MS} ms{await self.why()}"
            ) from None
        except _STATES_CLOSED:
            raise SessionExpired(f"the ZooKeeper session at {self.ensemble} expired") from None
        except kazoo_errors.ConnectionLoss:
            raise ZookeeperUnavailable(
                f"lost the connection to ZooKeeper at {self.ensemble}"
            ) from None
        except kazoo_errors.KazooException as error:
            found = _FAILURES.get(type(error))
            if found is not None:
                raise found(path) from None
            raise self._refusal(error, what) from error

    def _refusal(self, error: Exception, what: str) -> ZookeeperRefused:
        if isinstance(error, kazoo_errors.AuthFailedError | kazoo_errors.NoAuthError):
            return ZookeeperRefused(
                f"ZooKeeper at {self.ensemble} denied {what}: the znode is another user's, or"
                " the credentials are wrong; check --zookeeper-user"
            )
        return ZookeeperRefused(
            f"ZooKeeper at {self.ensemble} refused {what}: {type(error).__name__}"
        )

    async def _result(self, start: Callable[[Any], Any]) -> Any:
        kazoo, loop = self._kazoo, self._loop
        if kazoo is None or loop is None:
            raise kazoo_errors.ConnectionClosedError
        done: asyncio.Future[Any] = loop.create_future()
        sent_ns = time.monotonic_ns()

        def settle(result: Any) -> None:
            error = None if result.successful() else result.exception
            if kazoo is self._kazoo and not isinstance(error, _CLIENT_ERRORS):
                self.heard_ns = max(self.heard_ns, sent_ns)
            if done.done():
                return
            if error is None:
                done.set_result(result.value)
            else:
                done.set_exception(error)

        def in_kazoo(result: Any) -> None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(settle, result)

        start(kazoo).rawlink(in_kazoo)
        return await done

    async def why(self) -> str:
        """Return ": " and the likely reason why there is no connection, or an empty string."""
        if self._connected.is_set():
            return ""
        probes = [_probe_connection(server) for server in self._where.servers]
        if CLOSED_AT_ONCE in await asyncio.gather(*probes):
            return (
                ": a server closes connections immediately; it may be at its connection limit"
                " (maxClientCnxns, by default 60 per client address)"
            )
        last = self._connection_errors.last
        if "broken" in last and self._access.ca is None:
            last += "; if the server requires TLS, specify its CA (--zookeeper-ca)"
        return f": {last}" if last else ""

    # -- the session ------------------------------------------------------------------------

    def _in_kazoo(self, kazoo: Any, state: Any) -> None:
        """Called by kazoo in its own thread."""
        assert self._loop is not None
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._on_state, kazoo, _SESSIONS[state])

    def _on_state(self, kazoo: Any, session: ZkSession) -> None:
        if kazoo is self._kazoo:
            self._set_session_state(session)

    def _timed_out(self) -> None:
        if self.settings.outlasts_outage:
            self._abandon_timer = asyncio.create_task(self._abandon_if_refused())
        else:
            self._abandon_session()

    async def _abandon_if_refused(self) -> None:
        """A server without a quorum and one that has lost our session both just hang up."""
        async with ZookeeperClient(self.ensemble, self.settings, access=self._access) as other:
            await other._connected.wait()
        await asyncio.sleep((self.settings.reply_ns + self.settings.retry_max_ns) / NS_PER_S)
        self._abandon_timer = None
        self._abandon_session("the server accepts only new sessions")

    def _abandon_session(self, why: str = "reconnection timed out") -> None:
        """Abandon the session and start a new one."""
        kazoo, loop = self._kazoo, self._loop
        assert loop is not None
        _LOG.warning("abandoning the ZooKeeper session at %s: %s", self.ensemble, why)
        _in_thread(_stop, kazoo, loop, lambda: None)
        self._begin()
        self._set_session_state(ZkSession.LOST)

    def _set_session_state(self, session: ZkSession) -> None:
        self.session = session
        if self._abandon_timer is not None:
            self._abandon_timer.cancel()
            self._abandon_timer = None
        if session is ZkSession.SUSPENDED and self._loop is not None:
            wait_s = self.settings.give_up_ns / NS_PER_S
            self._abandon_timer = self._loop.call_later(wait_s, self._timed_out)
        if session is ZkSession.CONNECTED:
            self._connected.set()
        else:
            self._connected.clear()
        if session is ZkSession.LOST:
            self.sessions_lost += 1
            self.heard_ns = 0
        if self._on_session is not None:
            self._on_session(session)


def _options(access: ZookeeperAccess) -> dict[str, Any]:
    """Return access as kazoo's options."""
    found: dict[str, Any] = {}
    if access.ca is not None:
        found |= {"use_ssl": True, "ca": str(access.ca), "check_hostname": access.check_hostname}
    if access.cert is not None:
        found |= {"certfile": str(access.cert), "keyfile": str(access.key)}
    if access.digest is not None:
        users = [("digest", each) for each in access.digest.split("\n")]
        found |= {"auth_data": users, "default_acl": CREATOR_ALL_ACL}
    return found


class _Hint:
    """A watch callback. Wrappers of one function are equal, so that kazoo calls it only once."""

    __slots__ = ("_loop", "_watch")

    def __init__(self, loop: asyncio.AbstractEventLoop, watch: Told) -> None:
        self._loop = loop
        self._watch = watch

    def __call__(self, event: object) -> None:
        """Called by kazoo in its own thread."""
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._watch)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Hint) and self._watch == other._watch

    def __hash__(self) -> int:
        return hash(self._watch)


def _operation_result(result: Any, skipped: int) -> Made:
    """Convert the result of one operation of a transaction."""
    if isinstance(result, str):
        return result[skipped:]
    return None if isinstance(result, bool) else int(result.version)


class _ErrorCapture:
    """Captures the last connection error, which kazoo only logs before it retries."""

    def __init__(self) -> None:
        self.last = ""
        self.logger = logging.Logger(_KAZOO_LOG.name, logging.WARNING)
        handler = logging.Handler()
        handler.emit = self._emit  # type: ignore[method-assign]
        self.logger.addHandler(handler)

    def _emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if "CONNECTING" not in message:  # That state change would hide its cause.
            self.last = message.removeprefix("Connection dropped: ")
        if record.levelno >= logging.ERROR:
            _KAZOO_LOG.handle(record)


async def _probe_connection(server: str) -> str:
    """Connect without sending. Return CLOSED_AT_ONCE if the server closes, and otherwise ""."""
    host, port = split_address(server)
    try:
        async with asyncio.timeout(_PROBE_S):
            reader, writer = await asyncio.open_connection(host, port)
    except (ConnectionResetError, BrokenPipeError):  # Closed before the loop saw the connection.
        return CLOSED_AT_ONCE
    except (OSError, TimeoutError):
        return ""
    try:
        async with asyncio.timeout(_PROBE_S):
            return "" if await reader.read(1) else CLOSED_AT_ONCE
    except TimeoutError:
        return ""
    except OSError:
        return CLOSED_AT_ONCE
    finally:
        writer.transport.abort()


def _in_thread(work: Callable[..., None], *arguments: Any) -> None:
    """Run a call in a daemon thread, so that an unresponsive server cannot block our exit."""
    threading.Thread(target=work, args=arguments, daemon=True).start()


def _stop(kazoo: Any, loop: asyncio.AbstractEventLoop, then: Callable[[], object]) -> None:
    """End kazoo's threads."""
    try:
        kazoo.stop()
        kazoo.close()
    except Exception as error:  # kazoo's thread may still be running.
        _LOG.warning("failed to close the ZooKeeper session: %r", error)
    with contextlib.suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(then)
