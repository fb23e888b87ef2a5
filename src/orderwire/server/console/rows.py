"""How a message is shown and filtered, whether it comes from the log or from a writer."""

import codecs
import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS
from orderwire.base.names import decode
from orderwire.base.parsing import UNREADABLE
from orderwire.records.names import parse_shared, split_key
from orderwire.records.records import (
    HEADER,
    RESERVED_HEADERS,
    Cause,
    RecordHeader,
    correction_of,
    decode_header,
    in_record_time,
    series_of,
)
from orderwire.records.schemas import Schema, SchemaError, jsonable
from orderwire.server.console.polling import Row

VALUE_BYTES_MAX = 16 << 10
FIELD_BYTES_MAX = 1 << 10
"""How much of a value, and of a key or header, is shown."""
DECODED_BYTES_MAX = 1 << 20
"""Larger values are not decoded."""
HEADERS_MAX = 64
CAUSES_MAX = 64

_UNDECODED = (*UNREADABLE, SchemaError, ModuleNotFoundError)
_CONTROLS = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_PUNCTUATION = frozenset("{}[]:,")
_TOKENS = re.compile(r"[]{}[:,]|[^]{}[:,\s]+")

Headers: TypeAlias = Sequence[tuple[str, bytes | None]]
SchemaOf: TypeAlias = Callable[[Headers], Schema | None]


class SearchText:
    """Text to find in any case. Spaces around JSON's punctuation do not count."""

    def __init__(self, text: str) -> None:
        tokens = _TOKENS.findall(text.casefold())
        pieces = [re.escape(each) for each in tokens[:1]]
        for before, after in pairwise(tokens):
            is_between_words = before not in _PUNCTUATION and after not in _PUNCTUATION
            pieces += r"\s+" if is_between_words else r"\s*", re.escape(after)
        self._search = re.compile("".join(pieces)).search
        self._binary = b""
        with suppress(ValueError):
            self._binary = bytes.fromhex(text)

    def is_in(self, data: bytes) -> bool:
        """Whether the data has the text, or is shown as hex and has these bytes."""
        if self._search(data.decode(errors="replace").casefold()):
            return True
        return bool(self._binary) and self._binary in data and _text_of(data, final=True) is None


class Content(NamedTuple):
    """What a writer put into a message."""

    key: bytes | None
    value: bytes | None
    headers: Headers
    schema: Schema | None = None
    size: int = 0
    """Of the whole value, if `value` is only its beginning."""

    def has_text(self, wanted: SearchText) -> bool:
        """Whether the key, the value or one of the writer's headers has it, as stored or shown."""
        parts = [self.key, self.value]
        if self.key and b"%" in self.key:  # it may begin with an MQTT topic
            parts.append(decode(split_key(self.key)[0]).encode())
        for name, value in self.headers:
            if name.partition(".")[0] not in RESERVED_HEADERS:
                parts += name.encode(), value
        if self.schema is not None or b"\\u" in (self.value or b""):
            with suppress(*_UNDECODED):
                parts.append(self._as_json(normalised=True))
        return any(map(wanted.is_in, filter(None, parts)))

    def row(self) -> Row:
        """Return the beginnings of all parts, and the decoded value."""
        return {
            "key": _preview(self.key, FIELD_BYTES_MAX),
            "value": _preview(self.value, VALUE_BYTES_MAX, self.size),
            "decoded": self._decoded(),
            "header_count": len(self.headers),
            "headers": [
                (name[:FIELD_BYTES_MAX], _preview(value, FIELD_BYTES_MAX))
                for name, value in self.headers[:HEADERS_MAX]
            ],
        }

    def parsed(self) -> Any:
        """Internal: return the value by its schema, as JSON or as text, or else None."""
        value = self.value
        if value is None or not self.size <= len(value) <= DECODED_BYTES_MAX:
            return None
        if self.schema is not None and self.schema.encoding != "json":
            try:
                return self.schema.decode(value)
            except _UNDECODED:
                return None
        text = value.decode("utf-8-sig", errors="replace")
        try:
            return json.loads(text)  # accepts NaN, unlike msgspec
        except (ValueError, RecursionError):
            return text

    def _as_json(self, *, normalised: bool = False) -> bytes | None:
        value = self.value
        if value is None or not self.size <= len(value) <= DECODED_BYTES_MAX:
            return None
        if self.schema is not None and self.schema.encoding != "json":
            return msgspec.json.encode(jsonable(self.schema.decode(value)))
        if normalised:
            return msgspec.json.encode(msgspec.json.decode(value))
        return value if value.lstrip()[:1] in (b"{", b"[") else None  # keeps numbers as written

    def _decoded(self) -> Row | None:
        name = None if self.schema is None else f"{self.schema.name} ({self.schema.encoding})"
        try:
            if (text := self._as_json()) is None:
                return None
            indented = msgspec.json.format(text, indent=2).decode()
        except _UNDECODED as error:
            return {"schema": name, "error": str(error)} if name else None
        cut = len(indented) > VALUE_BYTES_MAX
        return {"schema": name, "text": indented[:VALUE_BYTES_MAX], "cut": cut}


def headers_of(record: Any) -> Headers:
    """Return a Kafka record's headers."""
    try:
        return record.headers() or []
    except (UnicodeDecodeError, SystemError):
        return [("(a header name is not UTF-8)", None)]


def content_of(record: Any, schema_of: SchemaOf) -> Content:
    """Return the content of a Kafka record."""
    headers = headers_of(record)
    return Content(record.key(), record.value(), headers, schema_of(headers) if headers else None)


def sample_header(record: Any, containing: bytes = b"") -> RecordHeader | None:
    """Return the header of a persistent sample, unless its encoding lacks `containing`."""
    headers = headers_of(record)
    if not headers or headers[0][0] != HEADER or containing not in (headers[0][1] or b""):
        return None
    header = decode_header(headers[0][1])
    if header and (correction_ns := correction_of(headers[0][1])):
        listed = listed_causes(header)
        marker = header.causes[len(listed) :]
        header.causes = in_record_time(listed, header.stamp, correction_ns) + marker
    return header if header and header.belongs(record.topic(), record.partition()) else None


def listed_causes(header: RecordHeader) -> tuple[Cause, ...]:
    """Return a header's causes without the marker of a series."""
    is_in_series = series_of(header.stream, header.causes) is not None
    return header.causes[:-1] if is_in_series else header.causes


def shared_topic_of(record: Any) -> str:
    """Return the topic of a sample in a shared Kafka topic, and "" for any other record."""
    header = sample_header(record, b"*")
    return split_key(record.key())[0] if header and parse_shared(header.topic) else ""


def record_row(record: Any, schema_of: SchemaOf) -> Row:
    """Return the row of a Kafka record."""
    time_ms = record.timestamp()[1]
    row: Row = content_of(record, schema_of).row() | {
        "kafka_topic": record.topic(),
        "partition": record.partition(),
        "offset": record.offset(),
        "time_ms": time_ms if time_ms >= 0 else None,
        "sample": None,
    }
    if (header := sample_header(record)) is not None:
        causes = listed_causes(header)
        row["sample"] = {
            "topic": shared_topic_of(record) or header.topic,
            "writer": header.source[:FIELD_BYTES_MAX],
            "stream": f"{header.stream:x}",
            "sequence": header.sequence,
            "cause_count": len(causes),
            "causes": [
                {"topic": each.topic, "sequence": each.sequence, "time_ms": each.stamp // NS_PER_MS}
                for each in causes[-CAUSES_MAX:]
            ],
        }
        if shared_topic_of(record):
            row["key"] = _preview(split_key(record.key())[1], FIELD_BYTES_MAX)
        if len(causes) < len(header.causes):
            row["sample"]["in_series"] = True
    return row


def _preview(data: bytes | None, limit: int, size: int = 0) -> Row | None:
    """Return the first bytes as text if they are printable UTF-8, otherwise as hex."""
    if data is None:
        return None
    head = data[:limit]
    preview = {"size": size or len(data), "shown": len(head)}
    text = _text_of(head, final=len(data) <= limit)
    return preview | ({"hex": head.hex()} if text is None else {"text": text})


def _text_of(data: bytes, *, final: bool) -> str | None:
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(data, final)
    except UnicodeDecodeError:
        return None
    return None if _CONTROLS.search(text) else text
