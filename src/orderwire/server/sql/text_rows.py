"""A complete result whose values are already spelled as in MySQL's text protocol."""

import math
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from decimal import Decimal
from typing import Any, Self

import msgspec
import pyarrow as pa

from orderwire.pipeline.queries.rows import Columns, Json, Rows
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.limits import UNLIMITED, Limits

_IN_MEMORY_BYTES = 256 << 10
"""A larger result waits for its client in a temporary file."""
_NUMERIC = re.compile(r"boolean|\w*int|float|double|decimal.*")
_JSON_NUMBER = re.compile(rb"-?(0|[1-9]\d*)(\.\d+)?(e[-+]?\d+)?")
_NESTED = ("array", "json", "map", "struct", "variant")
Batch = Sequence[tuple[Any, ...]]
"""Rows with floats in the floating-point columns, and texts or bytes in the others."""


class TextRows(Rows):
    """Rows whose file has Arrow's record batches, with binary columns."""

    @classmethod
    def of(cls, columns: Columns, rows: Iterable[Iterable[object]]) -> Self:
        """Return a small result from Python's texts and integers."""
        batch = [tuple(None if value is None else str(value) for value in row) for row in rows]
        return cls.stored(columns, [batch] if batch else [], UNLIMITED)

    @classmethod
    def stored(cls, columns: Columns, batches: Iterable[Batch], limits: Limits) -> Self:
        """Read all batches. Raises SqlError if they exceed the limits."""
        schema = _schema(columns)
        rows = 0
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES))
            for batch in batches:
                if (rows := rows + len(batch)) > limits.rows:
                    raise _too_large(f"{limits.rows:,} rows (--max-rows)")
                arrays = [
                    _as_texts([row[at] for row in batch], kind)
                    for at, (_, kind) in enumerate(columns)
                ]
                texts = pa.record_batch(arrays, schema)
                if file.tell() + texts.nbytes > limits.mib << 20:
                    raise _too_large(f"{limits.mib:,} MiB (--max-mib)")
                file.write(texts.serialize())
            file.seek(0)
            stack.pop_all()
        return cls(columns, file)

    def texts(self) -> Iterator[list[pa.Array]]:
        """Yield the columns of some rows at a time."""
        schema = _schema(self.columns)
        for message in pa.ipc.MessageReader.open_stream(self.file):
            yield pa.ipc.read_record_batch(message, schema).columns

    def batches(self) -> Iterator[list[list[Json]]]:
        """Like `texts`, with each value as JSON."""
        for columns in self.texts():
            yield [
                [_as_json(text, kind) for text in column.to_pylist()]
                for column, (_, kind) in zip(columns, self.columns, strict=True)
            ]


def _too_large(limit: str) -> SqlError:
    message = f"the result exceeds the limit of {limit}; select less, aggregate, or add LIMIT"
    return SqlError(message, Code.RESULT_TOO_LARGE)


def _schema(columns: Columns) -> pa.Schema:
    return pa.schema([(name, pa.binary()) for name, _ in columns])


def _as_texts(values: list[Any], kind: str) -> pa.Array:
    if kind in ("float", "double"):
        values = [None if each is None else _spelled(each) for each in values]
    return pa.array(values, pa.binary())


def _spelled(number: float) -> str:
    """Spell a double as MySQL does. In SQL, that would take a fifth of a small query's time."""
    size = abs(number)
    if 1e-4 <= size < 1e15 or not size:
        return repr(number).removesuffix(".0")
    digits = Decimal(repr(number)).normalize()
    is_plain = not math.isfinite(size) or (size >= 1e-15 and not size.is_integer())
    return f"{digits:f}" if is_plain else f"{digits:e}".replace("+", "")


def _as_json(text: bytes | None, kind: str) -> bytes:
    if text is None:
        return b"null"
    if kind.startswith(_NESTED) or (_NUMERIC.fullmatch(kind) and _JSON_NUMBER.fullmatch(text)):
        return text
    return msgspec.json.encode(text if kind == "binary" else text.decode())
