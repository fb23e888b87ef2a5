"""The rules as functions of Arrow arrays, for Spark's executors."""

import numpy as np
import pyarrow as pa

from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.views import counters
from orderwire.pipeline.views.calendar import PlantCalendar
from orderwire.pipeline.views.holding import HeldRows, holding_of
from orderwire.pipeline.views.series import related_topics

PIECES = pa.list_(pa.struct({"start": pa.int64(), "end": pa.int64()}))
STEPS = pa.list_(pa.struct({"increase": pa.float64(), "doubt": pa.string()}))


def periods(calendar: PlantCalendar, times: pa.Array) -> pa.Array:
    """Return the day and the shift of each time."""
    return pa.record_batch(calendar.columns(times)).to_struct_array()


def deaths(topics: pa.Array) -> pa.Array:
    """Return for each topic those that end its values."""
    return pa.array([related_topics(each)[1] for each in topics.to_pylist()], pa.list_(pa.string()))


def pieces(
    calendar: PlantCalendar,
    report: GapReport,
    known_us: int,
    topics: pa.Array,
    *columns: pa.Array,
) -> pa.Array:
    """Return the `PIECES` in which each row held. The columns are those of `HeldRows`."""
    arrays = [each.to_numpy(zero_copy_only=False) for each in columns]
    edges = calendar.edges(int(arrays[0].min(initial=known_us)), known_us)
    encoded = topics.dictionary_encode()
    found = [np.zeros((3, 0), np.int64)]
    for index, topic in enumerate(encoded.dictionary.to_pylist()):
        own = np.flatnonzero(encoded.indices.to_numpy() == index)
        series = HeldRows(*(each[own] for each in arrays))
        at, *bounds = holding_of(report, topic, known_us).pieces(series, edges)
        found.append(np.array([own[at], *bounds]))
    joined = np.hstack(found)
    rows, *bounds = joined[:, joined[0].argsort(kind="stable")]
    values = pa.StructArray.from_arrays(bounds, fields=list(PIECES.value_type))
    return pa.ListArray.from_arrays(np.searchsorted(rows, np.arange(len(topics) + 1)), values)


def steps(numbers: pa.Array) -> pa.Array:
    """Return the `STEPS` of each list of a counter's readings."""
    found = []
    for each in numbers:
        increases, doubts = counters.steps(each.values.to_numpy())
        columns = increases, pa.array(counters.DOUBTS).take(doubts)
        found.append(pa.StructArray.from_arrays(columns, fields=list(STEPS.value_type)))
    return pa.ListArray.from_arrays(np.cumsum([0, *map(len, found)]), pa.concat_arrays(found))
