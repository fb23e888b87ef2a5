"""A complete result whose values are already spelled as in MySQL's text protocol."""

import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Self

import msgspec
import pyarrow as pa

from orderwire.pipeline.queries.rows import Columns, Json, ResultTooLargeError, Rows

_IN_MEMORY_BYTES = 256 << 10
"""A larger result waits for its client in a temporary file."""
_BATCH_ROWS = 4_096
_NUMERIC = re.compile(r"boolean|\w*int|float|double|decimal.*")
_JSON_NUMBER = re.compile(rb"-?(0|[1-9]\d*)(\.\d+)?(e[-+]?\d+)?")
_NESTED = ("array", "json", "map", "struct", "variant")


class TextRows(Rows):
    """Rows whose file has Arrow's record batches, with binary columns."""

    @classmethod
    def stored(
        cls, columns: Columns, batches: Iterable[pa.RecordBatch], rows_max: int, bytes_max: int
    ) -> Self:
        """Read all batches. Raises ResultTooLargeError."""
        schema = _schema(columns)
        rows = 0
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES))
            for batch in batches:
                if (rows := rows + len(batch)) > rows_max:
                    raise ResultTooLargeError("rows")
                texts = pa.record_batch([each.cast(pa.binary()) for each in batch.columns], schema)
                if file.tell() + texts.nbytes > bytes_max:
                    raise ResultTooLargeError("bytes")
                for start in range(0, len(texts), _BATCH_ROWS):
                    file.write(texts.slice(start, _BATCH_ROWS).serialize())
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


def _schema(columns: Columns) -> pa.Schema:
    return pa.schema([(name, pa.binary()) for name, _ in columns])


def _as_json(text: bytes | None, kind: str) -> bytes:
    if text is None:
        return b"null"
    if kind.startswith(_NESTED) or (_NUMERIC.fullmatch(kind) and _JSON_NUMBER.fullmatch(text)):
        return text
    return msgspec.json.encode(text if kind == "binary" else text.decode())
