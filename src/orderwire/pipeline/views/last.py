"""The last value of each tag: its row with the latest time, unless that `is_discounted`."""

import time
from collections.abc import Mapping

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.storage.reader.scans import PLACE
from orderwire.pipeline.storage.reader.spelling import quoted
from orderwire.pipeline.views.calendar import DAY_US, LATEST_US
from orderwire.pipeline.views.rows import ARRIVAL, SeriesNames, TagRows
from orderwire.pipeline.views.series import is_discounted

RECENT_US = DAY_US // 8
"""Most tags have a reading in this time, which then needs no list of all tags."""
SEARCHED_US = 31 * DAY_US
"""How far a tag is searched back if its newest reading is from the future."""
_NAMED_MAX = 1_000
_STORED = ("number", "text", "bytes", ARRIVAL, PLACE)


def last_of_names(rows: TagRows, names: SeriesNames, selected: Mapping[str, str]) -> pa.Table:
    """Like `last_values`, for all tags with these names."""
    if names.topics is not None and names.tags is not None:
        files = set(rows.matching(names, [each.file for each in rows.timed]))
        newest = max((each.last for each in rows.timed if each.file in files), default=0)
        since = min(time.time_ns() // 1_000, newest) - RECENT_US
        found = _best(rows, rows.between(names, since, LATEST_US, _STORED), selected)
        is_complete = len(found) == len(names.topics) * len(names.tags)
        if is_complete and found["discounted_us"].null_count == len(found):
            return found
    return last_values(rows, rows.series(names), selected)


def last_values(rows: TagRows, series: pa.Table, selected: Mapping[str, str]) -> pa.Table:
    """Return `topic`, `tag`, `micros` and the `selected` expressions of each last value.

    `series` is like a result of `TagRows.series`. The expressions have the columns of a reading.
    """
    times = np.sort(series["micros"].drop_null().to_numpy())
    timed = [
        file
        for first, last, file in rows.timed
        if np.searchsorted(times, first) < np.searchsorted(times, last, "right")
    ]
    names = _names(series)
    wanted = rows.reading.register(series.select(["topic", "tag", "micros"]))
    newest = rows.within(names, timed, [], _STORED)
    candidates = f"(FROM {newest} SEMI JOIN {wanted} USING (topic, tag, micros))"
    if files := rows.matching(names, [each.file for each in rows.untimed]):
        untimed = rows.within(names, [], files, _STORED)
        candidates = (
            f"({candidates} UNION ALL FROM {untimed} SEMI JOIN {wanted} USING (topic, tag))"
        )
    found = _best(rows, candidates, selected)
    is_certain = pc.field("discounted_us").is_null()
    if not len(doubtful := found.filter(~is_certain)):
        return found
    since = min(time.time_ns() // 1_000, pc.min(doubtful["discounted_us"]).as_py()) - SEARCHED_US
    recent = rows.between(_names(doubtful), since, LATEST_US, _STORED)
    searched = rows.reading.register(doubtful.select(["topic", "tag"]))
    both = f"(FROM {recent} UNION ALL FROM {candidates})"
    better = _best(rows, f"(FROM {both} SEMI JOIN {searched} USING (topic, tag))", selected)
    return pa.concat_tables([found.filter(is_certain), better])


def _names(series: pa.Table) -> SeriesNames:
    distinct = (pc.unique(series[column]) for column in ("topic", "tag"))
    return SeriesNames(*(it.to_pylist() if len(it) <= _NAMED_MAX else None for it in distinct))


def _best(rows: TagRows, candidates: str, selected: Mapping[str, str]) -> pa.Table:
    """Return each tag's winner, and in `discounted_us` the first time of a discounted candidate.

    Among rows of the same time, the highest position wins, and then the last one written.
    """
    discounted = is_discounted("micros", ARRIVAL, "quality", time.time_ns() // 1_000)
    fields = "".join(f", {quoted(name)} := {sql}" for name, sql in selected.items())
    order = f"(NOT {discounted}, coalesce(micros, {-(2**62)}), position, {quoted(PLACE)})"
    return rows.run(
        "SELECT topic, tag, discounted_us, unnest(best) FROM ("
        f"SELECT topic, tag, arg_max(struct_pack(micros{fields}), {order}) AS best, "
        f"min(micros) FILTER ({discounted}) AS discounted_us FROM {candidates} GROUP BY topic, tag)"
    )
