"""The page's routes, which limit who queries the lakes and how many queries run at a time."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.server.console.polling import Row, UnavailableError
from orderwire.server.console.tables.view import REPEATED, View

QUERIES_MAX = 2
WAITING_MAX = 16
"""Requests that run at a time, and that may wait for them."""
DOWNLOADS_MAX = 4
_FILE_NAME_CHARACTERS_MAX = 60


class TableRoutes:
    """Serves `/api/tables` and the routes below it."""

    def __init__(self, lakes: Sequence[str], may_read: Callable[[str | None], bool]) -> None:
        self._lakes = tuple(dict.fromkeys(lakes))
        self._may_read = may_read
        self._threads = ThreadPoolExecutor(QUERIES_MAX)
        self._running = asyncio.Semaphore(QUERIES_MAX)
        self._requests = 0
        self._downloads = 0

    def close(self) -> None:
        """Start no further query."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def listing(self, request: Request) -> Row:
        """Return each lake's tables, and the time, because the browser's clock may be wrong."""
        found = await self._run(request, self._listing) if self._lakes else {"lakes": []}
        return found | {"now_ms": time.time_ns() // NS_PER_MS}

    async def read(self, request: Request) -> Row:
        """Return one aspect of a view of a table."""
        reader = request.path_params["reader"]
        view = _view(request)
        return await self._run(request, lambda: self._read(reader, view))

    async def download(self, request: Request) -> ASGIApp:
        """Return a response with the readings of a view as CSV.

        It takes a thread for one piece at a time, so a slow client blocks no query. A failure after
        the first piece breaks the connection, so that the client cannot take the file for complete.
        """
        self._authorize(request)
        view = _view(request)

        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            if self._downloads >= DOWNLOADS_MAX:
                raise UnavailableError(
                    f"{DOWNLOADS_MAX} downloads are running; retry when one has finished"
                )
            self._downloads += 1
            try:
                pieces = self._csv(view)
                content = self._content(request, await self._next(pieces), pieces)
                headers = {"Content-Disposition": _attachment(view)}
                response = StreamingResponse(content, headers=headers, media_type="text/csv")
                await response(scope, receive, send)
            finally:
                self._downloads -= 1

        return respond

    async def _content(
        self, request: Request, first: bytes, pieces: Iterator[bytes]
    ) -> AsyncIterator[bytes]:
        yield first
        while not await request.is_disconnected() and (piece := await self._next(pieces)):
            yield piece

    async def _next(self, pieces: Iterator[bytes]) -> bytes:
        async with self._running:
            return await asyncio.wrap_future(self._threads.submit(lambda: next(pieces, b"")))

    def _authorize(self, request: Request) -> None:
        if not self._may_read(request.user):
            raise HTTPException(
                403,
                f"the user {request.user!r} may not see the tables, to which the brokers' ACLs do "
                "not apply; allow it with the console's --table-user",
            )

    async def _run(self, request: Request, query: Callable[[], Row]) -> Row:
        self._authorize(request)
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
        from orderwire.server.console.tables import (
            lakes,  # Arrow and deltalake would double an idle console
        )

        return lakes.listing(self._lakes)

    def _read(self, reader: str, view: View) -> Row:
        from orderwire.server.console.tables import lakes

        return lakes.read(self._lakes, reader, view)

    def _csv(self, view: View) -> Iterator[bytes]:
        from orderwire.server.console.tables import lakes

        yield from lakes.download(self._lakes, view)


def _view(request: Request) -> View:
    given = request.query_params
    values = {key: given.getlist(key) if key in REPEATED else given[key] for key in given}
    try:
        return msgspec.convert(values, View, strict=False)
    except msgspec.ValidationError as error:
        raise LocalProtocolError(f"invalid request: {error}") from None


def _attachment(view: View) -> str:
    """Name the file after its table and its only series, with just their letters and digits."""
    names = [each[0] for each in (view.topic, view.tag, view.device, view.column) if len(each) == 1]
    name = "-".join(re.findall(r"\w+", " ".join([view.table, *names])))[:_FILE_NAME_CHARACTERS_MAX]
    plain = re.sub(r"[^\w-]", "_", name, flags=re.ASCII)
    return f"attachment; filename=\"{plain}.csv\"; filename*=UTF-8''{quote(name)}.csv"
