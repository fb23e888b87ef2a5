"""The names of a lake's tables and of time zones in SQL. This module needs no Spark."""

import difflib
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import compress

import pyarrow as pa

from orderwire.base.zones import zone_names
from orderwire.pipeline.account.unchecked import fleet_tables
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.errors import OptionError, PipelineError
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX, TABLES
from orderwire.pipeline.views.catalog import VIEWS, TagView, has_views

DATABASE = "lake"
"""`lake.plant` also names the table `plant`, because SQL tools expect a database."""
SHOW_TABLES = re.compile(r"\s*show\s+tables[\s;]*", re.IGNORECASE)
_OFFSET = re.compile(r"UTC|[+-](0[0-9]|1[0-4]):[0-5][0-9]")
_FOLDER = re.compile(r"[A-Za-z0-9][\w.-]{0,199}", re.ASCII)

VirtualTables = Mapping[str, Callable[[], pa.Table]]
"""Small tables that are not in the lake, by their qualified names in lower case.

They describe the lake, whose names ignore case, so comparisons of their text do too.
"""


def table_names(lake: Lake) -> Iterator[str]:
    """Yield the names of a lake's tables, without opening them."""
    return (name for name in _folders(lake) if _is_table(lake, name))


def find_table(lake: Lake, name: str) -> str | None:
    """Return the table with this name, or else the only one that differs from it in case."""
    if _FOLDER.fullmatch(name) and _is_table(lake, name):
        return name
    alike = (each for each in _folders(lake) if each.lower() == name.lower())
    found = [each for each in alike if _is_table(lake, each)]
    if name in found:
        return name
    return found[0] if len(found) == 1 else None


def listed_names(lake: Lake) -> dict[str, bool]:
    """Return the names that a query can read, in order, and whether each is a view.

    It opens the tables that may be tag tables.
    """
    names = dict.fromkeys(table_names(lake), False)
    wide = set(TABLES)
    with suppress(PipelineError):
        wide.update(fleet_tables(lake))
    others = [name for name in names if name not in wide and not name.endswith(DEAD_SUFFIX)]
    tag_tables = compress(others, concurrently(lake.root, partial(has_views, lake), others))
    taken = set(map(str.lower, names))
    views = (TagView(table, kind).name for table in tag_tables for kind in VIEWS)
    names |= {name: True for name in views if name.lower() not in taken}
    return dict(sorted(names.items()))


def find_source(lake: Lake, name: str) -> str | TagView | None:
    """Return the table or else the view that a name means, with or without the database."""
    database, _, unqualified = name.partition(".")
    for each in (name, unqualified) if database.lower() == DATABASE else (name,):
        if table := find_table(lake, each):
            lake.declare(table)
            return table
        start, _, kind = each.rpartition("_")
        if kind.lower() in VIEWS and (table := find_table(lake, start)):
            lake.declare(table)
            if is_tag_table(lake.schema(table).names):
                return TagView(table, kind.lower())
    return None


class UnknownTableError(OptionError):
    """A statement names a table that the lake does not have."""


def unknown_table(lake: Lake, name: str) -> UnknownTableError:
    """Return the error for a name, with similar ones."""
    if name in _folders(lake):
        return UnknownTableError(f"the lake has no table {name!r} yet; its first rows create it")
    similar = difflib.get_close_matches(name, _folders(lake))
    hint = f" Similar names: {', '.join(similar)}." if similar else ""
    return UnknownTableError(f"the lake has no table {name!r}.{hint} SHOW TABLES lists all")


def checked_time_zone(name: str) -> str:
    """Return a zone's name or offset as both Spark and Python read it. Raises OptionError."""
    spelled = "UTC" if name.upper() == "UTC" else re.sub(r"^([+-])(\d:)", r"\g<1>0\2", name)
    if not _OFFSET.fullmatch(spelled) and spelled not in zone_names():
        raise OptionError(
            f"unknown time zone {name!r}; expected a name such as Europe/Berlin, or +01:00"
        )
    return spelled


def _folders(lake: Lake) -> list[str]:
    return sorted(each.name for each in lake.root.glob("*") if each.name[0].isalnum())


def _is_table(lake: Lake, name: str) -> bool:
    return (lake.root / name / "_delta_log").is_dir()
