"""What the names of a query refer to."""

import difflib
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import count
from typing import NamedTuple

from sqlglot import exp

from orderwire.pipeline.queries.names import DATABASE
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.context import SqlContext
from orderwire.server.sql.mysql.sources import Relation, Source, StoredTable
from orderwire.server.sql.mysql.values import Value
from orderwire.server.sql.mysql.zones import StatementClock, Zone


class StatementScope:
    """What all parts of a statement share."""

    def __init__(
        self, context: SqlContext, query: Callable[[exp.Expr, "Outside"], Relation]
    ) -> None:
        self.context = context
        self.clock = StatementClock(Zone(context.time_zone, context.tables.evaluate), context.now)
        self.query = query
        """Translates a subquery."""
        self._numbers = count()

    def alias(self) -> str:
        """Return a new name for a table in DuckDB's SQL."""
        return f"t{next(self._numbers)}"


class Outside(NamedTuple):
    """What a query can refer to, apart from the lake's tables."""

    statement: StatementScope
    defined: Mapping[str, Relation] = {}
    """The WITH clauses, by their names."""
    column: Callable[[exp.Column], Value | None] = lambda _: None
    """Finds a column of the enclosing queries."""


class Scope:
    """The columns of a FROM clause."""

    def __init__(self) -> None:
        self.sources: list[Source] = []
        self._visible: list[tuple[str, Source]] = []
        """The columns of `*`. A join with USING hides one of each pair."""
        self._by_name: dict[str, list[Source]] = {}
        """The tables of those columns, by lower-case name. More than one makes it ambiguous."""

    def add(self, source: Source, shared: Mapping[str, Source], *, is_first: bool = False) -> None:
        """Add a table. `shared` has the table whose column stands for each name of USING."""
        if any(each.name == source.name for each in self.sources):
            raise SqlError(f"the query names the table {source.name!r} twice; give one an alias")
        self.sources.append(source)
        added = [(name, source) for name in source.names]
        both = [*added, *self._visible] if is_first else [*self._visible, *added]
        common = [each for each in both if shared.get(each[0].lower()) is each[1]]
        self._visible = [*common, *(each for each in both if each[0].lower() not in shared)]
        self._by_name = {}
        for name, owner in self._visible:
            self._by_name.setdefault(name.lower(), []).append(owner)

    def owner(self, name: str) -> Source | None:
        """Return the table of a column without a qualifier. Raises SqlError."""
        owners = self._by_name.get(name.lower(), [])
        if len(owners) > 1:
            raise SqlError(f"the column {name!r} is ambiguous; put its table's name before it")
        return owners[0] if owners else None

    def _named(self, qualifier: str) -> Source | None:
        names = (qualifier, unqualified(qualifier))
        return next((each for each in self.sources if each.name in names), None)

    def _source(self, node: exp.Column) -> Source | None:
        return self._named(_qualifier(node)) if node.table else self.owner(node.name)

    def find(self, node: exp.Column) -> Value | None:
        """Return a column of these tables. Raises SqlError."""
        source = self._source(node)
        return source.column(node.name) if source else None

    def candidates(self, node: exp.Column) -> list[Value]:
        """Return all columns that a name may mean."""
        sources = [self._source(node)] if node.table else self._by_name.get(node.name.lower(), [])
        columns = (each.column(node.name) for each in sources if each)
        return [each for each in columns if each]

    def label(self, node: exp.Column) -> str:
        """Return the name of a selected column. Only that of a table is spelled as selected."""
        source = self._source(node)
        if source is None or (isinstance(source, StoredTable) and not source.is_catalog):
            return node.name
        return next((each for each in source.names if each.lower() == node.name.lower()), node.name)

    def expanded(self, star: exp.Expr) -> Iterator[tuple[str, Value]]:
        """Yield the columns of `*` or `table.*`. Raises SqlError."""
        columns = self._visible
        if isinstance(star, exp.Column):
            source = self._named(_qualifier(star))
            columns = [(name, source) for name in source.names] if source else []
        if not columns:
            raise SqlError(f"FROM has no table for {star.sql('mysql')}")
        for name, source in columns:
            value = source.column(name)
            assert value is not None
            yield name, value

    def unknown(self, node: exp.Column) -> SqlError:
        """Return the error for a column that no table has."""
        name = ".".join(each.name for each in node.parts)
        similar = difflib.get_close_matches(node.name, [each for each, _ in self._visible])
        hint = f"; similar names: {', '.join(similar)}" if similar else ""
        if node.table and node.parts[0].name.lower() in self._by_name:
            first, _, path = name.partition(".")
            hint = f"; write a field as {first}->>'$.{path}'"
        return SqlError(f"unknown column {name!r}{hint}")


def unqualified(table: str) -> str:
    """Return a table's name without its database. The name itself may have dots."""
    return re.sub(rf"(?i)^({DATABASE}|information_schema)\.", "", table)


def _qualifier(node: exp.Column) -> str:
    return ".".join(each.name for each in node.parts[:-1])
