"""The Audit page's routes. An audit is repeated whenever its source has changed."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Annotated, TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from orderwire.base.caches import trim
from orderwire.server.console.logins import Logins
from orderwire.server.console.polling import Row
from orderwire.server.console.requests import Index, PageQuery, json_response, parse

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.named_source import Named
    from orderwire.server.console.audits import Audit

AUDITS_MAX = 4
"""Audit results that are kept in memory."""

T = TypeVar("T")


class _AuditQuery(PageQuery, kw_only=True):
    source: str
    """One of `ConsoleSettings.audits`, or else a topic."""
    run: str = ""
    check: str = ""
    index: Index = 0


class _KafkaTopic(msgspec.Struct):
    topic: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]{1,249}$")]


class AuditRoutes:
    """Serves `/api/audit` and the routes below it."""

    def __init__(self, offered: Sequence[str], config: Mapping[str, str], logins: Logins) -> None:
        self._offered = offered
        self._config = config
        self._logins = logins
        self._audits: dict[tuple[str | None, str], tuple[str, Audit]] = {}
        """By principal and source, with the source's version before the audit began."""
        self._auditing = ThreadPoolExecutor(1)  # Matplotlib's settings are global

    def close(self) -> None:
        """Start no further audit."""
        self._auditing.shutdown(wait=False, cancel_futures=True)

    async def version(self, request: Request) -> Response:
        """Respond with a text that changes with the source, even while an audit is running."""
        return json_response({"version": (await self._source(request))[1]})

    async def summary(self, request: Request) -> Response:
        """Respond with the verdicts of the source as it is now."""
        source, version = await self._source(request)

        def summary(result: "Audit", _: _AuditQuery) -> Row:
            return result.summary | {"version": version}

        return json_response(await self._use(request, summary, (source, version)))

    async def violations(self, request: Request) -> Response:
        """Respond with a page of a check's violations in the last audit."""

        def page(result: "Audit", query: _AuditQuery) -> Row:
            start = query.page * query.size
            rows, total = result.violations(query.run, query.check, start, query.size)
            return {"rows": rows, "total": total, "page": query.page}

        return json_response(await self._use(request, page))

    async def diagram(self, request: Request) -> Response:
        """Respond with the diagram of a violation in the last audit."""
        svg = await self._use(request, lambda result, q: result.diagram(q.run, q.check, q.index))
        if svg is None:
            raise HTTPException(404, "the trace does not hold the events of this violation")
        policy = {
            "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; sandbox"
        }
        return Response(svg, headers=policy, media_type="image/svg+xml")

    async def _source(self, request: Request) -> tuple["Named", str]:
        name = parse(request.query_params, _AuditQuery).source
        client = None
        if name not in self._offered:
            parse({"topic": name}, _KafkaTopic)
            client = await self._logins.brokers(request.user).settings()
        return await asyncio.to_thread(self._find, name, client)

    def _find(self, name: str, client: Row | None) -> tuple["Named", str]:
        from orderwire.pipeline.analysis.named_source import NamedTopic, named_source
        from orderwire.server.console.audits import version_of  # imports Arrow and Matplotlib

        if client is None:
            source = named_source(name, self._config)
        else:
            more = {key: value for key, value in client.items() if isinstance(value, str)}
            source = NamedTopic(name, more.pop("bootstrap.servers"), more)
        return source, version_of(source)

    async def _use(
        self,
        request: Request,
        use: Callable[["Audit", _AuditQuery], T],
        wanted: tuple["Named", str] | None = None,
    ) -> T:
        """Call `use` with the audit of the `wanted` source and version, or else the last one."""
        query = parse(request.query_params, _AuditQuery)
        key = self._logins.principal(request.user), query.source
        kept = self._audits.get(key)
        if kept is None or (wanted is not None and wanted[1] != kept[0]):
            wanted = wanted or await self._source(request)
            audit = await asyncio.wrap_future(self._auditing.submit(self._renew, key, *wanted))
        else:
            audit = kept[1]
        return await asyncio.wrap_future(self._auditing.submit(use, audit, query))

    def _renew(self, key: tuple[str | None, str], source: "Named", version: str) -> "Audit":
        from orderwire.server.console.audits import run_audit

        kept = self._audits.pop(key, None)
        if kept is None or kept[0] != version:  # unless an earlier request has just done it
            kept = version, run_audit(source)
        self._audits[key] = kept
        trim(self._audits, AUDITS_MAX)
        return kept[1]
