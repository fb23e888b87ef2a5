"""Which rows, keys and topics belong to a device."""

import json
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.kernel import names as bridged
from orderwire.persistence.names import kafka_name, parse_shared, split_key, topic_name
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.source.names import has_wildcard, matcher

Keys = Mapping[str, set[bytes]]
"""Record keys by Kafka topic."""
_METADATA = ("_topic", "_topic_name", "_stream_topic", "_key", "_key_json")


class Device:
    """A record belongs to it if any key, topic or field matches."""

    def __init__(
        self, keys: Sequence[str], topics: Sequence[str], fields: Sequence[tuple[str, str]]
    ) -> None:
        """`fields` pairs columns, such as `meta.serial`, with values. Raises OptionError."""
        if not (keys or topics or fields):
            raise OptionError("name the device with --key, --topic or --match")
        if not all((*keys, *topics, *(text for pair in fields for text in pair))):
            raise OptionError("a key, topic, column or value is empty; fill it in or leave it out")
        self.fields = fields
        self._keys = keys
        self._patterns = [matcher(_with_stars(each)) for each in topics if has_wildcard(each)]
        self._topics = {spelling for each in topics for spelling in _spellings(each)}

    def has_topic(self, topic: str) -> bool:
        """Return whether a Kafka topic, an Orderwire topic or a bag's topic is the device's."""
        if parse_shared(topic):  # a writer's pattern, which may cover other devices
            return False
        name = topic.removeprefix("/") if "/" in topic else topic_name(topic)
        if topic in self._topics or name in self._topics:
            return True
        return any(matches(topic, name) for matches in self._patterns)

    def covers(self, name: str) -> bool:
        """Like `has_topic`, but also true for a pattern whose topics are all the device's."""
        shared = parse_shared(name)
        pattern = shared[0] if shared else name
        deep = "/".join("*" * bridged.LEVELS_MAX)
        return all(self.has_topic(pattern.replace("**", levels)) for levels in ("*", deep))

    def columns(self, schema: pa.Schema) -> pa.Schema:
        """Return the columns that `rows` needs."""
        wanted = {"topic", "key", "value"} if is_undecoded(schema) else set(_METADATA)
        wanted.update(part for name, _ in self.fields for part in (name, name.partition(".")[0]))
        return pa.schema(field for field in schema if field.name in wanted)

    def rows(self, rows: pa.Table, more_keys: Keys) -> np.ndarray:
        """Return which rows are the device's, or have one of `more_keys`. Raises OptionError."""
        found = np.zeros(len(rows), bool)
        for matches in self._conditions(rows, more_keys):
            found |= np.asarray(matches.fill_null(False))
        return found

    def _conditions(self, rows: pa.Table, more_keys: Keys) -> Iterator[pa.ChunkedArray]:
        if is_undecoded(rows.schema):
            for column, value in self.fields:
                yield pc.match_substring_regex(rows["value"], _json_field(column, value))
            rows = pa.table({"_topic": rows["topic"], "_key": rows["key"]})
        present = rows.schema.names
        for column in ("_topic", "_topic_name", "_stream_topic"):
            if self._topics and column in present:
                yield _where(rows[column], self.has_topic)
        if "_key_json" in present:
            yield pc.is_in(rows["_key_json"], pa.array(self._keys, pa.string()))
        if "_key" in present:
            keys = rows["_key"].cast(pa.large_binary())
            yield pc.is_in(keys, pa.array(map(os.fsencode, self._keys), keys.type))
            if self._topics:
                yield _where(keys, self._is_shared_key)
            for topic, own in more_keys.items():
                yield pc.and_(pc.equal(rows["_topic"], topic), pc.is_in(keys, pa.array(own)))
        for column, value in self.fields:
            if (values := field_of(rows, column)) is not None:
                yield pc.equal(_as_text(values, column), value)

    def _is_shared_key(self, key: bytes) -> bool:
        """In a shared Kafka topic, each key begins with the record's own topic."""
        name = split_key(key)[0]
        return "/" in name and self.has_topic(name)


def is_undecoded(schema: pa.Schema) -> bool:
    """Return whether rows are whole records, as raw messages and dead letters are."""
    names = set(schema.names)
    has_record = "_topic" not in names and {"topic", "key", "value"} <= names
    return has_record and bool(schema.field("value").type == pa.binary())


def field_of(rows: pa.Table, column: str) -> pa.ChunkedArray | None:
    """Return a column, or a field that dots lead to; None if there is none."""
    first, *inner = [column] if column in rows.schema.names else column.split(".")
    if first not in rows.schema.names:
        return None
    values = rows[first]
    for name in inner:
        if not pa.types.is_struct(values.type) or values.type.get_field_index(name) < 0:
            return None
        values = pc.struct_field(values, [values.type.get_field_index(name)])
    return values


def _as_text(values: pa.ChunkedArray, column: str) -> pa.ChunkedArray:
    try:
        return values.cast(pa.string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
        raise OptionError(
            f"column {column} has type {values.type}; match a column of text or numbers"
        ) from None


def _with_stars(pattern: str) -> str:
    """Replace MQTT's wildcards, so that `matcher` does not also try a regular expression."""
    return "/".join({"+": "*", "#": "**"}.get(level, level) for level in pattern.split("/"))


def _spellings(topic: str) -> set[str]:
    names = {topic, bridged.topic_name(topic), bridged.topic_name(topic.removeprefix("/"))}
    return names | set(map(kafka_name, names))


def _where(values: pa.ChunkedArray, accepts: Callable[[Any], bool]) -> pa.ChunkedArray:
    accepted = filter(accepts, values.unique().drop_null().to_pylist())
    return pc.is_in(values, pa.array(accepted, values.type))


def _json_field(column: str, value: str) -> bytes:
    """Return an expression for a field in JSON, which may be invalid elsewhere."""

    def quoted(text: str) -> str:
        return "|".join(re.escape(json.dumps(text, ensure_ascii=each)) for each in (False, True))

    name = f"{quoted(column)}|{quoted(column.rpartition('.')[2])}"
    return rf"({name})\s*:\s*({quoted(value)}|{re.escape(value)}\s*([,}}]|$))".encode()
