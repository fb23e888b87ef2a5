"""Which schema each record of a batch has: by Confluent's framing, or by Orderwire's header."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import RemoteProtocolError
from orderwire.base.wire import VARINT_BYTES_MAX, read_varint
from orderwire.pipeline.decoding.encodings.columns import PayloadReader
from orderwire.pipeline.decoding.encodings.payloads import TEXT, TYPES_ADVICE, SchemaGroup
from orderwire.pipeline.decoding.encodings.readers import reader_of, unnamed_schema
from orderwire.pipeline.decoding.kinds import EMPTY
from orderwire.pipeline.errors import SchemaLookupError
from orderwire.records.records import TYPE_TICKET
from orderwire.records.schema_topic import reference_of
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.fields import Fit

SCHEMAS_MAX = 10_000
"""Most distinct ids of a registry in the records of one task."""
_ID_BYTES = {0: 4, 1: 16}
"""The length of the schema id or GUID after each magic byte."""
_INDEX_BYTES_MAX = 10
_TRUNCATED = (-1,)
_NO_FRAMING = "; the record has no schema id (see --unframed)"

Framing = Literal["", "confluent", "unframed", "text"]
"""Empty for JSON, if there is neither a registry nor a schema file."""


class SchemaReference(NamedTuple):
    """How a record names its schema."""

    place: Literal["key", "value", "log"]
    """`log` for the schemas of Orderwire's own writers."""
    id: int | bytes | str | None
    """A registry's id or GUID, a `Schema.id`, or None without framing."""
    topic: str = ""
    """The topic of a registry's id, which is unique only within one of its contexts."""
    type_hash: str = ""
    """The records' `TYPE_HASH_HEADER`, if they have a valid one."""

    @property
    def text(self) -> str:
        """The id as a user writes it."""
        if isinstance(self.id, bytes):
            return str(UUID(bytes=self.id))
        return "" if self.id is None else str(self.id)

    def fallback(self, number: int) -> "SchemaReference":
        """Name a further definition, from 1, for the payloads that the earlier ones reject."""
        return self._replace(topic=f"fallback {number}")


@dataclass
class Grouper:
    """Divides batches by schema, and collects the references that the driver must look up."""

    schemas: Mapping[SchemaReference, Schema | str]
    """The known schemas, or the reason why there is none."""
    missing: set[SchemaReference] = field(default_factory=set)
    topic: str = ""
    """The topic of the next records."""

    def groups(
        self,
        values: pa.Array,
        place: Literal["key", "value"],
        framing: Framing,
        named: Mapping[bytes, np.ndarray],
        in_headers: Mapping[int, bytes],
        type_hashes: "pa.Array | None" = None,
    ) -> list[SchemaGroup]:
        """Group records by their schemas.

        Some have a `SCHEMA_HEADER`, and some their framing in a header.

        `type_hashes` has each record's `TYPE_HASH_HEADER`, or null.
        """
        left = values.is_valid().to_numpy(zero_copy_only=False)
        groups = []
        for header, listed in named.items():
            rows = listed[left[listed]]
            for type_hash, own in _by_hash(rows, type_hashes):
                groups.append(self._from_log(header, own, type_hash))
            left[rows] = False
        if framing == "unframed":
            groups.append(self._group(SchemaReference(place, None), np.flatnonzero(left)))
        elif framing == "confluent":
            groups += self._framed(values, place, np.flatnonzero(left), in_headers)
        if sum(each.place != "log" for each in self.missing) > SCHEMAS_MAX:
            raise SchemaLookupError(
                f"the records' {place}s name more than {SCHEMAS_MAX} schemas, so they probably "
                "lack Confluent's framing; see --unframed"
            )
        groups = [group for group in groups if len(group.rows)]
        rest = np.ones(len(values), bool)
        for group in groups:
            rest[group.rows] = False
        plain = (
            TEXT if framing == "text" else PayloadReader(EMPTY, note=_NO_FRAMING if framing else "")
        )
        valid = values.is_valid().to_numpy(zero_copy_only=False)
        # Apart, because a tombstone would keep its neighbours from the bulk parser.
        others = (np.flatnonzero(rest & valid), np.flatnonzero(~valid))
        return [*groups, *(SchemaGroup(plain, rows) for rows in others if len(rows))]

    def _from_log(self, header: bytes, rows: np.ndarray, type_hash: str) -> SchemaGroup:
        if (name := reference_of(header)) is None:  # release 0.2.0 put a JSON Schema there
            return SchemaGroup(reader_of(unnamed_schema("json", header)), rows)
        reference = SchemaReference("log", name, type_hash=type_hash)
        if type_hash and not type_hash.startswith(TYPE_TICKET):
            return self._group(reference, rows, fit=Fit.VERIFIED)
        group = self._group(reference, rows)
        if isinstance(schema := self.schemas.get(reference), str):  # JSON needs no definition
            return SchemaGroup(PayloadReader(EMPTY, note=f"; {schema}", schema_id=name), rows)
        if not isinstance(schema, Schema) or schema.encoding != "cdr":
            return group
        if isinstance(group.reader, str):
            ticket = f" (ticket {type_hash})" if type_hash else ""
            return SchemaGroup(f"{group.reader}{ticket}; {TYPES_ADVICE}", rows)
        definitions = [schema]
        while isinstance(other := self.schemas.get(reference.fallback(len(definitions))), Schema):
            definitions.append(other)
        reader = reader_of(schema, fit=Fit.EXACT) if len(definitions) > 1 else group.reader
        reader = reader._replace(schema_id=name, schema=schema, definitions=tuple(definitions))
        return SchemaGroup(reader, rows)

    def _framed(
        self,
        values: pa.Array,
        place: Literal["key", "value"],
        rows: np.ndarray,
        in_headers: Mapping[int, bytes],
    ) -> list[SchemaGroup]:
        if not len(rows):
            return []
        first = values[int(rows[0])].as_py()
        reference, indexes, length = self._frame(place, first)
        usual = not in_headers and indexes != _TRUNCATED
        if reference and usual and pc.all(pc.starts_with(values, first[:length])).as_py():
            return [self._group(reference, rows, length, indexes)]
        found = defaultdict(list)
        for row, value in zip(rows.tolist(), values.take(rows).to_pylist(), strict=True):
            reference, indexes, length = self._frame(place, in_headers.get(row, value))
            if reference:
                found[reference, indexes, 0 if row in in_headers else length].append(row)
        return [
            self._group(reference, np.array(listed), length, indexes)
            for (reference, indexes, length), listed in found.items()
        ]

    def _frame(
        self, place: Literal["key", "value"], value: bytes
    ) -> tuple[SchemaReference | None, tuple[int, ...], int]:
        """Return the reference, the message indexes and the length of a value's framing."""
        if not value or value[0] not in _ID_BYTES or len(value) < (end := 1 + _ID_BYTES[value[0]]):
            return None, (), 0
        if value[0]:
            reference = SchemaReference(place, value[1:end])
        else:
            reference = SchemaReference(place, int.from_bytes(value[1:end]), self.topic)
        schema = self.schemas.get(reference)
        if not isinstance(schema, Schema) or schema.encoding != "protobuf":
            return reference, (0,), end
        if value[end : end + 1] == b"\0":
            return reference, (0,), end + 1
        return reference, *_message_indexes(value, end)

    def _group(
        self,
        reference: SchemaReference,
        rows: np.ndarray,
        skip: int = 0,
        indexes: tuple[int, ...] = (0,),
        fit: Fit = Fit.ESTIMATED,
    ) -> SchemaGroup:
        schema = self.schemas.get(reference, "")
        if schema == "" and len(rows):
            self.missing.add(reference)
        if isinstance(schema, str):
            return SchemaGroup(schema, rows, skip)
        framed = isinstance(reference.id, int | bytes)
        try:
            reader = reader_of(schema, indexes, framed=framed, fit=fit)
        except SchemaError as error:
            return SchemaGroup(str(error), rows)
        return SchemaGroup(
            reader._replace(schema_id=reference.text, schema=schema, fit=fit), rows, skip
        )


def _by_hash(rows: np.ndarray, type_hashes: "pa.Array | None") -> Iterator[tuple[str, np.ndarray]]:
    if type_hashes is None or type_hashes.null_count == len(type_hashes):
        yield "", rows
        return
    encoded = type_hashes.take(rows).fill_null("").dictionary_encode()
    indexes = encoded.indices.to_numpy()
    for index, type_hash in enumerate(encoded.dictionary.to_pylist()):
        yield type_hash, rows[indexes == index]


def type_columns(values: pa.Array, groups: Sequence[SchemaGroup]) -> list[pa.Array]:
    """Return `TYPE_COLUMNS` for these payloads."""
    labels: list[tuple[str, str]] = [("", "")]
    chosen = np.zeros(len(values), np.int32)
    for group in groups:
        for rows, label in _labels(values, group):
            chosen[rows] = len(labels)
            labels.append(label)
    return [
        pa.array([each or None for each in texts], pa.string()).take(chosen)
        if any(texts)
        else pa.nulls(len(values), pa.string())
        for texts in zip(*labels, strict=True)
    ]


def _labels(values: pa.Array, group: SchemaGroup) -> Iterator[tuple[np.ndarray, tuple[str, str]]]:
    """Yield rows with their type's name and schema id. Later ones take precedence."""
    reader, rows, skip = group
    if isinstance(reader, str):
        return

    def parts(start: int, stop: int) -> pa.Array:
        return pc.binary_slice(values, start, stop).take(rows)

    def where(mask: pa.Array) -> np.ndarray:
        found: np.ndarray = rows[pc.indices_nonzero(mask).to_numpy()]
        return found

    yield rows, (reader.name, reader.schema_id)
    if reader.branch_names:
        starts = parts(skip, skip + _INDEX_BYTES_MAX)
        for start, name in reader.branch_names:
            yield where(pc.starts_with(starts, start)), (name, reader.schema_id)
    elif reader == PayloadReader(EMPTY) and pc.starts_with(values, "\0\0").true_count:
        frames = parts(start=0, stop=6)  # JSON needs no registry
        for frame in frames.unique().drop_null().to_pylist():
            if frame[:2] == b"\0\0" and frame[5:] in (b"{", b"["):
                yield where(pc.equal(frames, frame)), ("", str(int.from_bytes(frame[:5])))


def _message_indexes(value: bytes, at: int) -> tuple[tuple[int, ...], int]:
    """Return the message indexes of a Protobuf frame, which follow their count, and their end."""
    indexes = []
    try:
        count, at = _read_zigzag(value, at)
        for _ in range(count):
            index, at = _read_zigzag(value, at)
            indexes.append(index)
    except RemoteProtocolError:
        return _TRUNCATED, min(len(value), at + VARINT_BYTES_MAX)
    return tuple(indexes) or _TRUNCATED, at


def _read_zigzag(value: bytes, at: int) -> tuple[int, int]:
    number, at = read_varint(value, at)
    return number >> 1 ^ -(number & 1), at
