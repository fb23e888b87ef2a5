"""Builds each partition's history from the clients' records and the brokers' files.

The committed records are known only at the end: they are those in the brokers' files below the high
watermarks. The history therefore lists the commits first, and then the responses to clients, which
must agree with them.

An idempotent client that fails a message starts a new producer epoch. It then resends every
unacknowledged message, in every partition, with new sequence numbers, so no broker can detect the
duplicates. Such a duplicate counts as a separate message, `NAME+EPOCH`, but only if the client has
reported a failure to the application. Likewise, a message that a client without idempotence reports
as resent counts as `NAME+OFFSET`.
"""

from collections.abc import Mapping, Sequence, Set
from pathlib import Path

import msgspec

from orderwire.audit.replicated.history import PartitionEvents
from orderwire.audit.replicated.merge import Noted, merged
from orderwire.demo.evidence import LoggedEvent, ReplicaContents, find, notes_of, partition_folder
from orderwire.trace.replication_events import (
    Acknowledged,
    Batch,
    CommitEvent,
    DeliveryEvent,
    ElectionEvent,
    Event,
    Held,
    OnDisk,
    RepublishEvent,
    Requested,
    Settled,
)

NOT_TOLD = -2
"""Placeholder offset for a message that was acknowledged without one."""
COPY = "+"
"""Separates a message's name from the number of its duplicate."""
UNKNOWN_BROKER = -1
"""The broker of a delivery, because the client does not report which one responded."""


class ProducedMessage(msgspec.Struct):
    """A message passed to a producer, and its delivery report."""

    name: str
    partition: int
    session: str
    acks: int
    sent_s: float
    answered_s: float = 0.0
    offset: int = -1
    error: str = ""
    sent_again: bool = False
    """Whether librdkafka resent it, although the first attempt may have been stored."""


class Moved(msgspec.Struct, frozen=True):
    """A consumer advanced from `position` to `next_position` by reading these records."""

    consumer: str
    partition: int
    position: int
    next_position: int
    records: tuple[tuple[int, str], ...]


class WatermarkSample(msgspec.Struct, frozen=True):
    """A high watermark that a broker reported."""

    partition: int
    broker: int
    life: int
    high_watermark: int


class BrokerLife(msgspec.Struct, frozen=True):
    """A broker's data directory, log file and final high watermarks."""

    broker: int
    folder: Path
    log: Path
    high_watermarks: Mapping[int, int]
    """By partition."""


def histories(
    topic: str,
    topic_id: str,
    partitions: int,
    lives: Sequence[BrokerLife],
    isr: Mapping[int, tuple[int, ...]],
    sent: Sequence[ProducedMessage],
    moved: Sequence[Moved],
    samples: Sequence[WatermarkSample],
    *,
    acks_one_lost: bool,
    prefix: str = "",
    written: Mapping[int, PartitionEvents] | None = None,
    replicas: Mapping[int, Sequence[int]] | None = None,
) -> dict[int, list[Event]]:
    """Return each partition's history; messages are the names that begin with `prefix`.

    The brokers' events come from `written`, the content of their history topic by partition, or
    else from their logs and files. `replicas` is the final assignment; by default, every broker.
    """
    notes = [note for life in lives for note in notes_of(life.log, life.broker)]
    notes.sort(key=lambda note: note.at)
    failed = {_producer_incarnation(one) for one in sent if one.error}
    gave_up = {one.name for one in sent if _producer_incarnation(one) in failed}
    again = {one.name for one in sent if one.sent_again}
    found: dict[int, list[Event]] = {}
    for partition in range(partitions):
        disks = {
            life.broker: find(partition_folder(life.folder, topic_id, partition), prefix)
            for life in lives
            if replicas is None or life.broker in replicas[partition]
        }
        found[partition] = _history(
            _with_copies(disks, gave_up, again),
            {life.broker: life.high_watermarks.get(partition, 0) for life in lives},
            isr[partition],
            [note for note in notes if (note.topic, note.partition) == (topic, partition)],
            [one for one in sent if one.partition == partition],
            [one for one in moved if one.partition == partition],
            [one for one in samples if one.partition == partition],
            acks_one_lost=acks_one_lost,
            written=None
            if written is None
            else written.get(partition, PartitionEvents([], {}, [])),
        )
    return found


def _history(
    disks: Mapping[int, ReplicaContents],
    high_watermarks: Mapping[int, int],
    isr: tuple[int, ...],
    notes: Sequence[LoggedEvent],
    sent: Sequence[ProducedMessage],
    moved: Sequence[Moved],
    samples: Sequence[WatermarkSample],
    *,
    acks_one_lost: bool,
    written: PartitionEvents | None,
) -> list[Event]:
    events: list[Event] = []
    copies = _copies(disks)
    for one in sent:
        events.append(Requested(one.session, (one.name,), one.acks))
        for copy in copies.get(one.name, ()):
            number = copy.rpartition(COPY)[2]
            events.append(Requested(f"{one.session}{COPY}{number}", (copy,), one.acks))
    for note in notes if written is None else ():
        if note.kind == "Elected":
            events.append(ElectionEvent(int(note.fields["epoch"]), note.broker))
        elif note.kind == "Republished" and note.fields.get("duplicate") == "False":
            events.append(RepublishEvent(int(note.fields["new_offset"])))
    for sample in samples:
        high = sample.high_watermark
        events.append(CommitEvent(sample.broker, sample.life, high, high, ()))
    for broker, disk in sorted(disks.items()) if written is None else ():
        high = high_watermarks[broker]
        committed = tuple(each for each in disk.batches if each.last < high)
        events.append(CommitEvent(broker, -1, 0, high, committed))
    places = _first_offsets(disks, high_watermarks)
    at = {offset: name for name, offset in places.items()}
    for one in sent:
        if one.answered_s and not one.error:
            offset = one.offset
            if offset == NOT_TOLD:
                # An idempotent client treats a message as stored once a later one is, and reports
                # no offset for it.
                offset = places.get(one.name, NOT_TOLD)
            name = _named(at.get(offset, ""), one.name)
            events.append(Acknowledged((name,), one.acks, offset))
    events += (
        DeliveryEvent(
            one.consumer,
            UNKNOWN_BROKER,
            one.position,
            one.next_position,
            one.next_position,  # clients keep only the latest high watermark
            tuple((offset, _named(at.get(offset, ""), name)) for offset, name in one.records),
        )
        for one in moved
    )
    for broker, disk in sorted(disks.items()):
        events.append(Held(broker, broker in isr, high_watermarks[broker], _intact_batches(disk)))
    on_disk = frozenset().union(*(disk.messages for disk in disks.values()))
    events.append(OnDisk(on_disk, acks_one_lost))
    events.append(Settled(isr, tuple(sorted(disks)), acks_one_lost))
    if written is None:
        return events
    return merged(events, _with_names_from_disks(disks, written.written), written.holes)


def _with_names_from_disks(
    disks: Mapping[int, ReplicaContents], written: Mapping[str, Sequence[Noted]]
) -> dict[str, list[Noted]]:
    """Give the messages in the history topic their names on disk, which mark duplicates."""
    names = {
        (batch.first, batch.digest): batch.messages
        for disk in disks.values()
        for batch in disk.batches
    }

    def named(noted: Noted) -> Noted:
        event = noted.event
        if not isinstance(event, CommitEvent):
            return noted
        batches = tuple(
            msgspec.structs.replace(
                batch, messages=names.get((batch.first, batch.digest), batch.messages)
            )
            for batch in event.batches
        )
        return Noted(noted.time_ns, msgspec.structs.replace(event, batches=batches))

    return {writer: [named(each) for each in noted] for writer, noted in written.items()}


def _producer_incarnation(one: ProducedMessage) -> tuple[str, ...]:
    """Return the producer that sent a message and, if it has several, its incarnation."""
    return tuple(one.session.split(".")[:2])


def _with_copies(
    disks: Mapping[int, ReplicaContents], gave_up: Set[str], again: Set[str]
) -> dict[int, ReplicaContents]:
    """Rename the duplicates that clients made after a failure or by a resend."""

    def number(disk: ReplicaContents, batch: Batch, name: str) -> int:
        return batch.first if name in again else disk.numbered.get(batch.first, 0)

    first: dict[str, int] = {}
    for disk in disks.values():
        for batch in disk.batches:
            for name in batch.messages:
                this = number(disk, batch, name)
                first[name] = min(first.get(name, this), this)
    copied = gave_up | again

    def renamed(disk: ReplicaContents, batch: Batch) -> Batch:
        names = tuple(
            f"{name}{COPY}{this}"
            if (this := number(disk, batch, name)) > first[name] and name in copied
            else name
            for name in batch.messages
        )
        return batch if names == batch.messages else msgspec.structs.replace(batch, messages=names)

    return {
        broker: msgspec.structs.replace(
            disk, batches=tuple(renamed(disk, batch) for batch in disk.batches)
        )
        for broker, disk in disks.items()
    }


def _copies(disks: Mapping[int, ReplicaContents]) -> dict[str, list[str]]:
    """Return each message's duplicates, in the order of their numbers."""
    found = {name for disk in disks.values() for batch in disk.batches for name in batch.messages}
    copies: dict[str, list[str]] = {}
    for name in sorted((each for each in found if COPY in each), key=_copy_number):
        copies.setdefault(name.partition(COPY)[0], []).append(name)
    return copies


def _copy_number(name: str) -> int:
    return int(name.rpartition(COPY)[2])


def _named(stands: str, name: str) -> str:
    """Return the stored name `stands` if it is this message or its duplicate, else `name`."""
    return stands if stands.partition(COPY)[0] == name else name


def _first_offsets(
    disks: Mapping[int, ReplicaContents], high_watermarks: Mapping[int, int]
) -> dict[str, int]:
    """Return each message's first committed offset."""
    places: dict[str, int] = {}
    best = max(disks, key=lambda broker: high_watermarks[broker])
    for batch in disks[best].batches:
        if batch.last < high_watermarks[best]:
            for offset, name in enumerate(batch.messages, batch.first):
                places.setdefault(name, offset)
    return places


def _intact_batches(disk: ReplicaContents) -> tuple[Batch, ...]:
    """Return the batches without the corrupt one, whose contents cannot be trusted."""
    return tuple(each for each in disk.batches if each.first != disk.damaged)
