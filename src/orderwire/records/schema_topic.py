"""Schemas in the log: each record refers to one by its id, and a compacted topic defines them.

A bridge stores a sample before it has the definition of its type. That record's schema has only a
name, and its `TYPE_HASH_HEADER` says which definition it awaits. Any logged definition with that
hash serves. A ticket is the key under which the bridge logs the definition.
"""

import contextlib
import importlib
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec

from orderwire.base.extras import optional_imports
from orderwire.base.parsing import UNREADABLE
from orderwire.kafka.clients.reader import WHOLE, KafkaReader, key_of
from orderwire.records.enrolled import owner_of
from orderwire.records.names import kafka_name
from orderwire.records.records import ARRAY_SCHEMA, SCHEMA_HEADER, TYPE_HASH_HEADER, TYPE_TICKET
from orderwire.records.rights import DENIED
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.type_hashes import TYPE_HASH

SCHEMAS_TOPIC = "_orderwire_schemas"
"""Key: `Schema.id` or a ticket; value: the result of `encode_schema`."""
ARRAY = Schema("numpy.ndarray", "npy")
READ_S = 10.0
"""Maximum wait for the next response while reading the schemas."""
_ENDS = ("UNKNOWN_TOPIC_OR_PART", DENIED)
_UNREQUESTED_BYTES_MAX = 16 << 20
"""Limit on the schemas of enrolled sources that are cached before a record needs them."""

REFERENCE_PREFIX = b'{"$id":"urn:orderwire:1:'
ID_DIGITS = 32
_REFERENCE = re.compile(re.escape(REFERENCE_PREFIX) + rb'([0-9a-f]{%d})"' % ID_DIGITS)
_decode = msgspec.msgpack.Decoder(tuple[Literal[1], Schema]).decode
AWAITED_PATTERN = rf"{TYPE_HASH}|{re.escape(TYPE_TICKET)}[0-9a-f]{{32}}"
"""The values of `TYPE_HASH_HEADER` that identify a definition which may be logged later."""
_AWAITED = re.compile(AWAITED_PATTERN.encode())


class Awaited(NamedTuple):
    """The definition that a record lacks."""

    name: str
    identity: str
    """A type hash or a ticket."""


def awaited_by(schema: Schema | None, type_header: bytes | None) -> Awaited | None:
    """Return what a record with this schema and this `TYPE_HASH_HEADER` awaits, if anything."""
    if schema is None or schema.schema_encoding or schema.encoding != "cdr":
        return None
    if not type_header or not _AWAITED.fullmatch(type_header):
        return None
    return Awaited(schema.name, type_header.decode())


def schemas_topic(kafka_topic: str) -> str:
    """Return where the writers of a Kafka topic store their schemas.

    An enrolled source has its own, because compaction would let it erase the schemas of others.
    """
    owner = owner_of(kafka_topic)
    return SCHEMAS_TOPIC if owner is None else f"{SCHEMAS_TOPIC}.{kafka_name(owner)}"


def is_schemas_topic(kafka_topic: str) -> bool:
    """Return whether a Kafka topic holds schemas."""
    return kafka_topic.partition(".")[0] == SCHEMAS_TOPIC


def encode_schema(schema: Schema) -> bytes:
    """Return a record value: the format version and the schema, in MessagePack."""
    return msgspec.msgpack.encode((1, schema))


def reference(schema: Schema) -> bytes:
    """Return a `SCHEMA_HEADER` value: a JSON Schema that has only an id."""
    return REFERENCE_PREFIX + schema.id.encode() + b'"}'


def reference_of(header: bytes | None) -> str | None:
    """Return the id in a `SCHEMA_HEADER` value.

    Release 0.2.0 wrote a JSON Schema without an id. Up to 0.8.0, one may follow the id.
    """
    match = _REFERENCE.match(header or b"")
    return None if match is None else match[1].decode()


class LogSchemas:
    """Reads schemas from the brokers on demand, and caches them. Its methods block.

    Args:
        settings: librdkafka properties, or a function that creates a reader.
    """

    def __init__(self, settings: Mapping[str, Any] | Callable[[], KafkaReader]) -> None:
        self._connect = settings if callable(settings) else partial(KafkaReader, dict(settings))
        self.known: dict[str, Schema] = {}
        """By `Schema.id`."""
        self.missing: set[str] = set()
        """Writers store a schema before its records, so these are not looked up again."""
        self.denied: set[str] = set()
        """The topics that may have `missing` schemas, and that this client may not read."""
        self.late: dict[Awaited, Schema] = {}
        """The definitions that have been found for records which lack one."""
        self.undefined: set[Awaited] = set()
        """These are not looked up again until the caller removes them."""
        self._unrequested_bytes = 0
        """The size of the schemas read outside `SCHEMAS_TOPIC` that no caller had requested."""
        self._unlisted: set[str] = set()
        """The topics that the brokers did not list, and whose access has been checked already."""

    def of(self, headers: Iterable[tuple[str, bytes | None]] | None) -> Schema | None:
        """Return the schema of a record with these headers. Raises `SchemaError`."""
        values = dict(reversed(list(headers or ())))
        schema = self.of_header(values.get(SCHEMA_HEADER))
        return schema and self.defined(schema, values.get(TYPE_HASH_HEADER))

    def defined(self, schema: Schema, type_header: bytes | None) -> Schema:
        """Return the definition that a record awaits, or else its own schema.

        Raises:
            SchemaError: The brokers did not respond.
        """
        if (awaited := awaited_by(schema, type_header)) is None:
            return schema
        self.load_late([awaited])
        return self.late.get(awaited, schema)

    def load_late(self, awaited: Iterable[Awaited]) -> None:
        """Add these definitions to `late` or `undefined`. Raises `SchemaError`."""
        if wanted := self.unsought(awaited):
            self.load((), wanted)

    def unsought(self, awaited: Iterable[Awaited]) -> set[Awaited]:
        """Return the definitions for which `load_late` would contact the brokers."""
        return {each for each in awaited if each not in self.late} - self.undefined

    def of_header(self, value: bytes | None) -> Schema | None:
        """Return the schema that a value of `SCHEMA_HEADER` refers to; see also `defined`."""
        if not value:
            return None
        if (schema_id := reference_of(value)) is not None:
            return self.get(schema_id)
        if value == ARRAY_SCHEMA:
            return ARRAY
        return Schema(
            name="", encoding="json", schema_encoding="jsonschema", definition=bytes(value)
        )

    def needs_request(self, schema_id: str) -> bool:
        """Return whether `get` would contact the brokers."""
        return schema_id not in self.known and schema_id not in self.missing

    def get(self, schema_id: str) -> Schema | None:
        """Return a schema, or None if the log lacks it or this client may not read it.

        Raises:
            SchemaError: The brokers did not respond.
        """
        if self.needs_request(schema_id):
            self.load([schema_id])
        return self.known.get(schema_id)

    def load(self, schema_ids: Iterable[str], awaited: Collection[Awaited] = ()) -> None:
        """Read the schemas topics until these schemas are known. Raises `SchemaError`."""
        with optional_imports():
            import confluent_kafka as kafka

        wanted = set(schema_ids)
        late = set(awaited)
        reader = self._connect()
        try:
            listed = set(reader.consumer.list_topics(timeout=READ_S).topics)
            self._read(reader, filter(is_schemas_topic, listed), wanted, late)
            unlisted = set(map(schemas_topic, listed)) - listed
            if wanted - self.known.keys():
                self._find_hidden(reader.consumer, unlisted)
        except kafka.KafkaException as failure:
            raise SchemaError(f"cannot read {SCHEMAS_TOPIC}: {failure.args[0].str()}") from None
        finally:
            reader.close()
        self.missing |= wanted - self.known.keys()
        self.undefined |= late

    def _find_hidden(self, consumer: Any, unlisted: set[str]) -> None:
        for name in unlisted - self._unlisted:
            error = consumer.list_topics(name, READ_S).topics[name].error
            if error is not None and error.name() == DENIED:
                self.denied.add(name)
        self._unlisted = unlisted

    def _read(
        self, reader: KafkaReader, topics: Iterable[str], wanted: set[str], late: set[Awaited]
    ) -> None:
        """Read until the `wanted` ids are known and `late` is empty, or to the end."""
        problem = "timed out"

        def on_error(event: Any) -> None:
            nonlocal problem
            error = event.error()
            if key_of(event) in scan.positions and error.name() in _ENDS:
                scan.finish(key_of(event))
                if error.name() == DENIED:
                    self.denied.add(event.topic())
            else:
                problem = error.str()

        ranges = {(topic, 0): WHOLE for topic in topics}
        scan = reader.scan(ranges, stalled_s=READ_S, on_error=on_error)
        while scan.positions and (late or not wanted <= self.known.keys()):
            try:
                records = scan.poll()
            except TimeoutError:
                raise SchemaError(f"cannot read {min(scan.positions)[0]}: {problem}") from None
            for record in records:
                with contextlib.suppress(*UNREADABLE):
                    value = record.value() or b""
                    schema = _decode(value)[1]
                    self._add(record.topic(), schema, len(value), wanted)
                    self._add_late(record.key() or b"", schema, late)

    def _add(self, topic: str, schema: Schema, size: int, wanted: set[str]) -> None:
        schema_id = schema.id  # not the key, which any client can write
        if topic != SCHEMAS_TOPIC and schema_id not in wanted and schema_id not in self.known:
            self._unrequested_bytes += size
            if self._unrequested_bytes > _UNREQUESTED_BYTES_MAX:
                return
        self.known[schema_id] = schema

    def _add_late(self, key: bytes, schema: Schema, late: set[Awaited]) -> None:
        if schema.encoding != "cdr" or not schema.schema_encoding:
            return
        for each in [each for each in late if each.name == schema.name]:
            if each.identity.startswith(TYPE_TICKET):
                fits = key == each.identity.encode()
            else:
                fits = _hash_of(schema) == each.identity
            if fits:
                self.late[each] = schema
                late.remove(each)


def _hash_of(schema: Schema) -> str | None:
    """Like a schema's codec, this loads rosbags on demand. Spark's tasks import this module."""
    try:
        verification = importlib.import_module("orderwire.records.schemas.verification")
        type_hash: str | None = verification.definition_hash(schema)
    except ImportError:  # without rosbags, no definition would decode anything
        return None
    return type_hash
