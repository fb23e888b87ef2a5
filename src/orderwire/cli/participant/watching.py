"""`orderwire participant --watch`: a discovery domain's participants, endpoints and matches."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from typing import Any

import msgspec
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from orderwire.base import NS_PER_MS
from orderwire.base.patterns import Pattern
from orderwire.cli.shell.output import emit_json, listed, plain_console
from orderwire.messaging.discovery.core.maps import EndpointData, EndpointKind
from orderwire.messaging.samples import DiscoveryCounters
from orderwire.net.addresses import join_address
from orderwire.participant import ForeignPeer, Participant

LOOK_S = 0.2
"""The polling interval. Output is printed or redrawn only after a change."""
TOPICS_SHOWN = 6
NAMES_SHOWN = 6
ROWS_SHOWN = 40
_REACHABLE = {None: "", True: "reachable", False: "not reachable"}
"""Labels for the data address of a participant in another discovery domain."""


def seen(participant: Participant) -> list[dict[str, Any]]:
    """Return the other participants as JSON objects, by id, those of other domains last."""
    rows = []
    for peer in participant.peers():
        is_connected = not isinstance(peer, ForeignPeer) and participant.is_connected(peer.id)
        reachable = peer.reachable if isinstance(peer, ForeignPeer) else is_connected or None
        rows.append(
            {
                "domain": peer.domain,
                "id": peer.id,
                "name": peer.name,
                "incarnation": peer.inc,
                "listens": peer.listens,
                "data": None if peer.address is None else join_address(*peer.address),
                "connected": is_connected,
                "reachable": reachable,
                "writes": _topics(peer.map.endpoints, EndpointKind.WRITER),
                "reads": _topics(peer.map.endpoints, EndpointKind.READER),
                "shared": participant.shared_topics(peer),
            }
        )
        if isinstance(peer, ForeignPeer):
            rows[-1]["entrance"] = peer.entrance
    return rows


def _topics(endpoints: Iterable[EndpointData], kind: EndpointKind) -> list[str]:
    return sorted({each.topic for each in endpoints if each.kind is kind})


def matched(participant: Participant) -> list[dict[str, Any]]:
    """Return every topic written in this discovery domain, with its writers and readers.

    `other_order` lists the readers whose pattern matches, but whose order differs from the
    writers'.
    """
    offers = [(participant.name, participant.endpoints)]
    for peer in participant.peers():
        if not isinstance(peer, ForeignPeer):
            offers.append((peer.name, peer.map.endpoints))
    writers: dict[tuple[str, str], list[str]] = {}
    readers: list[tuple[str, str, Pattern]] = []
    for name, endpoints in offers:
        for each in endpoints:
            order = dict(each.qos).get("order", "")
            if each.kind is EndpointKind.WRITER:
                writers.setdefault((each.topic, order), []).append(name)
            else:
                readers.append((name, order, Pattern(each.topic)))
    rows = []
    for (topic, order), names in sorted(writers.items()):
        fits = [(name, asked) for name, asked, pattern in readers if pattern.matches(topic)]
        others = [f"{name} ({asked})" for name, asked in fits if asked != order]
        rows.append(
            {
                "topic": topic,
                "order": order,
                "writers": sorted(names),
                "readers": sorted(name for name, asked in fits if asked == order),
                "other_order": sorted(others),
            }
        )
    return rows


async def watch(participant: Participant, stop: asyncio.Event, *, as_json: bool) -> None:
    """Show the participants until `stop`, as a live table or as one JSON line per change."""
    if as_json:
        async for told in _changes(participant, stop):
            emit_json({"time": time.time(), **told})
        return
    with Live(console=plain_console(stderr=True), auto_refresh=False) as live:
        async for told in _changes(participant, stop):
            shown = Group(
                _participants(participant, told["participants"]),
                _matches(told["topics"]),
                Text(_faults(participant.discovery_counters)),
            )
            live.update(shown, refresh=True)


async def _changes(participant: Participant, stop: asyncio.Event) -> AsyncIterator[dict[str, Any]]:
    """Yield the discovered participants and topics whenever they or the fault counters change."""
    told: Any = None
    while not stop.is_set():
        found: dict[str, Any] = {
            "me": {"id": participant.id, "name": participant.name},
            "participants": seen(participant),
            "topics": matched(participant),
        }
        if participant.gateway is not None:
            found["gateway"] = msgspec.to_builtins(participant.gateway)
        now = found, _faults(participant.discovery_counters)
        if now != told:
            told = now
            yield found
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), LOOK_S)


def _participants(participant: Participant, rows: list[dict[str, Any]]) -> Table:
    domains = {row["domain"] for row in rows}
    several = len(domains) > 1
    columns = ("id", "name", "discovery", "data", "", "writes", "reads", "shared")
    table = _table(
        f"{participant.name} (id {participant.id}); {len(rows)} peers{_role(participant)}",
        ("domain", *columns) if several else columns,
    )
    for row in rows[:ROWS_SHOWN]:
        cells = (
            str(row["id"]),
            row["name"],
            row["listens"],
            row["data"] or "",
            "connected" if row["connected"] else _REACHABLE[row["reachable"]],
            *(listed(row[which], TOPICS_SHOWN) for which in ("writes", "reads", "shared")),
        )
        table.add_row(*((row["domain"], *cells) if several else cells))
    return _and_more(table, len(rows))


def _role(participant: Participant) -> str:
    gateway = participant.gateway
    if gateway is None:
        return ""
    return f"; gateway to {', '.join(gateway.ids)}" if gateway.acting else "; standby gateway"


def _matches(topics: list[dict[str, Any]]) -> Table:
    table = _table("published topics", ("topic", "order", "writers", "readers", "incompatible"))
    for row in topics[:ROWS_SHOWN]:
        others = [_order(each) for each in row["other_order"]]
        people = (row["writers"], row["readers"], others)
        shown = [listed(each, NAMES_SHOWN) for each in people]
        table.add_row(row["topic"], _order(row["order"]), *shown)
    return _and_more(table, len(topics))


def _order(text: str) -> str:
    """Shorten an order's name: show its lifetime in milliseconds, and omit defaults."""
    text = re.sub(r"lifetime_ns=(\d+)", lambda found: f"{int(found[1]) / NS_PER_MS:g} ms", text)
    return re.sub(r"\(\)", "", re.sub(r",?(lifetime_ns=None|epsilon_ns=\d+)", "", text))


def _table(title: str, columns: tuple[str, ...]) -> Table:
    return Table(*columns, title=title, title_justify="left", expand=False)


def _and_more(table: Table, rows: int) -> Table:
    if rows > ROWS_SHOWN:
        table.caption = f"and {rows - ROWS_SHOWN} more: --json shows all"
    return table


def _faults(counters: DiscoveryCounters) -> str:
    """Summarise the refused connections and malformed messages so far."""
    refused = ", ".join(f"{count} {fault}" for fault, count in sorted(counters.refused.items()))
    parts = [f"connections refused: {refused}" if refused else ""]
    parts += [f"malformed: {counters.malformed}" if counters.malformed else ""]
    return "; ".join(part for part in parts if part)
