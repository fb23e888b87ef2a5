"""The ids and watermarks of many topics, from which an ingest or a stream plans its next batch."""

import time
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import NamedTuple, TypeAlias

from orderwire.pipeline.log.offsets import Bounds, TopicPartition, Watermarks

IDLE_ID_SECONDS = 10.0
"""How often the ids of idle topics are compared. A recreated one may have the same watermarks."""

TopicBounds: TypeAlias = dict[str, dict[int, Watermarks]]


class TopicSurvey(NamedTuple):
    """The ids and watermarks of the topics that exist."""

    ids: dict[str, str]
    bounds: TopicBounds

    def is_recreated(self, topic: str, known_id: str | None) -> bool:
        """Return whether an id belongs to an earlier topic of that name."""
        current = self.ids.get(topic)
        return bool(known_id and current and known_id != current)

    def by_partition(self) -> Bounds:
        """Return the watermarks of all topics in one mapping."""
        return {
            TopicPartition(topic, number): marks
            for topic, own in self.bounds.items()
            for number, marks in own.items()
        }


def bounds_by_topic(bounds: Bounds) -> TopicBounds:
    """Invert `TopicSurvey.by_partition`."""
    found: TopicBounds = defaultdict(dict)
    for (topic, number), marks in bounds.items():
        found[topic][number] = marks
    return dict(found)


class Surveyor:
    """Repeats a survey. A topic whose watermarks are unchanged usually keeps its id."""

    def __init__(self, topic_ids: Callable[[Collection[str]], dict[str, str]]) -> None:
        self._topic_ids = topic_ids
        self.forget()

    def forget(self) -> None:
        """Let the next survey request every id."""
        self._known = TopicSurvey({}, {})
        self._expires_at = time.monotonic() + IDLE_ID_SECONDS

    def survey(
        self, topics: Collection[str], bounds_of: Callable[[Collection[str]], TopicBounds]
    ) -> TopicSurvey:
        """Request the watermarks, and the ids that may have changed. Raises PipelineError."""
        if time.monotonic() >= self._expires_at:
            self.forget()
        known = self._known
        # First the ids of new topics: if they still hold later, the watermarks are of those logs.
        ids = self._topic_ids([topic for topic in topics if topic not in known.bounds])
        bounds = bounds_of(topics)
        changed = []
        for topic in bounds.keys() & known.bounds.keys():
            if bounds[topic] != known.bounds[topic]:
                changed.append(topic)
            elif topic in known.ids:
                ids[topic] = known.ids[topic]
        self._known = TopicSurvey(ids | self._topic_ids(changed), bounds)
        return self._known
