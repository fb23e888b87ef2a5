"""The page's routes, which limit who queries the lakes and how many queries run at a time."""

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request

from orderwire.kernel import NS_PER_MS, LocalProtocolError
from orderwire.web.polling import Row, UnavailableError
from orderwire.web.tables.view import REPEATED, View

QUERIES_MAX = 2
WAITING_MAX = 16
"""Requests that run at a time, and that may wait for them."""


class Tables:
    """Serves `/api/tables` and `/api/tables/{reader}`."""

    def __init__(self, lakes: Sequence[str], may_read: Callable[[str | None], bool]) -> None:
        self._lakes = tuple(dict.fromkeys(lakes))
        self._may_read = may_read
        self._threads = ThreadPoolExecutor(QUERIES_MAX)
        self._running = asyncio.Semaphore(QUERIES_MAX)
        self._requests = 0

    def close(self) -> None:
        """Start no further query."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def listing(self, request: Request) -> Row:
        """Return each lake's tables, and the time, because the browser's clock may be wrong."""
        found = await self._run(request, self._listing) if self._lakes else {"lakes": []}
        return found | {"now_ms": time.time_ns() // NS_PER_MS}

    async def read(self, request: Request) -> Row:
        """Return one aspect of a view of a table."""
        reader, given = request.path_params["reader"], request.query_params
        values = {key: given.getlist(key) if key in REPEATED else given[key] for key in given}
        try:
            view = msgspec.convert(values, View, strict=False)
        except msgspec.ValidationError as error:
            raise LocalProtocolError(f"invalid request: {error}") from None
        return await self._run(request, lambda: self._read(reader, view))

    async def _run(self, request: Request, query: Callable[[], Row]) -> Row:
        if not self._may_read(request.user):
            raise HTTPException(
                403,
                f"the user {request.user!r} may not see the tables, to which the brokers' ACLs do "
                "not apply; allow it with the console's --table-user",
            )
        if self._requests >= QUERIES_MAX + WAITING_MAX:
            raise UnavailableError("too many queries of tables are waiting; retry in a moment")
        self._requests += 1
        try:
            async with self._running:
                if await request.is_disconnected():  # the page has moved on to another view
                    return {}
                return await asyncio.wrap_future(self._threads.submit(query))
        finally:
            self._requests -= 1

    def _listing(self) -> Row:
        from orderwire.web.tables import lakes  # Arrow and deltalake would double an idle console

        return lakes.listing(self._lakes)

    def _read(self, reader: str, view: View) -> Row:
        from orderwire.web.tables import lakes

        return lakes.read(self._lakes, reader, view)
