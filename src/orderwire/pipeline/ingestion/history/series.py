"""A table's series, and other collectors' names for them. Executors run `stored_series`."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.storage.parts import dataset

RECORD_TIME = "_timestamp_ms"
"""Only a live row has it."""
_COLUMNS = pa.schema(map(STORED.field, ("topic", "tag", TIME.name, RECORD_TIME)))
_PATH_MARKS = re.compile(r"\]?[.\[]")

LiveTags: TypeAlias = Mapping[str, frozenset[str]]
"""The tags of each topic that have a live reading with a time."""
Aliases: TypeAlias = Mapping[tuple[str, str], str]
"""The live tag for a topic and another collector's tag."""


def stored_series(files: Sequence[str]) -> set[tuple[str, str, bool]]:
    """Return each topic and tag in some files, and whether it is one of `LiveTags`."""
    found: set[tuple[str, str, bool]] = set()
    for file in dataset(files, _COLUMNS).get_fragments():
        for group in file.split_by_row_group():
            rows = group.to_table(_COLUMNS, use_threads=False)
            is_live = pc.and_(rows[RECORD_TIME].is_valid(), rows[TIME.name].is_valid())
            keys = rows.select(["topic", "tag"]).append_column("is_live", is_live)
            distinct = keys.group_by(keys.column_names, use_threads=False).aggregate([])
            found.update(zip(*distinct.to_pydict().values(), strict=True))
    return found


def live_tags(series: Iterable[tuple[str, str, bool]]) -> LiveTags:
    """Group the live ones of `stored_series`."""
    tags = defaultdict(set)
    for topic, tag, is_live in series:
        if is_live:
            tags[topic].add(tag)
    return {topic: frozenset(own) for topic, own in tags.items()}


def aliases_of(series: Collection[tuple[str, str, bool]]) -> Aliases:
    """Return the names that Telegraf gives to the live ones of `stored_series`.

    It writes `a.b[0]` as `a_b_0`. A name is left out if it fits several tags. So is one that the
    table has as a tag, since the import that added it may be repeated.
    """
    meant = defaultdict(list)
    for topic, tag, is_live in series:
        if is_live:
            meant[topic, _PATH_MARKS.sub("_", tag.removesuffix("]"))].append(tag)
    taken = {(topic, tag) for topic, tag, _ in series}
    return {
        alias: tags[0] for alias, tags in meant.items() if len(tags) == 1 and alias not in taken
    }
