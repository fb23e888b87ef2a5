"""Converts fetched Kafka records to the entries of a `Merge`."""

import logging
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Protocol

from orderwire.base import NS_PER_MS, Instant
from orderwire.messaging.samples import NO_HEADERS, TOMBSTONE, Headers, Sample
from orderwire.records.enrolled import alias_of, believed_stream_name, is_own, owner_of
from orderwire.records.entries import Entry
from orderwire.records.merge import ENTRY_BYTES, Merge
from orderwire.records.names import split_key
from orderwire.records.records import (
    CORRECTED_END,
    GROUP_HEADER,
    HEADER,
    PARTITION,
    RESERVED_HEADERS,
    SCHEMA_HEADER,
    Cause,
    SpreadHeader,
    correction_of,
    decode_header,
    decode_header_cached,
)

_LOG = logging.getLogger(__name__)


class Schemas(Protocol):
    """Looks up the schemas that records refer to."""

    def attach(self, sample: Sample, header: bytes) -> None:
        """Set a new sample's schema from its `SCHEMA_HEADER`."""


def entries_of(
    messages: Sequence[Any],
    merge: Merge,
    matches: Callable[[str], bool],
    plain_stream: int,
    plain_topic: str,
    now: Instant,
    schemas: Schemas | None = None,
) -> list[Entry]:
    """Decode records of one partition. Plain records are skipped if `plain_topic` is empty.

    An entry has no sample if its stream is shared and its topic is not wanted.
    """
    entries: list[Entry] = []
    if not messages:
        return entries
    log, partition = messages[0].topic(), messages[0].partition()
    home, plain_source = log if partition == PARTITION else None, f"kafka:{log}:{partition}"
    stream, topic, source, wanted, skipped = 0, "", "", False, 0.0  # of the current run
    if (owner := owner_of(log)) is not None:
        plain_topic = alias_of(owner)
    narrow = True
    causes: tuple[Cause, ...] = ()
    for message in messages:
        header, size, correction_ns = None, ENTRY_BYTES, 0
        try:
            pairs = message.headers()
        except (UnicodeDecodeError, SystemError):
            pairs = None
            _LOG.warning(
                "ignoring the headers at offset %d of %r: a name is not UTF-8",
                message.offset(),
                log,
            )
        if pairs and pairs[0][0] == HEADER:
            encoded = pairs.pop(0)[1] or b""
            header = decode_header_cached(encoded) if causes else decode_header(encoded)
            size += 2 * len(encoded)
        offset = message.offset()
        spread = None
        if isinstance(header, SpreadHeader):
            spread = header.spread
        if header is None or header.kafka_topic != (home if spread is None else log):
            if not plain_topic:
                continue
            stream, topic, source = plain_stream, plain_topic, plain_source
            sequence, causes, number, place = offset + 1, (), offset, 0
            stamp = message.timestamp()[1] * NS_PER_MS
            latest = stamp + NS_PER_MS - 1
        else:
            if owner is not None:
                header.source, header.topic = owner, believed_stream_name(owner, header.topic)
            sequence = header.sequence
            if header.stream != stream or header.topic != topic or (spread is None) != narrow:
                narrow = spread is None
                stream, topic, source = header.stream, header.topic, header.source
                wanted, skipped = matches(topic), merge.skips_through(stream, not narrow)
            elif wanted and sequence <= skipped and sequence > entries[-1].sequence:
                entries[-1].sequence, entries[-1].spread = sequence, spread
                continue
            if not wanted:
                continue
            causes, number, place = header.causes, header.number, header.place
            stamp = latest = header.stamp
            if encoded.endswith(CORRECTED_END):
                correction_ns = correction_of(encoded)
        data, key, headers, meta = message.value(), message.key(), NO_HEADERS, None
        if data is None:
            data, meta = b"", TOMBSTONE
        schema, group = None, b""
        if pairs and pairs[0][0] == SCHEMA_HEADER:
            schema = pairs.pop(0)[1]
        if pairs and pairs[0][0] == GROUP_HEADER:
            group = pairs.pop(0)[1] or b""
        name = topic
        if "*" in topic:
            name, key = split_key(key)
            if owner is not None and not is_own(owner, name):
                _warn_of_false_names(log, owner)
                name = ""
            if not (name and matches(name)):
                ordering = stream, sequence, topic, source, latest, causes, size, offset
                entry = Entry(*ordering, None, spread, correction_ns=correction_ns, group=group)
                entries.append(entry)
                continue
        if key is not None:
            size += len(key)
        if pairs:
            headers = Headers({k: v or b"" for k, v in pairs if k not in RESERVED_HEADERS})
            size += sum(map(len, headers.values()))
        sample = Sample(
            name, data, source, number, stamp, now, now, 0, place, None, key, headers, True, meta
        )
        if schema and schemas is not None:
            schemas.attach(sample, schema)
        size += len(data)
        entry = Entry(stream, sequence, topic, source, latest, causes, size, offset, sample, spread)
        entry.correction_ns = correction_ns
        entry.group = group
        entries.append(entry)
    return entries


@lru_cache(1_024)
def _warn_of_false_names(log: str, owner: str) -> None:
    _LOG.warning("skipping records of %s with names outside %r; is its login stolen?", log, owner)
