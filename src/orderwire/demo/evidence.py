"""Reads the brokers' data files, without broker code, and the replica events in their logs."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from orderwire.trace.kafka_batches import HEADER, batches_of, names_in
from orderwire.trace.replication_events import Batch

_SEGMENT = re.compile(r"\d{20}\.log")
_EVENT_LINE = re.compile(r"^(\S+ \S+) \w+ (\S+)-(\d+): (\w+)\((.*)\)$")
_FIELD = re.compile(r"(\w+)=(-?\w+|'[^']*')")


class LoggedEvent(msgspec.Struct, frozen=True):
    """A replica event, parsed from one line of a broker's log."""

    at: str
    broker: int
    topic: str
    partition: int
    kind: str
    fields: dict[str, str]


class ReplicaContents(msgspec.Struct, frozen=True):
    """The contents of one replica's files."""

    batches: tuple[Batch, ...]
    """The batches of the main log, up to the first incomplete one."""
    damaged: int | None
    """The offset of the first batch that fails its checksum."""
    messages: frozenset[str]
    """The message names found in any file of the folder, whatever its format."""
    numbered: dict[int, int] = {}
    """The producer epoch of each idempotent batch, by the batch's first offset."""


def partition_folder(broker: Path, topic_id: str, partition: int) -> Path:
    """Return a partition's folder within a broker's data directory."""
    return broker / "topics" / topic_id / str(partition)


def segments(folder: Path) -> list[Path]:
    """The main log's files, in order."""
    return sorted(path for path in folder.glob("*.log") if _SEGMENT.fullmatch(path.name))


def find(folder: Path, prefix: str = "") -> ReplicaContents:
    """Read a partition's folder. Its broker must be stopped, or not be writing."""
    batches: list[Batch] = []
    damaged: int | None = None
    numbered: dict[int, int] = {}
    for path in segments(folder):
        data = path.read_bytes()
        for at, _, batch, good in batches_of(data, prefix):
            *_, producer_id, producer_epoch, _, _ = HEADER.unpack_from(data, at)
            if producer_id >= 0:
                numbered[batch.first] = producer_epoch
            if not good and damaged is None:
                damaged = batch.first
            batches.append(batch)
    names = {name for batch in batches for name in batch.messages}
    for path in folder.glob("*"):
        names.update(names_in(path.read_bytes(), prefix))
    return ReplicaContents(tuple(batches), damaged, frozenset(names), numbered)


def notes_of(log: Path, broker: int) -> Iterator[LoggedEvent]:
    """Yield the replica events in a broker's log, in order."""
    for line in log.read_text(errors="replace").splitlines():
        match = _EVENT_LINE.match(line)
        if match is not None:
            at, topic, partition, kind, rest = match.groups()
            fields = {name: value.strip("'") for name, value in _FIELD.findall(rest)}
            yield LoggedEvent(at, broker, topic, int(partition), kind, fields)


def folder_name(topic_id: Any) -> str:
    """Return the name of a topic's folder, given librdkafka's topic id."""
    word = (1 << 64) - 1
    upper, lower = topic_id.get_most_significant_bits(), topic_id.get_least_significant_bits()
    return f"{upper & word:016x}{lower & word:016x}"
