"""The console's routes. All are GET, and none changes the system."""

import asyncio
import importlib.util
import re
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from orderwire.base import OrderwireError
from orderwire.base.names import decode
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.net.monitoring.families import Family
from orderwire.records.schema_topic import LogSchemas
from orderwire.records.schemas import Schema, SchemaError
from orderwire.server.console.audit_routes import AuditRoutes
from orderwire.server.console.causality import CauseSearch, read_causality
from orderwire.server.console.client import ConsoleBrokers, NoBrokersError
from orderwire.server.console.cluster import ClusterOverview, read_settings
from orderwire.server.console.fleet.lakes import Lakes, lake_families
from orderwire.server.console.fleet.metrics import fleet_families
from orderwire.server.console.fleet.watch import FleetWatch
from orderwire.server.console.following import FollowRequest, MessagePoller
from orderwire.server.console.gauges.selection import GaugeSelection
from orderwire.server.console.gauges.watch import Gauges
from orderwire.server.console.health import health
from orderwire.server.console.log import NoSuchTopicError
from orderwire.server.console.logins import Logins
from orderwire.server.console.messages import MessageSelection, read_page, read_value
from orderwire.server.console.participants import Participants
from orderwire.server.console.polling import (
    METRICS_POLL_S,
    PolledSource,
    Poller,
    Row,
    UnavailableError,
)
from orderwire.server.console.requests import PageQuery, json_response, parse
from orderwire.server.console.rows import Headers, SchemaOf
from orderwire.server.console.series import Charted, read_series
from orderwire.server.console.tables.routes import TableRoutes

STATIC = Path(__file__).with_name("static")
READERS_MAX = 4
"""Message requests that are served at a time."""
_FROM_BROKERS: dict[str, Callable[[ConsoleBrokers], PolledSource]] = {
    "cluster": ClusterOverview,
    "fleet": FleetWatch,
}

T = TypeVar("T")
Q = TypeVar("Q")


class ConsoleSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the console shows, and to which users."""

    discovery: DomainSettings
    members: Mapping[str, str] = {}
    """Addresses by name, instead of discovery."""
    brokers: str | None = None
    client_config: Mapping[str, str] = {}
    """With SASL but no `sasl.username`, each user's login is passed to the brokers."""
    audits: tuple[str, ...] = ()
    """The only files that a browser can have audited."""
    users: Mapping[str, str] = {}
    follow: tuple[tuple[str | None, str], ...] = ()
    """Pairs of a user, or None for all, and a pattern whose live samples the user may see. If
    there are none, all users see all samples, unless the participants require certificates."""
    lakes: tuple[str, ...] = ()
    """The only folders or S3 URLs whose tables a browser can query."""
    table_users: tuple[str, ...] = ()
    """The users who may see those tables, or `*`. If there are none, all may, unless logins are
    passed to the brokers, whose ACLs the tables would bypass."""


class _TableQuery(PageQuery, kw_only=True):
    q: str = ""
    sort: str = ""
    """A column, descending if it starts with a minus."""
    problems: bool = False
    topic: str | None = None
    group: str | None = None
    participant: str | None = None
    source: str | None = None


async def _ping(_: Request) -> Response:
    return json_response({})


def _failure(_: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        return json_response({"error": error.detail}, error.status_code)
    status = 503 if isinstance(error, UnavailableError | OSError) else 400
    if isinstance(error, NoSuchTopicError | NoBrokersError):
        return json_response({"error": str(error), "unknown_topic": True}, status)
    return json_response({"error": str(error)}, status)


def _contains(value: object, text: str) -> bool:
    if isinstance(value, str):
        return text in value.casefold() or ("%" in value and text in decode(value).casefold())
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return any(_contains(part, text) for part in parts)


def _select(rows: list[Row], query: _TableQuery) -> Row:
    for column in ("topic", "group", "participant", "source"):
        if (wanted := getattr(query, column)) is not None:
            rows = [row for row in rows if row.get(column) == wanted]
    if query.problems:
        rows = [row for row in rows if row.get("problem")]
    if text := query.q.strip().casefold():
        rows = [row for row in rows if _contains(row, text)]
    if column := query.sort.removeprefix("-"):
        known = [row for row in rows if isinstance(row.get(column), str | int | float)]
        known.sort(key=lambda row: row[column], reverse=column != query.sort)
        rows = known + [row for row in rows if not isinstance(row.get(column), str | int | float)]
    page = min(query.page, max(0, len(rows) - 1) // query.size)
    return {"rows": rows[page * query.size :][: query.size], "total": len(rows), "page": page}


def _plotly() -> Path:
    """Locate plotly.js in its Python package, which is slow to import."""
    spec = importlib.util.find_spec("plotly")
    if spec is None or spec.origin is None:
        raise ModuleNotFoundError(name="plotly")
    return Path(spec.origin).with_name("package_data") / "plotly.min.js"


def _without_map_styles(plotly: Path) -> bytes:
    """Read plotly.js, and disable the inline style sheet that it adds for maps.

    The console draws no maps, and its Content Security Policy forbids inline styles.
    """
    return re.sub(
        rb'if\(!document\.getElementById\("[0-9a-f]{64}"\)\)', b"if(0)", plotly.read_bytes()
    )


class Console:
    """The ASGI application `app`, and the connections behind it."""

    def __init__(self, settings: ConsoleSettings) -> None:
        self._settings = settings
        self._participants = Poller(Participants(settings.discovery, settings.members))
        self._follower = MessagePoller(settings.discovery, settings.members)
        self._schemas: dict[str | None, dict[str, Schema]] = {}
        self._pollers: dict[tuple[str, str | None], Poller] = {}
        """By source and principal."""
        self._gauges: Gauges | None = None
        self._logins = Logins(
            settings.users,
            settings.table_users,
            settings.client_config,
            settings.brokers,
            settings.discovery.address,
        )
        self._reading = ThreadPoolExecutor(READERS_MAX)
        self._audits = AuditRoutes(settings.audits, settings.client_config, self._logins)
        self._tables = TableRoutes(settings.lakes, self._logins.may_see_tables)
        self._gap_counts = Lakes(settings.lakes)
        self._lakes = Poller(self._gap_counts)
        self._no_lakes = Poller(Lakes(()))
        plotly = _plotly()
        cached = {"Cache-Control": "private, max-age=3600"}
        self.app = Starlette(
            routes=[
                Route("/", lambda _: FileResponse(STATIC / "index.html")),
                Route(
                    "/plotly.js",
                    lambda _: Response(
                        _without_map_styles(plotly), headers=cached, media_type="text/javascript"
                    ),
                ),
                Mount("/static", StaticFiles(directory=STATIC)),
                Route("/api/ping", _ping),
                Route("/api/health", self._health),
                Route("/api/messages", partial(self._decoded, MessageSelection, read_page)),
                Route("/api/messages/value", self._value),
                Route("/api/messages/series", partial(self._decoded, Charted, read_series)),
                Route("/api/messages/live", self._live),
                Route(
                    "/api/messages/causality", partial(self._decoded, CauseSearch, read_causality)
                ),
                Route("/api/cluster/settings", self._topic_settings),
                Route("/api/tables", self._lake_tables),
                Route("/api/tables/csv", self._tables.download),
                Route("/api/tables/{reader}", self._lake_table),
                Route("/api/audit/sources", lambda _: json_response(settings.audits)),
                Route("/api/audit", self._audits.summary),
                Route("/api/audit/version", self._audits.version),
                Route("/api/audit/violations", self._audits.violations),
                Route("/api/audit/diagram", self._audits.diagram),
                Route("/api/{source}", self._summary),
                Route("/api/{source}/{table}", self._table),
            ],
            exception_handlers=dict.fromkeys((HTTPException, OrderwireError, OSError), _failure),
        )

    async def close(self) -> None:
        """Leave discovery and disconnect from the brokers."""
        self._reading.shutdown(wait=False, cancel_futures=True)
        self._audits.close()
        self._tables.close()
        if self._gauges is not None:
            self._gauges.stop()
        pollers = self._participants, self._lakes, self._no_lakes, *self._pollers.values()
        await asyncio.gather(self._follower.close(), *(each.close() for each in pollers))

    def watch_fleet(self, user: str | None) -> Callable[[], list[Family]]:
        """Internal: keep reading the fleet's state as this user, and return its metrics' probe."""
        poller = self._poller("fleet", user)
        poller.keep_polling(METRICS_POLL_S)
        self._lakes.keep_polling()

        def families() -> list[Family]:
            poller.refresh()  # for the next scrape
            return [*fleet_families(poller.snapshot), *lake_families(self._lakes.snapshot)]

        return families

    def watch_gauges(
        self, user: str | None, selection: GaugeSelection, series_max: int, path: Path | None
    ) -> Callable[[], list[Family]]:
        """Internal: like `watch_fleet`, for the latest values of the selected fields."""
        self._gauges = Gauges(self._logins.brokers(user), selection, series_max, path)
        self._pollers["gauges", user] = poller = Poller(self._gauges)
        poller.keep_polling()
        return self._gauges.families

    async def is_revoked(self, user: str) -> bool:
        """Internal: whether logins are passed to the brokers, and these refuse this user's."""
        return await self._logins.is_revoked(user)

    def _poller(self, source: str, user: str | None) -> Poller:
        if source == "live":
            return self._participants
        if source == "lakes":
            self._gap_counts.watch()
            return self._lakes if self._logins.may_see_tables(user) else self._no_lakes
        if source not in _FROM_BROKERS:
            raise HTTPException(404)
        key = source, self._logins.principal(user)
        if key not in self._pollers:
            self._pollers[key] = Poller(_FROM_BROKERS[source](self._logins.brokers(user)))
        return self._pollers[key]

    async def _health(self, request: Request) -> Response:
        user = request.user
        cluster, fleet, lakes = await asyncio.gather(
            self._poller("cluster", user).reading(),
            self._poller("fleet", user).reading(),
            self._poller("lakes", user).latest(),
        )
        is_hidden = bool(self._settings.lakes) and not self._logins.may_see_tables(user)
        has_acls = self._logins.principal(user) is not None
        return json_response(
            health(cluster, fleet, None if is_hidden else lakes, has_acls=has_acls)
        )

    async def _summary(self, request: Request) -> Response:
        poller = self._poller(request.path_params["source"], request.user)
        return json_response((await poller.latest()).summary, age_s=poller.age_s)

    async def _table(self, request: Request) -> Response:
        query = parse(request.query_params, _TableQuery)
        poller = self._poller(request.path_params["source"], request.user)
        rows = (await poller.latest()).tables.get(request.path_params["table"])
        if rows is None:
            raise HTTPException(404)
        age_s = poller.age_s
        return json_response(await asyncio.to_thread(_select, rows, query), age_s=age_s)

    async def _read(self, request: Request, read: Callable[[Row, MessageSelection], T]) -> T:
        selection = parse(request.query_params, MessageSelection)
        settings = await self._logins.brokers(request.user).settings()
        return await asyncio.wrap_future(self._reading.submit(read, settings, selection))

    async def _decoded(
        self, kind: type[Q], read: Callable[[Row, Q, SchemaOf], Row], request: Request
    ) -> Response:
        query = parse(request.query_params, kind)
        settings = await self._logins.brokers(request.user).settings()
        schemas = LogSchemas(settings)
        schemas.known = self._schemas.setdefault(self._logins.principal(request.user), {})
        failed = False

        def schema_of(headers: Headers) -> Schema | None:
            nonlocal failed
            try:
                return None if failed else schemas.of(headers)
            except SchemaError:  # the values are then shown undecoded
                failed = True
                return None

        return json_response(
            await asyncio.wrap_future(self._reading.submit(read, settings, query, schema_of))
        )

    async def _topic_settings(self, request: Request) -> Response:
        return json_response(await self._read(request, read_settings))

    async def _live(self, request: Request) -> Response:
        settings = self._settings
        granted = tuple(text for user, text in settings.follow if user in (None, request.user))
        if not settings.follow and settings.discovery.credentials is None:
            granted = ("**",)
        return json_response(
            await self._follower.read(parse(request.query_params, FollowRequest), granted)
        )

    async def _value(self, request: Request) -> Response:
        return Response(
            await self._read(request, read_value),
            headers={"Content-Disposition": "attachment"},
            media_type="application/octet-stream",
        )

    async def _lake_tables(self, request: Request) -> Response:
        return json_response(await self._tables.listing(request))

    async def _lake_table(self, request: Request) -> Response:
        return json_response(await self._tables.read(request))
