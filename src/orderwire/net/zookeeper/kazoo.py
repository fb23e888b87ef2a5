"""Limits that kazoo lacks: on the size of a request, and on the time spent on one server.

kazoo has no options for them, so this module overrides some of its private methods.
"""

import selectors
import ssl
from functools import partial
from types import SimpleNamespace
from typing import Any

from orderwire.net.fork import close_on_fork
from orderwire.net.zookeeper.errors import RequestTooLarge

_HEADER_BYTES = 8
"""A request's id and type, which count towards jute.maxbuffer."""


def limit_requests(kazoo: Any, bytes_max: int) -> None:
    """Raise RequestTooLarge for a request that would make the server drop the connection."""
    call = kazoo._call

    def checked(request: Any, result: Any) -> Any:
        size = _HEADER_BYTES + len(request.serialize())
        if size > bytes_max:
            first = getattr(request, "operations", [request])[0]
            raise RequestTooLarge(
                f"the ZooKeeper request for {getattr(first, 'path', '/'):.200} was not sent: its"
                f" {size} bytes exceed the limit of {bytes_max} (jute.maxbuffer); split the change"
            )
        return call(request, result)

    kazoo._call = checked


def use_poll(kazoo: Any) -> None:
    """Wait with poll(2). By default kazoo creates an epoll instance for every wait."""
    if hasattr(selectors, "PollSelector"):
        module = SimpleNamespace(**vars(selectors) | {"DefaultSelector": selectors.PollSelector})
        kazoo.handler.select = partial(kazoo.handler.select, selectors_module=module)


class Failover:
    """Keeps one unresponsive server from using up the session timeout.

    Each address gets an equal share of the timeout, and the one that just failed is tried last.
    The methods run in kazoo's connection thread.
    """

    def __init__(self, kazoo: Any, session_ms: int, tls: ssl.SSLContext | None = None) -> None:
        """`tls` replaces the context that kazoo builds from the files for each connection."""
        self._kazoo = kazoo
        self._tls = tls
        self.session_ms = session_ms
        """The session timeout: as requested at first, then as negotiated."""
        self._addresses = 1
        self._last: tuple[Any, ...] = ()
        link, handler = kazoo._connection, kazoo.handler
        self._kazoo_resolve, link._expand_client_hosts = link._expand_client_hosts, self._resolve
        self._kazoo_connect, link._connect = link._connect, self._connect
        self._kazoo_invoke, link._invoke = link._invoke, self._handshake
        self._kazoo_open, handler.create_connection = handler.create_connection, self._open

    @property
    def _timeout_s(self) -> float:
        return self.session_ms / 1_000 / self._addresses

    def _resolve(self) -> list[Any]:
        addresses = sorted(self._kazoo_resolve(), key=lambda address: address == self._last)
        self._addresses = max(len(addresses), 1)
        return addresses

    def _connect(self, *address: Any) -> Any:
        self._last = address
        timeouts = self._kazoo_connect(*address)
        self.session_ms = round(timeouts[0] * 3 / 2)  # kazoo's read timeout is two thirds of it.
        return timeouts

    def _open(self, *arguments: Any, **options: Any) -> Any:
        options["timeout"] = self._timeout_s
        if self._tls is None:
            connection = self._kazoo_open(*arguments, **options)
        else:
            with self._kazoo_open(*arguments, **options | {"use_ssl": False}) as plain:
                close_on_fork(plain)
                connection = self._tls.wrap_socket(plain, server_hostname=options.get("hostname"))
        close_on_fork(connection)
        return connection

    def _handshake(self, timeout_s: float, *arguments: Any, **options: Any) -> Any:
        if self._kazoo._session_id:
            # A starting server may accept a connection and never respond. Wait only as long as for
            # a ping, so that there is time to try that server again before the session expires.
            timeout_s = min(timeout_s, self.session_ms / 1_000 / 3)
        return self._kazoo_invoke(min(timeout_s, self._timeout_s), *arguments, **options)
