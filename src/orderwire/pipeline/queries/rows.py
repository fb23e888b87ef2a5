"""A complete result in a temporary file, with a JSON object per row. Reading it needs no Spark."""

import io
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import chain, repeat
from typing import IO, Self

import msgspec

_BATCH_BYTES = 64 << 10
_values_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode

Columns = Sequence[tuple[str, str]]
"""The name and Spark's type of each column, as in `DataFrame.dtypes`."""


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
            yield from map(list, zip(*columns, strict=True))
        yield from ([] for _ in self.file)  # a result without columns

    def batches(self) -> Iterator[list[list[str]]]:
        """Yield the columns of some rows at a time, which are faster to convert than rows."""
        decimals = [at for at, (_, kind) in enumerate(self.columns) if kind.startswith("decimal")]
        while self.columns and (lines := self.file.readlines(_BATCH_BYTES)):
            rows = map(dict.values, map(_values_of, lines))
            values = list(map(str, chain.from_iterable(rows), repeat("utf-8")))
            columns = [values[at :: len(self.columns)] for at in range(len(self.columns))]
            for at in decimals:
                columns[at] = [format(Decimal(it), "f") if "E" in it else it for it in columns[at]]
            yield columns

    def close(self) -> None:
        """Free the file."""
        self.file.close()
