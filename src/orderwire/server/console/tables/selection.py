"""The readings that a view selects, as SQL: tags of a tag table, or columns of some devices."""

from collections.abc import Iterable
from typing import NamedTuple

import pyarrow as pa
from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.pipeline.decoding.formats.tags.columns import READING
from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.pipeline.views.series import is_superseded, is_usable, related_topics
from orderwire.server.console.tables.scans import Scanner
from orderwire.server.console.tables.schema import chosen
from orderwire.server.console.tables.view import TEXT_CHARACTERS_MAX, View

_QUALITY = 't."quality"'
_NAN = "CAST('NaN' AS DOUBLE)"
_IS_STATE = "(t.\"number\" IS NULL OR lower(trim(t.\"text\")) IN ('true', 'false')) IS TRUE"


class ViewSource(NamedTuple):
    """One tag or one device."""

    condition: str
    view: View
    """Selects only this source."""


class ViewSelection(NamedTuple):
    """The sources and numbers that a view selects. Each number of each source is one series."""

    sources: list[ViewSource]
    numbers: list[str]
    """Doubles. Null marks a row that is not a reading, and NaN a reading without a value."""
    states: list[str | None]
    """For each of the numbers, the text of a good reading that is a boolean or no number."""
    stored: list[tuple[str, str]]
    """The name and the SQL of the columns that a download has."""

    @property
    def condition(self) -> str:
        """The SQL condition that selects the rows of all sources."""
        return any_of(source.condition for source in self.sources)


def any_of(conditions: Iterable[str]) -> str:
    """Return a condition that holds if one of these does."""
    return f"({' OR '.join(conditions) or 'false'})"


def selection_of(table: Scanner, view: View) -> ViewSelection:
    """Look up the view's names. Raises LocalProtocolError."""
    return _tags(table, view) if view.tag else _columns(table, view)


def require_tags(table: Scanner) -> None:
    """Raise LocalProtocolError unless this is a tag table."""
    if not table.has_tags:
        raise LocalProtocolError(
            f"table {table.name} has no tags; choose a column, or ingest with --format tags"
        )


def _tags(table: Scanner, view: View) -> ViewSelection:
    require_tags(table)
    sources = []
    all_deaths = []
    for topic, tag in zip(view.topic, view.tag, strict=True):
        topics, deaths = related_topics(topic)
        condition = f'{_has_topic(topics)} AND t."tag" = {literal(tag)} OR {_has_topic(deaths)}'
        condition = f"({condition}) AND NOT {is_superseded(_QUALITY)}"
        sources.append(ViewSource(f"({condition})", replace(view, topic=(topic,), tag=(tag,))))
        all_deaths += deaths
    is_valid = f"{is_usable(_QUALITY)} AND NOT {_has_topic(all_deaths)}"
    number = f'CASE WHEN {is_valid} AND NOT {_IS_STATE} THEN t."number" ELSE {_NAN} END'
    text = f'left(t."text", {TEXT_CHARACTERS_MAX})'
    state = f"CASE WHEN {is_valid} AND {_IS_STATE} THEN {text} END"
    return ViewSelection(
        sources, [number], [state], [(name, f't."{name}"') for name in READING.fields]
    )


def _has_topic(topics: Iterable[str]) -> str:
    return any_of(f't."topic" = {literal(topic)}' for topic in topics)


def _columns(table: Scanner, view: View) -> ViewSelection:
    by = table.grouping(view)
    sources = [ViewSource("true", view)]
    if view.device:
        column = chosen(table.groupings, by, table.name, "column of text")
        sources = [
            ViewSource(f"{column} = {literal(name)}", replace(view, device=(name,)))
            for name in view.device
        ]
    stored = [
        (name, chosen(table.numbers, name, table.name, "numeric column")) for name in view.column
    ]
    numbers = []
    states: list[str | None] = []
    for name, sql in stored:
        if pa.types.is_boolean(table.types[name]):
            numbers.append(f"CASE WHEN {sql} IS NOT NULL THEN {_NAN} END")
            states.append(f"CAST({sql} AS VARCHAR)")
        else:
            numbers.append(f"CAST({sql} AS DOUBLE)")
            states.append(None)
    if by is not None and by not in view.column:
        stored.insert(0, (by, table.groupings[by]))
    return ViewSelection(sources, numbers, states, stored)
