"""Turns a source's status records into its row. All times are converted to the brokers' clock."""

import heapq
from collections import Counter
from collections.abc import Iterator

from orderwire.kernel import NS_PER_MS, NS_PER_S
from orderwire.persistence.status.runs import Run, Source
from orderwire.web.polling import Row

LOSSES_MAX = 100
"""The latest losses of a source that are listed. Its totals include all."""


class SourceSummary:
    """What has to be computed only when a source has sent new records."""

    def __init__(self, source: Source) -> None:
        self._current = source.current
        self._latest = source.runs[-1]
        self._disconnected = {
            run.id for run in self._current if any(drop.ongoing for drop in run.drops())
        }
        losses = list(_losses(source))
        self.losses = heapq.nlargest(LOSSES_MAX, losses, key=lambda loss: loss["end_ms"])
        reasons: Counter[str] = Counter()
        for loss in losses:
            reasons[loss["reason"]] += loss["count"] or 0
        record_times = [
            _log_ms(run, stream.last_ns)
            for run in source.runs
            for stream in run.streams()
            if stream.last and not stream.inherited
        ]
        self._fixed: Row = {
            "source": source.name,
            "stable": source.is_stable,
            "kinds": sorted({run.identity.kind for run in source.runs} - {""}),
            "participants": sorted({run.identity.participant for run in self._current}),
            "messages": _shared_pattern(source.name, self._latest),
            "last_record_ms": max(record_times, default=None),
            "written": _written(source),
            "backlog": sum(run.heartbeat.backlog.samples for run in self._current),
            "backlog_bytes": sum(run.heartbeat.backlog.size_bytes for run in self._current),
            "lost": reasons.total(),
            "reasons": dict(+reasons),
            "unknown_gaps": sum(loss["count"] is None for loss in losses),
            "last_loss_ms": self.losses[0]["end_ms"] if losses else None,
            "clock_offset_ms": self._latest.heartbeat.clock_offset_ms,
        }

    def row(self, now_ms: int, *, is_readable: bool = True) -> Row:
        """Return its row at this time of the brokers' clock."""
        fixed = self._fixed
        unstopped = [run for run in self._current if run.heartbeat.state != "stopped"]
        online = [run for run in unstopped if run.is_online(now_ms)]
        offline = [run for run in unstopped if not run.is_online(now_ms)]
        state = self._state(online, offline) if is_readable else "unknown"
        # An unreachable recorder cannot report its spool, which grows if it is still running.
        unreported = sum(_mean_rate(run) * _age_s(run.logged_ms, now_ms) for run in offline)
        last_record_ms = fixed["last_record_ms"]
        return fixed | {
            "state": state,
            "problem": state not in ("online", "finished"),
            "status_age_s": _age_s(self._latest.logged_ms, now_ms),
            "record_age_s": None if last_record_ms is None else _age_s(last_record_ms, now_ms),
            "rate": sum(run.rate for run in online) if online else None,
            "estimated_backlog": fixed["backlog"] + round(unreported),
            "backlog_age_s": max(_backlog_age_s(run, now_ms) for run in self._current),
        }

    def _state(self, online: list[Run], offline: list[Run]) -> str:
        if offline:
            return "partly offline" if online else "offline"
        if any(run.id in self._disconnected for run in online):
            return "disconnected"
        if online:
            return "online"
        return "stopped" if self._fixed["kinds"] or self._fixed["backlog"] else "finished"


def _shared_pattern(name: str, run: Run) -> str | None:
    """Return what selects a bridge's records in its shared Kafka topic, if it has one."""
    identity = run.identity
    if not identity.kafka_topic:
        return None
    is_prefix = all(pattern.startswith(f"{name}/") for pattern in identity.patterns)
    return f"{name}/**" if is_prefix else identity.kafka_topic


def _written(source: Source) -> int:
    """The spool of a killed run can hold more samples than its last heartbeat has counted."""
    announced = sum(stream.last for stream in source.streams().values())
    return max(announced, sum(run.heartbeat.written for run in source.runs))


def _mean_rate(run: Run) -> float:
    """Unlike `Run.rate`, it suits slow sensors, and needs only the heartbeat that is retained."""
    heartbeat = run.heartbeat
    return heartbeat.written * NS_PER_S / max(NS_PER_S, heartbeat.time_ns - heartbeat.started_ns)


def _age_s(time_ms: int, now_ms: int) -> float:
    return max(0, now_ms - time_ms) / 1_000


def _log_ms(run: Run, time_ns: int) -> int:
    """Convert one of a run's record times."""
    heartbeat = run.heartbeat
    offset_ms = heartbeat.clock_offset_ms
    if offset_ms is None and heartbeat.state == "running":  # others may come from a spool
        offset_ms = heartbeat.time_ns // NS_PER_MS - run.logged_ms
    return min(time_ns // NS_PER_MS - (offset_ms or 0), run.logged_ms)


def _backlog_age_s(run: Run, now_ms: int) -> float:
    heartbeat, oldest_ns = run.heartbeat, run.heartbeat.backlog.oldest_ns
    reported_s = 0.0 if oldest_ns is None else max(0, heartbeat.time_ns - oldest_ns) / NS_PER_S
    if run.is_online(now_ms) or (heartbeat.state == "stopped" and oldest_ns is None):
        return reported_s
    return reported_s + _age_s(run.logged_ms, now_ms)


def _losses(source: Source) -> Iterator[Row]:
    """Yield the reported drops, and the intervals between two runs."""
    for run in source.runs:
        for drop in run.drops():
            yield {
                "source": source.name,
                "topic": drop.topic,
                "reason": drop.reason,
                "count": drop.count,
                "start_ms": _log_ms(run, drop.start_ns),
                "end_ms": _log_ms(run, drop.end_ns),
            }
    for interval in source.uncovered():
        if interval.end_ns is not None:
            run, successor = interval.run, source.successors[interval.run.id]
            while run.identity.kind and not successor.identity.kind:  # it only uploaded the spool
                successor = source.successors[successor.id]
            start_ms = _log_ms(run, run.covered_ns)
            yield {
                "source": source.name,
                "topic": "",
                "reason": interval.reason,
                "count": None,
                "start_ms": start_ms,
                "end_ms": max(start_ms, _log_ms(successor, successor.heartbeat.started_ns)),
            }
