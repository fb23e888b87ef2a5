"""A complete result in a temporary file, with a JSON object per row. Reading it needs no Spark."""

import io
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import chain
from typing import IO, Self

import msgspec

_BATCH_BYTES = 64 << 10
_BATCH_BYTES_PER_COLUMN = 4 << 10
"""A wide result needs larger batches, because converting each column has a fixed cost."""
_rows_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode_lines

Columns = Sequence[tuple[str, str]]
"""The name and Spark's type of each column, as in `DataFrame.dtypes`."""
Json = msgspec.Raw | bytes


class Rows:
    """Iterates once over the rows, with each value as JSON. Close it afterwards."""

    def __init__(self, columns: Columns, file: IO[bytes]) -> None:
        self.columns = columns
        self.file = file

    @classmethod
    def of(cls, columns: Columns, rows: Iterable[Iterable[object]]) -> Self:
        """Return a small result from Python's values."""
        lines = msgspec.json.Encoder().encode_lines([dict(enumerate(row)) for row in rows])
        return cls(columns, io.BytesIO(lines))

    def __iter__(self) -> Iterator[list[str]]:
        for columns in self.batches():
            for row in zip(*columns, strict=True):
                yield [str(value, "utf-8") for value in row]
        if not self.columns:
            yield from ([] for _ in self.file)

    def batches(self) -> Iterator[list[list[Json]]]:
        """Yield the columns of some rows at a time, which are faster to convert than rows."""
        decimals = [at for at, (_, kind) in enumerate(self.columns) if kind.startswith("decimal")]
        size = max(_BATCH_BYTES, _BATCH_BYTES_PER_COLUMN * len(self.columns))
        while self.columns and (lines := self.file.read(size) + self.file.readline()):
            values: list[Json] = list(chain.from_iterable(map(dict.values, _rows_of(lines))))
            columns = [values[at :: len(self.columns)] for at in range(len(self.columns))]
            for at in decimals:
                columns[at] = list(map(_without_exponent, columns[at]))
            yield columns

    def close(self) -> None:
        """Free the file."""
        self.file.close()


def _without_exponent(decimal: Json) -> Json:
    text = str(decimal, "ascii")
    return format(Decimal(text), "f").encode() if "E" in text else decimal
