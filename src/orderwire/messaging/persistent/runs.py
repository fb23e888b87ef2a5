"""Decodes consecutive records of one stream by comparing their headers with the first one's.

Such records usually differ only in four numbers, their key and their payload. Every other record,
and the first of each run, goes through `decoding`, which makes all decisions.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import force_setattr

from orderwire.messaging.persistent.decoding import Schemas
from orderwire.messaging.samples import JournalCursor, Sample
from orderwire.records.entries import Entry
from orderwire.records.journal import PendingRun, ReaderJournal
from orderwire.records.merge import Merge
from orderwire.records.records import (
    HEADER,
    SCHEMA_HEADER,
    RecordHeader,
    constant_parts,
    decode_header,
    encode_header,
)

_LOG = logging.getLogger(__name__)

RUN_MIN = 16
"""A shorter run does not repay the attempt, so the next one is made after more records."""
_BACKOFF = 4

_DIGIT_0, _DIGIT_9, _MINUS = b"09-"
_TENTH_MAX = (1 << 63) // 10
_Sample: Any = Sample
_Cursor: Any = JournalCursor
_NONE_DROPPED = _NO_INCARNATION = _NO_INDEX = 0
_NO_LIFETIME = _NO_META = _NO_SCHEMA = None
_REPLAYED = True


class _Template:
    """Matches the headers that continue a stream. It accepts only what writers produce."""

    def __init__(self, header: RecordHeader) -> None:
        front, names, trace = constant_parts(header)
        self._front = front.encode()
        """The text before the sequence number."""
        self._names = names.encode()
        """The text between that and the timestamp."""
        self._causes = b"," + encode_header(header.causes) + trace.encode()
        """The text between that and the message's number."""
        self.sequence = header.sequence
        self.stamp = self.number = self.place = 0
        self._text = b""
        """The header that `advance` is parsing."""
        self._at = 0
        """The index of its next byte."""
        self._matches = False
        """Whether it has matched so far."""

    def advance(self, text: bytes) -> bool:
        """Read the next record's header; return whether it matches. If not, the run has ended."""
        self._text = text
        self._at = 0
        self._matches = True
        sequence = self._integer_after(self._front)
        self.stamp = self._integer_after(self._names)
        self.number = self._integer_after(self._causes)
        self.place = self._integer_after(b",")
        is_next = sequence - 1 == self.sequence
        self.sequence = sequence
        return self._matches and is_next and self._at == len(text) - 1 and text.endswith(b"]")

    def _integer_after(self, constant: bytes) -> int:
        text = self._text
        at = self._at + len(constant)
        end = len(text)
        if at >= end or not text.startswith(constant, self._at):
            self._matches = False
            return 0
        negative = text[at] == _MINUS
        if negative:
            at += 1
        first = at
        value = 0
        while at < end and value < _TENTH_MAX:
            byte = text[at]
            if byte < _DIGIT_0 or byte > _DIGIT_9:
                break
            value = 10 * value + (byte - _DIGIT_0)
            at += 1
        if at == first or (text[first] == _DIGIT_0 and (negative or at > first + 1)):
            self._matches = False
        self._at = at
        return -value if negative else value


def decode_runs(
    messages: list[Any],
    decode: Callable[[list[Any]], list[Entry]],
    merge: Merge,
    schemas: Schemas,
    joins: bool,
) -> list[Entry]:
    """Return what `decode` would for records with consecutive offsets. Overwrites `messages`.

    If it `joins`, the records after the first of a run are one entry; see `Entry.preceding`.
    """
    entries: list[Entry] = []
    at = 0
    pause = 0
    while at + RUN_MIN <= len(messages):
        pairs = list(_headers_of(messages[at]) or ())  # `decode` changes the message's list
        decoded = decode([messages[at]])
        entries += decoded
        at += 1
        length = 0
        if decoded and _begins_run(decoded[0], merge):
            length = _add_run(entries, messages, at, pairs, schemas, joins)
            at += length
        if length < RUN_MIN:
            entries += decode(messages[at : at + pause])
            at = at + pause
            pause = _BACKOFF * max(pause, RUN_MIN)
        else:
            pause = 0
    return entries + decode(messages[at:])


def add_to_journal(
    journal: ReaderJournal, samples: Sequence[Sample], stream: int, first: int
) -> None:
    """Add consecutive samples of a stream, and set their cursors."""
    page = journal.page
    index = journal.add(stream, first, first + len(samples) - 1)
    for sequence, sample in enumerate(samples, first):
        force_setattr(sample, "cursor", JournalCursor(page, index, sequence))


def _begins_run(entry: Entry, merge: Merge) -> bool:
    return (
        entry.stream > 0
        and entry.spread is None
        and "*" not in entry.topic
        and entry.sequence > merge.skips_through(entry.stream)
    )


def _add_run(
    entries: list[Entry],
    messages: list[Any],
    start: int,
    pairs: list[Any],
    schemas: Schemas,
    joins: bool,
) -> int:
    """Add the records that continue the last entry, whose Kafka headers were `pairs`."""
    first = entries[-1]
    header = decode_header(pairs[0][1])
    assert header is not None
    template = _Template(header)
    others = pairs[1:]
    schema = others[0][1] if others and others[0][0] == SCHEMA_HEADER else None
    model = first.sample
    topic = model.topic
    source = model.source
    now = model.arrived
    headers = model.headers
    overhead = first.size - len(model.data) - len(model.key or b"") - 2 * len(pairs[0][1])
    kind = type(messages[start])
    pending = PendingRun()
    value_of = kind.value
    key_of = kind.key
    header_name = HEADER
    samples: list[Sample] = []
    total = 0
    for at in range(start, len(messages)):
        message = messages[at]
        found = _headers_of(message)
        if found is None or len(found) != len(pairs) or (others and found[1:] != others):
            break
        name, text = found[0]
        data = value_of(message)
        if name != header_name or text is None or data is None or not template.advance(text):
            break
        key = key_of(message)
        messages[at] = None  # frees it while it is in the cache, and before a garbage collection
        number = template.number
        stamp = template.stamp
        place = template.place
        sample = _Sample(
            topic,
            data,
            source,
            number,
            stamp,
            now,
            now,
            _NONE_DROPPED,
            place,
            _NO_LIFETIME,
            key,
            headers,
            _REPLAYED,
            _NO_META,
            _NO_SCHEMA,
            _NO_INCARNATION,
            _Cursor(pending, _NO_INDEX, template.sequence) if joins else None,
        )
        if schema:
            schemas.attach(sample, schema)
        samples.append(sample)
        size = overhead + 2 * len(text) + len(data) + (0 if key is None else len(key))
        total += size
        if not joins:
            entries.append(_successor(first, len(samples), sample, size))
    if joins and samples:
        entries.append(_successor(first, len(samples), samples[-1], total))
        entries[-1].preceding = samples[:-1]
    return len(samples)


def _successor(first: Entry, distance: int, sample: Sample, size: int) -> Entry:
    return Entry(
        first.stream,
        first.sequence + distance,
        first.topic,
        first.source,
        sample.stamp,
        first.causes,
        size,
        first.offset + distance,
        sample,
        group=first.group,
    )


def _headers_of(message: Any) -> list[Any] | None:
    try:
        pairs: list[Any] | None = message.headers()
    except (UnicodeDecodeError, SystemError):
        message.set_headers([])  # a second call would return a partly filled list
        _LOG.warning(
            "ignoring the headers at offset %d of %r: a name is not UTF-8",
            message.offset(),
            message.topic(),
        )
        return None
    return pairs
