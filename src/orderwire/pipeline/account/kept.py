"""What status records show about a source's kept topics, apart from its windows' streams."""

from collections import defaultdict
from collections.abc import Iterator

from orderwire.base.intervals import Interval, difference
from orderwire.base.names import overlap
from orderwire.pipeline.account.evidence import shown_topic
from orderwire.records.status.records import (
    ENDED_STREAMS_MAX,
    OVERWRITTEN,
    KeptInterval,
)
from orderwire.records.status.runs import Run, StatusSource


def unrequested(source: StatusSource) -> Iterator[KeptInterval]:
    """Yield the intervals of a source's kept topics that no window has requested.

    Only a bridge's latest run knows what its ring has now. Everything else that any run has listed
    is overwritten, except for the windows, whose streams and drops account for them. A requested
    time without samples has neither, so a run's list gives way to its successor's where it can.
    """
    listed: dict[str, list[Interval]] = defaultdict(list)
    present: dict[str, list[Interval]] = defaultdict(list)
    has_ended = source.has_ended
    for run in source.runs:
        is_current = not has_ended and run.id not in source.successors
        relisted_ns = _listed_from_ns(source.successors.get(run.id))
        for each in run.kept():
            own = present if is_current and not each.is_overwritten else listed
            if relisted_ns is None:
                own[each.topic].append((each.start_ns, each.end_ns))
            elif each.start_ns < relisted_ns:
                own[each.topic].append((each.start_ns, min(each.end_ns, relisted_ns - 1)))
    if not (listed or present):
        return
    requested = _requested(source)
    for topic in listed.keys() | present.keys():
        for start_ns, end_ns in present[topic]:
            yield KeptInterval(topic, start_ns, end_ns)
        unkept = [_time_of(run) for run in source.runs if _uploads_all(run, topic)]
        others = [*present[topic], *requested[topic], *unkept]
        for start_ns, end_ns in difference(listed[topic], others):
            yield KeptInterval(topic, start_ns, end_ns, is_overwritten=True)


def _listed_from_ns(run: Run | None) -> int | None:
    if run is None or run.ring is None or not run.is_whole:
        return None
    return run.ring.listed_from_ns


def _requested(source: StatusSource) -> dict[str, list[Interval]]:
    times: dict[str, list[Interval]] = defaultdict(list)
    for run in source.runs:
        windows = [each for each in run.streams() if each.is_window]
        for stream in windows:
            times[shown_topic(stream.topic).removesuffix("/**")].append(
                (stream.first_ns, stream.last_ns)
            )
        if len(windows) >= ENDED_STREAMS_MAX:  # it no longer lists its earlier ones
            unlisted = run.heartbeat.started_ns, min(each.first_ns for each in windows)
            for own in times.values():
                own.append(unlisted)
        for drop in run.drops():
            if drop.reason == OVERWRITTEN:
                times[drop.topic].append((drop.start_ns, drop.end_ns))
    return times


def _time_of(run: Run) -> Interval:
    return run.heartbeat.started_ns, run.covered_ns


def _uploads_all(run: Run, topic: str) -> bool:
    if run.ring is not None and any(overlap(each, topic) for each in run.ring.patterns):
        return False
    return any(overlap(each, topic) for each in run.identity.patterns)
