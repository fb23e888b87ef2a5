"""Recognises the queries for which the reader need not return a series' middle rows."""

from collections.abc import Sequence

from sqlglot import exp

from orderwire.server.sql.mysql.groups import QueryGroups, grouped_nodes, is_aggregate
from orderwire.server.sql.mysql.sources import Source, StoredTable
from orderwire.server.sql.mysql.values import Value

_TIME = "_time"
_COLUMNS = {"topic", "tag", _TIME}


def needs_only_extremes(
    select: exp.Select,
    sources: Sequence[Source],
    groups: QueryGroups | None,
    filters: Sequence[Value],
) -> bool:
    """Return whether `Scan.only_extremes` holds. `filters` are the operands of WHERE's AND."""
    if (
        len(sources) != 1
        or not isinstance(sources[0], StoredTable)
        or set(sources[0].used) - _COLUMNS
    ):
        return False
    if groups is None and not select.args.get("distinct"):
        return False
    if any(each is not select for each in select.find_all(exp.Select, exp.Window)):
        return False
    nodes = list(grouped_nodes(select))
    if not all(
        _is_extreme(each) or each.find(exp.Distinct) for each in filter(is_aggregate, nodes)
    ):
        return False
    if (time := sources[0].used.get(_TIME)) is None:
        return True
    others = [each for each in filters if not _is_range(each, time)]
    keys = [each.value for each in groups.keys] if groups else []
    if select.is_star or any(_TIME in each.sql for each in (*others, *keys)):
        return False
    columns = (each for each in nodes if isinstance(each, exp.Column))
    return all(_is_extreme(each.parent) for each in columns if each.name.lower() == _TIME)


def _is_extreme(node: exp.Expr | None) -> bool:
    return isinstance(node, exp.Anonymous) and node.name.lower() in ("min", "max")


def _is_range(test: Value, time: Value) -> bool:
    exact = (each.is_exact and each.column == time.stored for each in test.bounds)
    return bool(test.bounds) and all(exact)
