"""Merges the separate histories of clients, files and brokers into one history of a partition.

Only causality orders events across these sources: a message is requested, then committed, and then
acknowledged or fetched. The committed log is known only at the end, so the events are sorted into
phases. Within a phase, each writer's events keep their order.

If syncStart moved back, the offsets from there on were used twice, and an event does not show which
use it refers to. Those offsets are omitted and reported as `Missing`.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

import msgspec

from orderwire.trace.replication_events import (
    Acknowledged,
    Batch,
    CommitEvent,
    DeliveryEvent,
    ElectionEvent,
    Event,
    Held,
    LogStart,
    LossEvent,
    Missing,
    OnDisk,
    RepublishEvent,
    Requested,
    RoundEnd,
    Settled,
    TookLower,
)

_PHASES: Mapping[type, int] = {
    kind: phase
    for phase, kinds in enumerate(
        (
            (Missing,),
            (Requested,),
            (ElectionEvent, RoundEnd, TookLower, RepublishEvent),
            (CommitEvent,),
            (Acknowledged,),
            (DeliveryEvent,),
            (LogStart,),  # It voids guarantees below its offset, so check the above first.
            (Held, OnDisk, Settled),
        )
    )
    for kind in kinds
}
_ALL_INCARNATIONS = -1
"""The pseudo-incarnation for a broker's commits, merged over all its incarnations."""


class Noted(msgspec.Struct, frozen=True):
    """An event, and its time on the clock of the writer that recorded it."""

    time_ns: int
    event: Event


class _Run(msgspec.Struct):
    """Batches without a hole between them, at one broker."""

    broker: int
    life: int
    start: int
    end: int
    batches: list[Batch]


def merged(
    own: Sequence[Event], written: Mapping[str, Sequence[Noted]], holes: Sequence[Missing] = ()
) -> list[Event]:
    """Merge `own`, the events without a writer name, with the events of the named writers.

    A `Missing` event reports each gap: unrecorded commits, elections or client requests, and the
    offsets after a loss.
    """
    recorded = [(each.time_ns, each.event) for noted in written.values() for each in noted]
    losses = [event for _, event in recorded if isinstance(event, LossEvent)]
    recorded = [(at, event) for at, event in recorded if not isinstance(event, LossEvent)]
    losses = [event for event in losses if event.unclean or event.end > event.start]
    if losses:
        start = min(event.start for event in losses)
        recorded = [
            (at, kept) for at, event in recorded if (kept := _before(event, start)) is not None
        ]
        own = [kept for event in own if (kept := _before(event, start)) is not None]
        holes = [*holes, Missing(f"records after offset {start}, where syncStart moved back", 0)]
    events: list[Event] = [*holes, *own]
    commits = [event for _, event in recorded if isinstance(event, CommitEvent)]
    runs = _runs(commits)
    for _, event in sorted(recorded, key=lambda each: each[0]):
        if not isinstance(event, CommitEvent):
            events.append(event)
    for commit in commits:
        high = commit.high_watermark
        events.append(CommitEvent(commit.broker, commit.life, high, high, ()))
    events += (
        CommitEvent(run.broker, run.life, run.start, run.end, tuple(run.batches)) for run in runs
    )
    events += _lacking(events, runs)
    return sorted(events, key=lambda event: _PHASES.get(type(event), 0))


def _before(event: Event, start: int) -> Event | None:
    """Return the part of an event that concerns offsets below `start`, or None."""
    match event:
        case LossEvent():
            return None
        case Acknowledged():
            return event if event.base_offset < start else None
        case DeliveryEvent():
            return event if event.next_position <= start else None
        case RoundEnd():
            return event if event.start <= start else None
        case LogStart():
            return event if event.offset <= start else None
        case RepublishEvent():
            return event if event.new_offset < start else None
        case CommitEvent():
            kept = tuple(batch for batch in event.batches if batch.last < start)
            begin, end = min(event.start, start), min(event.high_watermark, start)
            return msgspec.structs.replace(event, start=begin, high_watermark=end, batches=kept)
        case Held():
            kept = tuple(batch for batch in event.batches if batch.last < start)
            high = event.high_watermark
            high = None if high is None else min(high, start)
            return msgspec.structs.replace(event, high_watermark=high, batches=kept)
    return event


def _runs(commits: Sequence[CommitEvent]) -> list[_Run]:
    """Return each broker's contiguous ranges of commits over all incarnations, sorted by start.

    A batch that conflicts with another at the same offsets gets its own range.
    """
    of: dict[int, dict[Batch, None]] = {}
    for commit in commits:
        of.setdefault(commit.broker, {}).update(dict.fromkeys(commit.batches))
    runs: list[_Run] = []
    for broker, batches in of.items():
        current: _Run | None = None
        odd = _ALL_INCARNATIONS
        for batch in sorted(batches, key=lambda batch: (batch.first, batch.last)):
            if current is not None and batch.first < current.end:
                odd -= 1
                runs.append(_Run(broker, odd, batch.first, batch.last + 1, [batch]))
                continue
            if current is None or batch.first > current.end:
                current = _Run(broker, _ALL_INCARNATIONS, batch.first, batch.first, [])
                runs.append(current)
            current.batches.append(batch)
            current.end = batch.last + 1
    return sorted(runs, key=lambda run: run.start)


def _lacking(events: Sequence[Event], runs: Sequence[_Run]) -> Iterator[Missing]:
    """Yield the events that must have occurred but that no writer recorded."""
    if not any(isinstance(event, Requested) for event in events):
        yield Missing("what clients did", 0)
    start = max((event.offset for event in events if isinstance(event, LogStart)), default=0)
    end = 0
    for run in runs:
        if run.start > end and run.start > start:
            yield Missing(f"records committed between {max(end, start)} and {run.start}", 0)
        end = max(end, run.end)
    high = max(
        (event.high_watermark for event in events if isinstance(event, CommitEvent)), default=0
    )
    if high > max(end, start):
        yield Missing(f"records committed between {max(end, start)} and {high}", 0)
    epochs = sorted({event.epoch for event in events if isinstance(event, ElectionEvent)})
    for before, epoch in pairwise(epochs):
        if epoch != before + 1:
            yield Missing(f"leader elections between epochs {before} and {epoch}", 0)
