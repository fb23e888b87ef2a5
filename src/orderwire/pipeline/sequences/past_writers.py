"""Keeps an account from growing with each start of a ROS 2 node or tool.

The numbers of a DDS writer matter only where they jump; see `publishers`. If a forgotten writer
resumes after a gap, that gap is still reported, but the writer adds no topic or count to it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

import numpy as np

from orderwire.pipeline.sequences.arrivals import LAST_MS, SERIES, Arrivals
from orderwire.pipeline.sequences.spans import Series

WRITERS_KEPT = 200
"""Per source and topic: those that have published most recently."""


def without_past_writers(arrivals: Arrivals, earlier: Iterable[Arrivals]) -> Arrivals:
    """Forget the DDS writers without a jump, except for the `WRITERS_KEPT` most recent.

    `arrivals` is a union, and `earlier` is the rest of its account.
    """
    past = _past_writers(arrivals)
    if not past:
        return arrivals
    for part in earlier:  # forgetting the middle of a writer's numbers would create a jump
        past.difference_update(part.series)
    return arrivals.only([series not in past for series in arrivals.series])


def without_unbroken_writers(parts: Callable[[], Iterable[Arrivals]]) -> Iterator[Arrivals]:
    """Yield an account's parts without the writers that have a single span, and thus no jump.

    These are most of an old fleet's series. One per source and topic stays, because it shows that
    the topic was recorded. The parts are read twice, so that only one is in memory with them all.
    """
    hashes = []
    span_hashes = []
    for part in parts():
        own = np.array([hash(series.publisher) for series in part.series], np.int64)
        hashes.append(own)
        span_hashes.append(own[part.fields[SERIES]])
    distinct, spans = np.unique(np.concatenate(span_hashes), return_counts=True)
    named: set[tuple[str, str]] = set()
    for part, own in zip(parts(), hashes, strict=True):
        is_kept = (own == hash("")) | (spans[np.searchsorted(distinct, own)] > 1)
        last = {
            (each.source, each.topic): at for at, each in enumerate(part.series) if each.publisher
        }
        is_kept[[at for names, at in last.items() if names not in named]] = True
        named.update(last)
        yield part.only(is_kept)


def _past_writers(arrivals: Arrivals) -> set[Series]:
    owners = arrivals.fields[SERIES]
    oldest_first = owners[np.argsort(arrivals.fields[LAST_MS])]
    has_one_span = np.bincount(owners)[oldest_first] == 1
    by_topic = defaultdict(list)
    for index in oldest_first[has_one_span].tolist():
        series = arrivals.series[index]
        if series.kind == "publisher":
            by_topic[series.kafka_topic, series.source, series.topic].append(series)
    return {series for own in by_topic.values() for series in own[:-WRITERS_KEPT]}
