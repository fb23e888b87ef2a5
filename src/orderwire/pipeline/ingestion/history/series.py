"""A table's series, and other collectors' names for them. Executors run `stored_series`."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.storage.parts import dataset

RECORD_TIME = "_timestamp_ms"
"""Only a live row has it."""
_COLUMNS = pa.schema(map(STORED.field, ("topic", "tag", TIME.name, RECORD_TIME)))
_PATH_MARKS = re.compile(r"\]?[.\[]")

Aliases: TypeAlias = Mapping[tuple[str, str], str]
"""The live tag for a topic and another collector's tag."""


class StoredSeries(NamedTuple):
    """The live rows with a time, or the other rows, of one topic and tag."""

    topic: str
    tag: str
    is_live: bool
    start_us: int | None


def stored_series(files: Sequence[str]) -> list[StoredSeries]:
    """Return the series in some files."""
    found = None
    for file in dataset(files, _COLUMNS).get_fragments():
        for group in file.split_by_row_group():
            rows = group.to_table(_COLUMNS, use_threads=False)
            is_live = pc.and_(rows[RECORD_TIME].is_valid(), rows[TIME.name].is_valid())
            columns = [rows["topic"], rows["tag"], is_live, rows[TIME.name].cast(pa.int64())]
            own = _earliest(pa.table(columns, list(StoredSeries._fields)))
            found = own if found is None else _earliest(pa.concat_tables([found, own]))
    return [StoredSeries(**each) for each in found.to_pylist()] if found else []


def live_starts(series: Iterable[StoredSeries]) -> dict[str, dict[str, int]]:
    """Return the time of the first live reading, by topic and tag."""
    found: dict[str, dict[str, int]] = defaultdict(dict)
    for topic, tag, is_live, start_us in series:
        if is_live and start_us is not None:
            found[topic][tag] = min(start_us, found[topic].get(tag, start_us))
    return dict(found)


def aliases_of(series: Collection[StoredSeries]) -> Aliases:
    """Return the names that Telegraf gives to live tags.

    It writes `a.b[0]` as `a_b_0`. A name is left out if it fits several tags. So is one that the
    table has as a tag, since the import that added it may be repeated.
    """
    meant = defaultdict(set)
    for topic, tag, is_live, _ in series:
        if is_live:
            meant[topic, _PATH_MARKS.sub("_", tag.removesuffix("]"))].add(tag)
    taken = {(each.topic, each.tag) for each in series}
    return {
        alias: min(tags) for alias, tags in meant.items() if len(tags) == 1 and alias not in taken
    }


def _earliest(rows: pa.Table) -> pa.Table:
    *keys, time = rows.column_names
    groups = rows.group_by(keys, use_threads=False)
    return groups.aggregate([(time, "min")]).rename_columns(rows.column_names)
