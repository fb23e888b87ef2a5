"""Turns a source's status records into its row. All times are converted to the brokers' clock."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.records.bridged import records_unnumbered
from orderwire.records.status.runs import LONG_SHUTDOWN, Run, StatusSource, renamings
from orderwire.server.console.polling import Row

LOSSES_MAX = 100
"""The latest losses of a source that are listed. Its totals include all."""
CERTIFICATE_WARNING_S = 30 * 86_400
USUAL_LAG_S = 2.0
"""A working MQTT bridge covers the time until less than this before each heartbeat."""


@dataclass(frozen=True)
class RunTotals:
    """The sums over some of a source's runs."""

    written: int = 0
    announced: int = 0
    """The spool of a killed run can hold more samples than its last heartbeat has counted."""
    open_streams: Mapping[int, int] = field(default_factory=dict)
    """The last numbers of the streams that `announced` omits, because other runs list them too."""
    reasons: Counter[str] = field(default_factory=Counter)
    unknown_gaps: int = 0
    losses: Sequence[Row] = ()
    """The latest first."""
    kinds: frozenset[str] = frozenset()
    last_record_ms: int | None = None
    renamed_ms: Mapping[int, int] = field(default_factory=dict)
    """For the last run under each former name, when the first run that claims it started."""

    def including(self, source: StatusSource, run_ids: Container[int]) -> "RunTotals":
        """Add these runs. A stream counts with the last of the source's runs that lists it."""
        runs = [run for run in source.runs if run.id in run_ids]
        lasts = {
            stream.id: max(stream.last, self.open_streams.get(stream.id, 0))
            for stream in source.streams().values()
        }
        others = [run for run in source.runs if run.id not in run_ids]
        open_streams = {stream.id: lasts[stream.id] for run in others for stream in run.streams()}
        losses = [loss for run, loss in _losses(source) if run.id in run_ids]
        reasons = self.reasons.copy()
        for loss in losses:
            reasons[loss["reason"]] += loss["count"] or 0
        record_times = [
            _log_ms(run, stream.last_ns)
            for run in runs
            for stream in run.streams()
            if stream.last and not stream.inherited
        ]
        if self.last_record_ms is not None:
            record_times.append(self.last_record_ms)
        claims = renamings(runs).items() if source.is_stable else ()
        renamed_ms = {**{former: run.started_ms for former, run in claims}, **self.renamed_ms}
        still_claimed = renamed_ms.keys() & renamings(source.runs).keys()
        return RunTotals(
            written=self.written + sum(run.heartbeat.written for run in runs),
            announced=self.announced + sum(lasts.values()) - sum(open_streams.values()),
            open_streams=open_streams,
            reasons=reasons,
            unknown_gaps=self.unknown_gaps + sum(loss["count"] is None for loss in losses),
            losses=heapq.nlargest(LOSSES_MAX, [*self.losses, *losses], key=itemgetter("end_ms")),
            kinds=self.kinds.union(run.identity.kind for run in runs),
            last_record_ms=max(record_times, default=None),
            renamed_ms={former: renamed_ms[former] for former in still_claimed},
        )


class SourceSummary:
    """The values of a source's row that change only when the source has sent new records."""

    def __init__(self, source: StatusSource, past: RunTotals) -> None:
        """Summarise a source. `past` has the runs that `source` no longer holds."""
        self._current = source.current
        self._latest = source.runs[-1]
        self._interruptions = {
            run.id: {drop.reason for drop in run.drops() if drop.ongoing} for run in self._current
        }
        totals = past.including(source, {run.id for run in source.runs})
        self.losses = totals.losses
        self.renamed_ms = totals.renamed_ms
        self.startups = [row for run in self._current for row in _startups(source.name, run)]
        self.kept = [row for run in self._current for row in _kept(source.name, run)]
        self.windows = [row for run in self._current for row in _windows(source.name, run)]
        self._fixed: Row = {
            "source": source.name,
            "stable": source.is_stable,
            "kinds": sorted(totals.kinds - {""}),
            "participants": sorted({run.identity.participant for run in self._current}),
            "messages": _shared_pattern(source.name, self._latest),
            "last_record_ms": totals.last_record_ms,
            "written": max(totals.announced, totals.written),
            "backlog": sum(run.heartbeat.backlog.samples for run in self._current),
            "backlog_bytes": sum(run.heartbeat.backlog.size_bytes for run in self._current),
            "lost": totals.reasons.total(),
            "reasons": dict(+totals.reasons),
            "unknown_gaps": totals.unknown_gaps,
            "last_loss_ms": self.losses[0]["end_ms"] if self.losses else None,
            "clock_offset_ms": self._latest.heartbeat.clock_offset_ms,
            "certificate_expiry_ms": self._certificate_expiry_ms(),
        }

    def is_renamed(self, renamed_ms: Mapping[int, int]) -> bool:
        """Return whether other sources continue all of its runs. See `RunTotals.renamed_ms`."""
        return all(
            run.id in renamed_ms and run.may_be_renamed_at(renamed_ms[run.id])
            for run in self._current
        )

    def row(self, now_ms: int, *, is_readable: bool = True) -> Row:
        """Return the source's row at this time of the brokers' clock."""
        fixed = self._fixed
        unstopped = [run for run in self._current if run.heartbeat.state != "stopped"]
        online = [run for run in unstopped if run.is_online(now_ms)]
        offline = [run for run in unstopped if not run.is_online(now_ms)]
        state = self._state(online, offline) if is_readable else "unknown"
        interruptions = {reason for run in online for reason in self._interruptions[run.id]}
        # An unreachable recorder cannot report its spool, which grows if it is still running.
        unreported = sum(_mean_rate(run) * _age_s(run.logged_ms, now_ms) for run in offline)
        last_record_ms = fixed["last_record_ms"]
        expiry_ms = fixed["certificate_expiry_ms"]
        if state == "finished" and not fixed["stable"]:  # it will never report a renewal
            expiry_ms = None
        left_s = None if expiry_ms is None else (expiry_ms - now_ms) / 1_000
        return fixed | {
            "state": state,
            "interruptions": sorted(interruptions),
            "switched_off": all(run.is_switched_off(now_ms) for run in self._current),
            "problem": state not in ("online", "finished"),
            "status_age_s": _age_s(self._latest.logged_ms, now_ms),
            "unconfirmed_s": max((_unconfirmed_s(run, now_ms) for run in online), default=0),
            "record_age_s": None if last_record_ms is None else _age_s(last_record_ms, now_ms),
            "rate": sum(run.rate for run in online) if online else None,
            "estimated_backlog": fixed["backlog"] + round(unreported),
            "backlog_age_s": max(_backlog_age_s(run, now_ms) for run in self._current),
            "certificate_expiry_ms": expiry_ms,
            "certificate_left_s": left_s,
            "certificate_due": left_s is not None and left_s <= CERTIFICATE_WARNING_S,
        }

    def _certificate_expiry_ms(self) -> int | None:
        """Return the earliest expiry time of the source's certificates, if it reports any.

        A run that has ended does not notice a renewal, so it counts only if it is the latest.
        """
        running = [run for run in self._current if run.heartbeat.state == "running"]
        times = [run.heartbeat.certificate_expiry_ms for run in (*running, self._latest)]
        return min((each for each in times if each is not None), default=None)

    def _state(self, online: list[Run], offline: list[Run]) -> str:
        if offline:
            return "partly offline" if online else "offline"
        if any(self._interruptions[run.id] for run in online):
            return "disconnected"
        if online:
            return "online"
        return "stopped" if self._fixed["kinds"] or self._fixed["backlog"] else "finished"


def _shared_pattern(name: str, run: Run) -> str | None:
    """Return the pattern for a bridge's records in its shared Kafka topic, if it has one."""
    identity = run.identity
    if not identity.kafka_topic:
        return None
    is_prefix = all(pattern.startswith(f"{name}/") for pattern in identity.patterns)
    return f"{name}/**" if is_prefix else identity.kafka_topic


def _mean_rate(run: Run) -> float:
    """Return a run's mean number of samples per second since its start.

    Unlike `Run.rate`, it suits slow sensors, and needs only the heartbeat that is retained.
    """
    heartbeat = run.heartbeat
    return heartbeat.written * NS_PER_S / max(NS_PER_S, heartbeat.time_ns - heartbeat.started_ns)


def _age_s(time_ms: int, now_ms: int) -> float:
    return max(0, now_ms - time_ms) / 1_000


def _unconfirmed_s(run: Run, now_ms: int) -> float:
    """Return for how long an MQTT bridge has been unable to rule out a loss.

    A healthy DDS bridge can be a minute behind, because it waits for earlier samples.
    """
    if not records_unnumbered(run.identity.kind):
        return 0
    lag_s = (run.heartbeat.time_ns - run.covered_ns) / NS_PER_S
    return lag_s + _age_s(run.logged_ms, now_ms) if lag_s > USUAL_LAG_S else 0


def _log_ms(run: Run, time_ns: int) -> int:
    """Convert one of a run's record times."""
    heartbeat = run.heartbeat
    offset_ms = heartbeat.clock_offset_ms
    if offset_ms is None and heartbeat.state == "running":  # others may come from a spool
        offset_ms = heartbeat.time_ns // NS_PER_MS - run.logged_ms
    return min(time_ns // NS_PER_MS - (offset_ms or 0), run.logged_ms)


def _backlog_age_s(run: Run, now_ms: int) -> float:
    heartbeat = run.heartbeat
    oldest_ns = run.heartbeat.backlog.oldest_ns
    reported_s = 0.0 if oldest_ns is None else max(0, heartbeat.time_ns - oldest_ns) / NS_PER_S
    if run.is_online(now_ms) or (heartbeat.state == "stopped" and oldest_ns is None):
        return reported_s
    return reported_s + _age_s(run.logged_ms, now_ms)


def _kept(name: str, run: Run) -> list[Row]:
    """Return a row for each interval that a run still keeps in its ring.

    These rows and those of `_windows` have record times, which `fleet fetch` expects.
    """
    return [
        {
            "source": name,
            "topic": each.topic,
            "start_ms": each.start_ns // NS_PER_MS,
            "end_ms": each.end_ns // NS_PER_MS,
            "ring_bytes": run.ring.size_bytes,
            "ring_bytes_max": run.ring.bytes_max,
        }
        for each in run.kept()
        if run.ring is not None and not each.is_overwritten
    ]


def _windows(name: str, run: Run) -> list[Row]:
    return [
        {
            "source": name,
            "cause": "trigger" if each.is_trigger else "fetch",
            "start_ms": each.start_ns // NS_PER_MS,
            "end_ms": each.end_ns // NS_PER_MS,
            "state": "pending" if each.is_open or each.waiting else "finished",
            "samples": each.samples,
            "waiting": each.waiting,
            "waiting_bytes": each.waiting_bytes,
        }
        for each in run.windows()
    ]


def _startups(name: str, run: Run) -> Iterator[Row]:
    """Yield the sum of a run's startup drops for each topic."""
    by_topic = defaultdict(list)
    for drop in run.drops():
        if drop.is_startup:
            by_topic[drop.topic].append(drop)
    for topic, drops in by_topic.items():
        count = sum(drop.count or 0 for drop in drops)
        is_inexact = any(drop.count is None or drop.is_lower_bound for drop in drops)
        yield {
            "source": name,
            "topic": topic,
            "count": count or None,
            "is_lower_bound": count > 0 and is_inexact,
            "start_ms": _log_ms(run, min(drop.start_ns for drop in drops)),
            "end_ms": _log_ms(run, max(drop.end_ns for drop in drops)),
        }


def _losses(source: StatusSource) -> Iterator[tuple[Run, Row]]:
    """Yield the reported drops, and the intervals between two runs, each with its run."""
    for run in source.runs:
        for drop in run.drops():
            if drop.is_startup:
                continue
            yield (
                run,
                {
                    "source": source.name,
                    "topic": drop.topic,
                    "reason": drop.reason,
                    "count": drop.count,
                    "is_lower_bound": run.undercounts(drop),
                    "start_ms": _log_ms(run, drop.start_ns),
                    "end_ms": _log_ms(run, drop.end_ns),
                },
            )
    for interval in source.uncovered():
        if (
            interval.end_ns is not None
            and not interval.excuse
            and interval.reason != LONG_SHUTDOWN  # only a lake knows whether it was planned
            and interval.run.id in source.successors
        ):
            run = interval.run
            successor = source.successors[interval.run.id]
            while run.identity.kind and not successor.identity.kind:  # it only uploaded the spool
                successor = source.successors[successor.id]
            start_ms = _log_ms(run, run.covered_ns)
            end_ms = max(start_ms, _log_ms(successor, successor.heartbeat.started_ns))
            if successor.heartbeat.continuity.since_boot_ms is not None:  # a part may be excused
                duration_ms = (interval.end_ns - interval.start_ns) // NS_PER_MS
                start_ms = max(start_ms, end_ms - duration_ms)
            yield (
                run,
                {
                    "source": source.name,
                    "topic": "",
                    "reason": interval.reason,
                    "count": None,
                    "is_lower_bound": False,
                    "start_ms": start_ms,
                    "end_ms": end_ms,
                },
            )
