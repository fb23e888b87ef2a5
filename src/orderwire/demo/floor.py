"""Drives the traders of one order book, and kills its relay while they trade."""

import asyncio
import time
from pathlib import Path
from typing import Any

import msgspec

from orderwire.audit.pages.html import Section, Table
from orderwire.audit.report import RunReport
from orderwire.audit.verdict import Verdict
from orderwire.base import NS_PER_S
from orderwire.base.patterns import Pattern
from orderwire.demo.audits import audit_told, checks_table
from orderwire.demo.children import Child
from orderwire.demo.settings import (
    BOOK,
    INSTRUMENTS,
    RELAY_SESSION_MS,
    TRADERS,
    PriceUpdate,
    TraderSettings,
)
from orderwire.server.service import server_command

READY_SECONDS_MAX = 120.0
"""Long, because Spark starts at the same time."""
TRADE_SECONDS_MAX = 60.0
LEAVE_SECONDS_MAX = 30.0
KILL_AFTER_S = 1.0
"""The time from the start of trading to the kill of the relay."""


class FoundTrader(msgspec.Struct, frozen=True, kw_only=True):
    """One trader's final state."""

    name: str
    reads: str
    written: int
    updates: int
    """The number of updates delivered to it."""
    longest_pause_ms: float
    """The longest time between two deliveries, which spans the relay's failover."""
    stands: dict[str, str]
    """The last update (writer and price) of each instrument that it reads."""
    digests: dict[str, str]
    """By instrument, a digest of the updates in delivery order."""


class FoundFloor(msgspec.Struct, frozen=True, kw_only=True):
    """The traders' reports."""

    traders: list[FoundTrader]
    trace: str
    """Folder of their traces."""
    logs: dict[str, list[PriceUpdate]]
    """By trader, the updates in delivery order."""
    killed_ns: int
    """When the relay was killed, since the Unix epoch."""

    @property
    def equal(self) -> bool:
        """Whether all readers of each instrument received its updates in the same order."""
        return all(
            len({each.digests.get(name) for each in self.traders if _reads(each.reads, name)}) == 1
            for name in INSTRUMENTS
        )

    @property
    def complete(self) -> bool:
        """Whether each trader received every update of the instruments that it reads."""
        each_writes = {each.name: each.written // len(INSTRUMENTS) for each in self.traders}
        written = sum(each_writes.values())
        return all(
            each.updates == written * sum(_reads(each.reads, name) for name in INSTRUMENTS)
            for each in self.traders
        )


async def trade(
    run: str, zookeeper: str, folder: Path, logs: Path, started: list[Child]
) -> FoundFloor:
    """Let the traders trade and leave; each process is added to `started` at once."""
    relays = []
    for number in (1, 2):
        relay = await _start_relay(f"relay-{number}", zookeeper, logs)
        started.append(relay)
        await relay.receive(READY_SECONDS_MAX, "its start")
        relays.append(relay)
    trace = folder / BOOK
    readers = {name: sum(_reads(reads, name) for reads in TRADERS.values()) for name in INSTRUMENTS}
    traders = []
    for name, reads in TRADERS.items():
        settings = TraderSettings(
            name=name,
            reads=reads,
            traders=len(TRADERS),
            readers=readers,
            run=run,
            trace=str(trace),
            zookeeper=zookeeper,
        )
        trader = await Child.start(name, "orderwire.demo.trader", settings, logs)
        started.append(trader)
        traders.append(trader)
    await _all(traders, "ready", READY_SECONDS_MAX)
    await asyncio.gather(*(each.send({"do": "trade"}) for each in traders))
    await asyncio.sleep(KILL_AFTER_S)
    relays[0].kill()
    killed_ns = time.time_ns()
    traded = await _all(traders, "traded", TRADE_SECONDS_MAX)
    await asyncio.gather(*(each.send({"do": "leave"}) for each in traders))
    left = await _all(traders, "left", LEAVE_SECONDS_MAX)
    await relays[1].stop()
    return FoundFloor(
        traders=[
            FoundTrader(
                name=name,
                reads=reads,
                written=before["written"],
                updates=len(after["updates"]),
                longest_pause_ms=after["longest_pause_ms"],
                stands=after["stands"],
                digests=after["digests"],
            )
            for (name, reads), before, after in zip(TRADERS.items(), traded, left, strict=True)
        ],
        trace=str(trace),
        logs={
            name: msgspec.convert(after["updates"], list[PriceUpdate])
            for name, after in zip(TRADERS, left, strict=True)
        },
        killed_ns=killed_ns,
    )


async def _start_relay(name: str, zookeeper: str, logs: Path) -> Child:
    """Start a relay for the book's group. It is a standby while another relay is active."""
    where = ("--listen=127.0.0.1:0", f"--zookeeper={zookeeper}", f"--group={BOOK}")
    session = f"--session-ms={RELAY_SESSION_MS}"
    relay = Child(name, logs)
    await relay.spawn(server_command(["channel", *where, session]))
    return relay


async def _all(traders: list[Child], what: str, seconds: float) -> list[dict[str, Any]]:
    return await asyncio.gather(*(each.wait_for(what, seconds) for each in traders))


def _reads(pattern: str, topic: str) -> bool:
    return Pattern(pattern).matches(topic)


def floor_told(found: FoundFloor, audit: RunReport) -> dict[str, Any]:
    """Return the `book` object of the demo's JSON."""
    return {
        "traders": msgspec.to_builtins(found.traders),
        "trace": found.trace,
        "equal": found.equal,
        "complete": found.complete,
        "audit": audit_told(audit),
    }


def floor_holds(told: dict[str, Any]) -> bool:
    """Whether the book met the guarantees of `SelectiveTotal`."""
    valid: bool = told["audit"]["verdict"] == Verdict.VALID.value
    return valid and told["equal"] and told["complete"]


def floor_sections(told: dict[str, Any], found: FoundFloor, figures: Path) -> list[Section]:
    """Return the report's sections for a result of `floor_told`. Writes a figure to `figures`."""
    rows: list[list[object]] = []
    for each in told["traders"]:
        row: list[object] = [
            each["name"],
            each["reads"],
            each["written"],
            each["updates"],
            f"{each['longest_pause_ms']:.0f}",
        ]
        rows.append(row + [each["digests"].get(name, "–") for name in INSTRUMENTS])
    columns = ["trader", "reads", "written", "updates read", "longest pause ms", *INSTRUMENTS]
    return [
        Section(
            title="Order book in total order",
            text="Four traders publish prices of four instruments. Each update goes only to"
            " the readers of its topic, in total order (SelectiveTotal). The relay was killed and a"
            " standby took over. In the lower chart each dot is a delivery, and a line joins the"
            " deliveries of one update; lines would cross if two traders disagreed. The table shows"
            " a digest of each instrument's updates in delivery order."
            f" Audit: {told['audit']['verdict']}.",
            svg=_draw(found, figures),
            table=Table(columns, rows),
        ),
        Section(
            title="Order book checks",
            text="From the traders' traces: sends, receipts, deliveries and group views.",
            table=checks_table(told["audit"]),
        ),
    ]


def _draw(found: FoundFloor, figures: Path) -> Path:
    # Only the process that writes the report needs Matplotlib.
    from orderwire.audit.pages.order_figure import Handed, order_figure
    from orderwire.audit.pages.style import save

    first_ns = min((log[0].time_ns for log in found.logs.values() if log), default=found.killed_ns)
    logs = {
        name: [
            Handed(
                (each.time_ns - first_ns) / NS_PER_S, (each.source, each.number), each.instrument
            )
            for each in log
        ]
        for name, log in found.logs.items()
    }
    figure = order_figure(logs, (found.killed_ns - first_ns) / NS_PER_S, "relay killed")
    return save(figure, figures, "book")[0]
