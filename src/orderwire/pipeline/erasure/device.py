"""Which rows, keys and topics belong to a device."""

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import names as bridged
from orderwire.pipeline.decoding.formats.tags.columns import READING, is_tag_table
from orderwire.pipeline.erasure import messages
from orderwire.pipeline.erasure.fields import Match
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.arrays import as_mask, where
from orderwire.pipeline.log.names import has_wildcard, matcher
from orderwire.pipeline.storage.tables import is_undecoded
from orderwire.records.names import kafka_name, parse_shared, split_key, topic_name

Keys = Mapping[str, set[bytes]]
"""Record keys by Kafka topic."""
_METADATA = ("_topic", "_topic_name", "_stream_topic", "_key", "_key_json")
_RAW = "_raw"
"""It has the records with a value that no column holds."""


class Device:
    """The device to erase. A record belongs to it if any key, topic or field matches."""

    def __init__(
        self, keys: Sequence[str], topics: Sequence[str], fields: Sequence[tuple[str, str]]
    ) -> None:
        """`fields` pairs columns, such as `meta.serial`, with values. Raises OptionError."""
        if not (keys or topics or fields):
            raise OptionError(
                "name the device with --key, --topic or --match, or give --readings or --before"
            )
        if not all((*keys, *topics, *(text for pair in fields for text in pair))):
            raise OptionError("a key, topic, column or value is empty; fill it in or leave it out")
        self.matches = [Match(*each) for each in fields]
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

    def may_be_in(self, file: Mapping[str, Any]) -> bool:
        """Return False if the statistics in a file's entry show that it has none of the rows."""
        return True

    def columns(self, schema: pa.Schema) -> pa.Schema:
        """Return the columns that `rows` needs."""
        if is_undecoded(schema):
            return pa.schema(field for field in schema if field.name in ("topic", "key", "value"))
        wanted = {*_METADATA, _RAW} if self.matches else set(_METADATA)
        if is_tag_table(schema.names):
            wanted |= {*READING.fields, *messages.COLUMNS}
        return pa.schema(
            field
            for field in schema
            if field.name in wanted or any(match.needs(field) for match in self.matches)
        )

    def rows(self, rows: pa.Table, more_keys: Keys) -> np.ndarray:
        """Return which rows are the device's, or have one of `more_keys`. Raises LakeError."""
        found = np.zeros(len(rows), bool)
        for mask in self._conditions(rows, more_keys):
            found |= mask
        return found

    def _conditions(self, rows: pa.Table, more_keys: Keys) -> Iterator[np.ndarray]:
        if is_undecoded(rows.schema):
            for match in self.matches:
                yield match.in_payloads(rows["value"], at_any_depth=True)
            rows = pa.table({"_topic": rows["topic"], "_key": rows["key"]})
        present = rows.schema.names
        for column in ("_topic", "_topic_name", "_stream_topic"):
            if self._topics and column in present:
                yield where(rows[column], self.has_topic)
        if self._topics and is_tag_table(present):
            yield where(rows["topic"], lambda topic: self.has_topic(bridged.topic_name(topic)))
        if "_key_json" in present:
            yield as_mask(pc.is_in(rows["_key_json"], pa.array(self._keys, pa.string())))
        if "_key" in present:
            keys = rows["_key"].cast(pa.large_binary())
            yield as_mask(pc.is_in(keys, pa.array(map(os.fsencode, self._keys), keys.type)))
            if self._topics:
                yield where(keys, self._is_shared_key)
            for topic, own in more_keys.items():
                is_own = pc.is_in(keys, pa.array(own))
                yield as_mask(pc.and_(pc.equal(rows["_topic"], topic), is_own))
        for match in self.matches:
            yield from match.in_columns(rows)
            if _RAW in present and rows[_RAW].type == pa.binary():
                yield match.in_payloads(rows[_RAW], at_any_depth=False)

    def _is_shared_key(self, key: bytes) -> bool:
        """In a shared Kafka topic, each key begins with the record's own topic."""
        name = split_key(key)[0]
        return "/" in name and self.has_topic(name)


def _with_stars(pattern: str) -> str:
    """Replace MQTT's wildcards, so that `matcher` does not also try a regular expression."""
    return "/".join({"+": "*", "#": "**"}.get(level, level) for level in pattern.split("/"))


def _spellings(topic: str) -> set[str]:
    names = {topic, bridged.topic_name(topic), bridged.topic_name(topic.removeprefix("/"))}
    return names | set(map(kafka_name, names))
