"""Request the participants' statistics, and turn counters into rates."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from statistics import median

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, OrderwireError, parsed
from orderwire.messaging.control import DURABILITIES
from orderwire.messaging.discovery.core.maps import EndpointKind
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.reporting import EndpointReport, Latency, MemberReport
from orderwire.messaging.routing.order_keys import order_name
from orderwire.server.console.observer import ObservedMember, Observer
from orderwire.server.console.polling import PollResult, Row
from orderwire.server.console.topology import PlacedEndpoint, topology

HISTORY_MAX = 150
"""Polls that the charts show."""

_decode = msgspec.msgpack.Decoder(MemberReport).decode


class _Member(ObservedMember):
    report: MemberReport | None = None
    error: str = ""


class Participants:
    """The participants of a discovery domain, or those of a static member list."""

    def __init__(self, settings: DomainSettings, members: Mapping[str, str]) -> None:
        self._settings = settings
        self._members = members
        self._observer = Observer(settings, members)
        self._previous: dict[int, MemberReport] = {}
        self._history: deque[Row] = deque(maxlen=HISTORY_MAX)

    async def poll(self) -> PollResult:
        """Request every participant's report. Raises OrderwireError, OSError."""
        return await self.describe(await self._observer.members())

    async def describe(self, found: Iterable[ObservedMember]) -> PollResult:
        """Request the reports of these participants."""
        members = [_Member(each.name, each.address, each.peer) for each in found]
        await asyncio.gather(*map(self._request, members))
        return await asyncio.to_thread(self._snapshot, members)

    async def disconnect(self) -> None:
        """Leave the discovery domain."""
        self._previous = {}
        self._history.clear()
        await self._observer.leave()

    async def _request(self, member: _Member) -> None:
        try:
            data = await self._observer.request(member)
            member.report = parsed(_decode, data, "invalid statistics")
        except (OrderwireError, OSError) as error:
            member.error = str(error)

    def _snapshot(self, members: list[_Member]) -> PollResult:
        named = Counter(member.name for member in members)
        participants, endpoints, placed = [], [], []
        for member in sorted(members, key=lambda each: each.name):
            if named[member.name] > 1:
                member.name += f" ({member.address})"
            report = member.report
            before = self._previous.get(report.session) if report else None
            own = report.endpoints if report else _announced(member.peer)
            rows = _endpoint_rows(member.name, own, report, before)
            subscribe = report.subscribe if report else ("**",)
            for endpoint, row in zip(own, rows, strict=True):
                placed.append(PlacedEndpoint(member.name, endpoint, subscribe, row["rate"]))
            endpoints += rows
            participants.append(_participant_row(member, rows, before))
        self._previous = {each.report.session: each.report for each in members if each.report}
        topics, mismatches = topology(placed)
        medians = _known(participants, "p50_ms")
        totals = {
            "time": time.time(),
            **{key: _total(participants, key) for key in ("written", "delivered", "drop_rate")},
            "p50_ms": median(medians) if medians else None,
            "p99_ms": max(_known(participants, "p99_ms"), default=None),
            "offset_ms": max(map(abs, _known(participants, "offset_ms")), default=None),
            "skew_ms": max(_known(participants, "skew_ms"), default=None),
        }
        self._history.append(totals)
        summary = totals | {
            "domain": None if self._members else self._settings.domain,
            "participants": len(participants),
            "unreachable": sum(member.report is None for member in members),
            "topics": len(topics),
            "mismatches": len(mismatches),
            "history": list(self._history),
        }
        tables = {"participants": participants, "endpoints": endpoints}
        return PollResult(summary, tables | {"topics": topics, "mismatches": mismatches})


def _announced(peer: Peer | None) -> list[EndpointReport]:
    """Return what discovery knows of a participant that has not reported."""
    return [
        EndpointReport(
            key=0,
            reads=each.kind is EndpointKind.READER,
            topic=each.topic,
            order=dict(each.qos).get("order", ""),
        )
        for each in (peer.map.endpoints if peer else ())
    ]


def _known(rows: Iterable[Row], key: str) -> list[float]:
    return [row[key] for row in rows if row[key] is not None]


def _total(rows: Iterable[Row], key: str) -> float | None:
    return sum(known) if (known := _known(rows, key)) else None


def _rate(
    count: int | None, earlier: int | None, report: MemberReport | None, before: MemberReport | None
) -> float | None:
    if count is None or not (report and before) or report.monotonic_ns <= before.monotonic_ns:
        return None
    return max(0, count - (earlier or 0)) * NS_PER_S / (report.monotonic_ns - before.monotonic_ns)


def _ms(ns: int | None) -> float | None:
    return None if ns is None else ns / NS_PER_MS


def _latency(latency: Latency | None) -> Row:
    p50_ns, p99_ns = (latency.p50_ns, latency.p99_ns) if latency else (None, None)
    return {"p50_ms": _ms(p50_ns), "p99_ms": _ms(p99_ns)}


def _endpoint_rows(
    name: str,
    endpoints: list[EndpointReport],
    report: MemberReport | None,
    before: MemberReport | None,
) -> list[Row]:
    previous = {each.key: each for each in before.endpoints} if before else {}
    rows = []
    for each in endpoints:
        earlier = previous.get(each.key)
        dropped = sum(each.drops.values()) if each.reads and each.samples is not None else None
        rows.append(
            {
                "participant": name,
                "kind": "reader" if each.reads else "writer",
                "topic": each.topic,
                "order": order_name(each.order),
                "durability": None if each.durability is None else DURABILITIES[each.durability],
                "samples": each.samples,
                "of_pattern": each.of_pattern,
                "rate": _rate(each.samples, earlier.samples if earlier else 0, report, before),
                "queued": each.queued,
                "dropped": dropped,
                "drops": each.drops,
                "drop_rate": _rate(
                    dropped, sum(earlier.drops.values()) if earlier else 0, report, before
                ),
                **_latency(each.latency),
            }
        )
    return rows


def _participant_row(member: _Member, endpoints: list[Row], before: MemberReport | None) -> Row:
    report = member.report
    writers = [row for row in endpoints if row["kind"] == "writer" and not row["of_pattern"]]
    readers = [row for row in endpoints if row["kind"] == "reader"]
    drops = Counter(report.drops if report else {})
    drop_rate = _rate(drops.total(), sum(before.drops.values()) if before else 0, report, before)
    for row in readers:
        drops.update(row["drops"])
    payload_bytes = report.payload_bytes if report else None
    note = ""
    if report and report.omitted:
        note = f"{report.omitted:,} more readers are not listed"
    elif report and payload_bytes is None:
        note = "only the topics that the console's certificate may read"
    return {
        "participant": member.name,
        "address": member.address,
        "release": report.release if report else None,
        "error": member.error,
        "note": note,
        "written": _total(writers, "rate"),
        "delivered": _total(readers, "rate"),
        "bytes": _rate(payload_bytes, before.payload_bytes if before else 0, report, before),
        "dropped": drops.total() if report else None,
        "drops": dict(drops),
        "drop_rate": None if drop_rate is None else drop_rate + (_total(readers, "drop_rate") or 0),
        "offset_ms": _ms(report.offset_ns) if report else None,
        "skew_ms": _ms(report.skew_ns) if report else None,
        **_latency(report.latency if report else None),
    }
