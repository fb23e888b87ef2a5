"""A translated expression with its MySQL type."""

from collections.abc import Sequence
from enum import Enum
from typing import Literal, NamedTuple

from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.templates import failure
from orderwire.server.sql.mysql.zones import Zone


class SqlKind(Enum):
    """MySQL's types, each with the type that holds it in DuckDB."""

    NULL = '"NULL"'
    INTEGER = "BIGINT"
    DECIMAL = "HUGEINT"
    """The number times 10 ** `Value.stored_scale`. It may also be a BIGINT."""
    FLOAT = "FLOAT"
    DOUBLE = "DOUBLE"
    TEXT = "VARCHAR"
    BINARY = "BLOB"
    DATE = "DATE"
    DATETIME = "TIMESTAMP"
    TIME = "INT8"
    """Microseconds, which may be negative or exceed a day."""
    JSON = "JSON"
    WORD = ""
    """A keyword among a function's arguments, such as a unit or a type."""


EXACT = frozenset({SqlKind.INTEGER, SqlKind.DECIMAL})
NUMBERS = EXACT | {SqlKind.FLOAT, SqlKind.DOUBLE}
CALENDAR = frozenset({SqlKind.DATE, SqlKind.DATETIME})
TEMPORAL = CALENDAR | {SqlKind.TIME}


class Bound(NamedTuple):
    """A comparison of a column with constants, which holds wherever a condition is true."""

    column: str
    """The column's `Value.stored`."""
    operator: Literal["=", ">=", "<="]
    values: Sequence[str]
    is_exact: bool = True
    """The bounds of this comparison are all that it tests."""


class Value(NamedTuple):
    """An expression in DuckDB's SQL, which needs no parentheses as an operand."""

    sql: str
    kind: SqlKind
    scale: int = 0
    """The digits that MySQL shows after the point of a decimal or of a second."""
    hidden: int = 0
    """Further digits of a decimal. MySQL keeps them for AVG, and rounds only to show it."""
    approximation: str | None = None
    """The value as a DOUBLE, where MySQL does not derive that from the decimal."""
    whole: str | None = None
    """The value as an integer, where MySQL does not round the decimal as usual."""
    is_unsigned: bool = False
    ignores_case: bool = False
    has_mixed_scales: bool = False
    """The value is one of several that MySQL may spell with their own digits."""
    hides_type: bool = False
    """The text stands for another value, which MySQL would use where it needs a number."""
    is_column: bool = False
    is_constant: bool = False
    literal: object = None
    """The Python value, if the statement spells it out."""
    test: str | None = None
    """The same value as a BOOLEAN, if it is the result of a condition."""
    bounds: Sequence[Bound] = ()
    moment: "Value | None" = None
    """The date or time that a text is known to spell."""
    instant: tuple[str, Zone] | None = None
    """For MySQL's TIMESTAMP, the time in UTC and the zone in which `sql` has it."""
    in_file: str | None = None
    """A table's instant as the TIMESTAMPTZ by which a join or a sort can skip row groups."""

    @property
    def stored_scale(self) -> int:
        """The digits after the point that a decimal's SQL has."""
        return self.scale + self.hidden

    @property
    def stored(self) -> str:
        """The SQL to put into a column of a subquery."""
        return self.instant[0] if self.instant else self.sql

    def typed(self, stored: str) -> "Value":
        """Return another expression of this type, from its `stored` form."""
        zone = self.instant[1] if self.instant else None
        return Value(
            zone.local(stored) if zone else stored,
            self.kind,
            self.scale,
            self.hidden,
            is_unsigned=self.is_unsigned,
            ignores_case=self.ignores_case,
            has_mixed_scales=self.has_mixed_scales,
            hides_type=self.hides_type or (self.moment is not None and self.literal is None),
            instant=(stored, zone) if zone else None,
        )


NULL = Value("NULL", SqlKind.NULL, is_constant=True)


def null(kind: SqlKind) -> str:
    """Return a null of a type."""
    return f"CAST(NULL AS {kind.value})"


def integer(number: int) -> Value:
    """Return a literal that fits a BIGINT."""
    return Value(f"CAST({number} AS BIGINT)", SqlKind.INTEGER, is_constant=True, literal=number)


def text(content: str) -> Value:
    """Return a literal string."""
    return Value(literal(content), SqlKind.TEXT, is_constant=True, literal=content)


def condition(test: str, bounds: Sequence[Bound] = ()) -> Value:
    """Return a BOOLEAN expression as MySQL's 1, 0 or null."""
    return Value(f"CAST({test} AS BIGINT)", SqlKind.INTEGER, test=f"({test})", bounds=bounds)


def passed_on(result: Value, *values: Value) -> Value:
    """Return a result that is one of these values. MySQL may or may not use their `whole`."""
    unknown = failure("this decimal has no certain value as an integer; use FLOOR or ROUND")
    return result._replace(whole=unknown) if any(each.whole for each in values) else result


def unsupported(what: str, remedy: str = "") -> SqlError:
    """Return the refusal of something that has no translation."""
    return SqlError(f"the SQL service does not support {what}" + (f"; {remedy}" if remedy else ""))


def literal_integer(value: Value, purpose: str) -> int:
    """Return an argument that must be spelled out. Raises SqlError."""
    if value.kind is not SqlKind.INTEGER or not isinstance(value.literal, int):
        raise unsupported(f"an expression as {purpose}", "write a whole number")
    return value.literal


def literal_text(value: Value, purpose: str) -> str:
    """Return an argument that must be spelled out. Raises SqlError."""
    if value.kind is not SqlKind.TEXT or not isinstance(value.literal, str):
        raise unsupported(f"an expression as {purpose}", "write a string in quotes")
    return value.literal
