"""A numeric field of stored messages over time."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from orderwire.server.console.log import opened
from orderwire.server.console.messages import MessageSelection, search
from orderwire.server.console.numbers import PATH_CHARACTERS_MAX, number_at, parse_path
from orderwire.server.console.polling import Row
from orderwire.server.console.rows import SchemaOf, content_of, sample_header, shared_topic_of

POINTS_MAX = 10_000
SERIES_MAX = 8


class Charted(MessageSelection, frozen=True, kw_only=True):
    """The messages to chart."""

    field: Annotated[str, msgspec.Meta(min_length=1, max_length=PATH_CHARACTERS_MAX)]


def read_series(settings: Mapping[str, Any], charted: Charted, schema_of: SchemaOf) -> Row:
    """Return a series per topic; a message without the number has `None`. Raises OrderwireError."""
    steps = parse_path(charted.field)

    def point(record: Any) -> tuple[str, int, float | None]:
        number = number_at(content_of(record, schema_of).parsed(), steps)
        sample = sample_header(record)
        topic = shared_topic_of(record) or (sample.topic if sample else record.topic())
        return topic, record.timestamp()[1], number

    with opened(settings, charted.topic, charted.isolation) as log:
        points, position = search(log, charted, schema_of, POINTS_MAX, point)
    times: defaultdict[str, list[int]] = defaultdict(list)
    values: defaultdict[str, list[float | None]] = defaultdict(list)
    for topic, time_ms, number in sorted(points, key=lambda each: each[1]):
        times[topic].append(time_ms)
        values[topic].append(number)
    topics = sorted({topic for topic, _, number in points if number is not None})
    return position | {
        "series": [
            {"topic": topic, "times_ms": times[topic], "values": values[topic]}
            for topic in topics[:SERIES_MAX]
        ],
        "omitted_topics": len(topics[SERIES_MAX:]),
        "messages": len(points),
        "without_number": sum(number is None for _, _, number in points),
    }
