"""What a query needs of a table, so that the reader can leave out files."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

PLACE = "\x01place"
"""A column that any scan may have, with ascending values for the files and for their rows."""


class ScanCondition(NamedTuple):
    """A comparison that every row which matters to the query satisfies."""

    column: str
    operator: Literal["=", ">=", "<=", "is null"]
    values: Sequence[str]
    """Constant expressions in DuckDB's SQL, which may be null. `=` means one of them.

    Texts are equal whatever their trailing spaces.
    """


class Scan(NamedTuple):
    """One use of a table. The query itself still applies its conditions."""

    table: str
    columns: Sequence[str]
    conditions: Sequence[ScanCondition] = ()
    only_extremes: bool = False
    """Only the first and the last `_time` of each topic and tag matter, among the matching rows.

    The columns are then some of these three, and the query has no further condition on `_time`.
    """
    keys: Sequence[str] = ()
    """Instants among the columns that the source also has as TIMESTAMPTZ, named by `key_name`.

    DuckDB skips row groups for a join, or for ORDER BY with a limit, only by such a bare column.
    """


def key_name(column: str) -> str:
    """Return the name of a column in `Scan.keys`."""
    return f"{column}\x01stored"
