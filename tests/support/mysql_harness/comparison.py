"""Sends a statement to MySQL and to the SQL service, and compares the texts that they return.

The service must give MySQL's column names, families of types and values, or else an error. The
manual's differences are allowed only in the statements in which they can occur.
"""

import math
import re
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pymysql
from pymysql.constants import FIELD_TYPE
from pymysql.converters import encoders

from orderwire.server.sql import jobs
from orderwire.server.sql.errors import Code

NOW = datetime(2026, 10, 26, 23, 15, 30, 654_321, UTC)
"""The time on both servers."""
_BINARY = 63
_FAMILIES = {
    getattr(FIELD_TYPE, name): family
    for family, names in {
        "integer": "TINY SHORT INT24 LONG LONGLONG YEAR",
        "decimal": "NEWDECIMAL",
        "float": "FLOAT",
        "double": "DOUBLE",
        "date": "DATE",
        "time": "TIME",
        "datetime": "DATETIME TIMESTAMP",
        "json": "JSON",
        "null": "NULL",
    }.items()
    for name in names.split()
}
_INEXACT = re.compile(
    r"(?i)\b(sum|avg|std\w*|var\w+|exp|ln|log\d*|pow|power|a?(sin|cos|tan)2?|cot)\("
)
_CHOICE = re.compile(r"(?i)\b(if|ifnull|coalesce)\(|\bcase\b")
_FLOOR = re.compile(r"(?i)\b(floor|ceil|ceiling)\(")
_QUOTED = re.compile(r"""'(\\.|[^'\\])*'|"(\\.|[^"\\])*"|`[^`]*`""")


class Answer(NamedTuple):
    names: list[str]
    families: list[str]
    rows: list[tuple]


class Outcome(NamedTuple):
    kind: str
    """`same`, `refused` by only the service, `invalid` for both, or `wrong`."""
    detail: str = ""
    has_values: bool = False
    """The last column is not null in some row."""


def written(name):
    """Return the statements of a file in the folder `statements`."""
    text = (Path(__file__).parent / "statements" / f"{name}.sql").read_text()
    return [each.strip("\n") for each in text.split(";\n") if each.strip()]


def ask(connection, statement):
    """Return an `Answer` or the error, on a connection that converts no values."""
    with connection.cursor() as cursor:
        try:
            cursor.execute(statement)
        except pymysql.MySQLError as error:
            if not connection.open:
                raise ConnectionError(f"{statement} has ended the connection") from error
            return error
        fields = cursor._result.fields  # `description` does not distinguish text from bytes
        families = [
            _FAMILIES.get(each.type_code, "binary" if each.charsetnr == _BINARY else "text")
            for each in fields
        ]
        return Answer([each.name for each in fields], families, list(cursor.fetchall()))


def outcome(statement, ours, theirs):
    """Compare two results of `ask`."""
    if not isinstance(ours, Answer):
        if ours.args[0] == Code.FAILED:
            return Outcome("wrong", f"the service has failed instead of refusing: {ours}")
        return Outcome("refused" if isinstance(theirs, Answer) else "invalid", ours.args[1])
    if not isinstance(theirs, Answer):
        return Outcome("wrong", f"MySQL has the error {theirs}, but we have {ours.rows[:2]}")
    if ours.names != theirs.names:
        return Outcome("wrong", f"MySQL has the names {theirs.names}, but we have {ours.names}")
    if len(ours.rows) != len(theirs.rows):
        counts = f"MySQL has {len(theirs.rows)} rows, but we have {len(ours.rows)}"
        odd = sorted(set(ours.rows) ^ set(theirs.rows), key=repr)
        return Outcome("wrong", f"{counts}; only one has {odd[:3]}")
    rows = ours.rows, theirs.rows
    if not _is_ordered(statement):
        rows = [sorted(each, key=lambda row: _rough(row, theirs.families)) for each in rows]
    wrong = [
        f"MySQL has {wanted}, but we have {found}"
        for found, wanted in zip(*rows, strict=True)
        if not all(map(_is_same_value, found, wanted, theirs.families, [statement] * len(found)))
    ]
    if wrong:
        return Outcome("wrong", f"in {len(wrong)} rows, such as: {'; '.join(wrong[:2])}")
    for at, (found, wanted) in enumerate(zip(ours.families, theirs.families, strict=True)):
        # MySQL gives various types to an expression that can only be null.
        is_null = all(row[at] is None for row in theirs.rows)
        is_floor = (found, wanted) == ("integer", "decimal") and _FLOOR.search(statement)
        if found != wanted and not is_null and not is_floor:
            return Outcome("wrong", f"MySQL has the type {wanted}, but we have {found}")
    return Outcome("same", has_values=any(row[-1] is not None for row in ours.rows))


def _is_ordered(statement):
    text, count = _QUOTED.sub("", statement), 1
    while count:
        text, count = re.subn(r"\([^()]*\)", "", text)
    return "ORDER BY" in text.upper()


def _rough(row, families):
    """Return a key for sorting, which the allowed differences do not change."""

    def key(value, family):
        with suppress(TypeError, ValueError):
            if family in ("decimal", "float", "double"):
                return f"{float(value) + 0.0:.5e}"
        return value

    return repr(list(map(key, row, families))), repr(row)


def _is_same_value(found, wanted, family, statement):
    if found == wanted or found is None or wanted is None:
        return found == wanted
    try:
        match family:
            case "double" if {found, wanted} == {"0", "-0"}:
                return True
            case "double" if _INEXACT.search(statement):
                is_near = math.isclose(float(found), float(wanted), rel_tol=1e-12)
                return is_near and float(found) != float(wanted)  # else it is spelled wrongly
            case "float":
                return f"{float(found):.5e}" == f"{float(wanted):.5e}"
            case "decimal" if _CHOICE.search(statement):
                return Decimal(found) == Decimal(wanted)
    except (ValueError, ArithmeticError):
        return False
    return found == wanted


class _StoppedClock(datetime):
    @classmethod
    def now(cls, tz=None):
        return NOW.astimezone(tz)


class Servers:
    """A connection to each server."""

    def __init__(self, ours, theirs):
        self.ours, self.theirs = ours, theirs
        self._zone = None

    def compare(self, statement, zone="UTC"):
        if zone != self._zone:
            self.ours.query(f"SET time_zone = '{zone}'")
            self.theirs.query(f"SET time_zone = '{zone}'")
            self._zone = zone
        return outcome(statement, ask(self.ours, statement), ask(self.theirs, statement))


@contextmanager
def connected(service, mysql):
    """Yield `Servers` whose clocks show `NOW`. The service runs in this process."""
    with (
        service.connect(database="lake", conv=encoders, autocommit=True) as ours,
        mysql.connect(conv=encoders) as theirs,
        patch.object(jobs, "datetime", _StoppedClock),
    ):
        theirs.query(f"SET timestamp = {NOW.timestamp()}")
        yield Servers(ours, theirs)
