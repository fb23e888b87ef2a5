"""A complete result in a temporary file, with a JSON object per row. Reading it needs no Spark."""

import io
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import IO, Self

import msgspec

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
        decimals = [at for at, (_, kind) in enumerate(self.columns) if kind.startswith("decimal")]
        for line in self.file:
            values = [str(each, "utf-8") for each in _values_of(line).values()]
            for at in decimals:
                if "E" in values[at]:
                    values[at] = format(Decimal(values[at]), "f")
            yield values

    def close(self) -> None:
        """Free the file."""
        self.file.close()
