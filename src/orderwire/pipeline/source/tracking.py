"""Compares a stream's position with the logs, which may have been replaced since it read them.

By default, a replaced log raises DataLossError. With `failOnDataLoss=false`, a recreated topic is
read from its first record, and a truncated partition continues from its new end.
"""

import logging
import time
from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from orderwire.pipeline.errors import DataLossError, OffsetsWentBackError
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log import offsets as plan
from orderwire.pipeline.log.client import TopicClient, replaced
from orderwire.pipeline.log.offsets import (
    Bounds,
    OffsetRange,
    Offsets,
    TopicPartition,
    Watermarks,
    refuse_unanswered,
)
from orderwire.pipeline.log.surveys import Surveyor, bounds_by_topic
from orderwire.pipeline.source.positions import StreamPosition
from orderwire.pipeline.source.subscription import Subscription

_LOG = logging.getLogger(__name__)

MISSING_ANSWERS_MAX = 5
"""Consecutive micro-batches in which a known partition may be missing before it counts as lost."""
_NO_RECORDS = Watermarks(low=0, high=0)


class Tracker:
    """The driver's view of the selected logs. Every method raises PipelineError.

    Attributes:
        bounds (Bounds): The watermarks in the latest survey.
    """

    def __init__(self, subscription: Subscription, client: TopicClient) -> None:
        self.client = client
        self._subscription = subscription
        self._options = subscription.options
        self._surveyor = Surveyor(client.topic_ids)
        self.bounds: Bounds = {}
        self._ids: Mapping[str, str] = {}
        """The topics' ids in the latest survey."""
        self._missing_surveys = 0
        """The consecutive calls of `resume` in which a known partition was missing."""
        self._has_checked_all = False
        """Whether `resume` has compared all anchors with the logs, which it does only once."""

    def initial(self, default: plan.Wanted) -> StreamPosition:
        """Return the position of a new query."""
        selected = self._subscription.checked_partitions(self.client)
        self._survey(selected)
        refuse_unanswered(selected, self.bounds)
        self._subscription.check_matches(may_appear=True)
        start = self._subscription.start(self.client, self.bounds, default)
        return replace(self._moved(StreamPosition({}, {}, {}), start), first=start)

    def resume(self, position: StreamPosition, *, needs_all: bool) -> StreamPosition:
        """Survey the logs, and return where the stream continues in them.

        Args:
            position: The end of the previous micro-batch.
            needs_all: The query ends when it makes no progress, so every leader must respond.
        """
        for _ in self._attempts():
            selected = self._subscription.partitions(self.client)
            self._survey(selected)
            position = self._with_paused(position, selected)
            if recreated := self._recreated(position, self._ids):
                position = position.without(recreated)
                self._surveyor.forget()  # the watermarks may be those of the earlier topics
                self._survey(selected)
            missing = position.offsets.keys() - position.paused - set(selected)
            shortened = plan.went_back(position.offsets, self.bounds)
            if not missing and not shortened and len(self.bounds) == len(selected):
                break
        for denial in self.client.denials({each.topic for each in missing}).values():
            raise denial
        position = self._after_truncation(position, shortened)
        self._check_missing(missing, is_final=needs_all)
        if needs_all:
            refuse_unanswered(selected, self.bounds)
        if not self._has_checked_all:
            self._check_anchors(position, position.offsets)
            self._has_checked_all = True
        return position

    def advance(self, old: StreamPosition, ends: Offsets) -> StreamPosition | None:
        """Return the position at `ends`, or None if a topic was recreated since the survey."""
        new = self._moved(old, ends)
        moved = {where for where, end in ends.items() if end != old.offsets.get(where)}
        # In this order, a truncation at any moment contradicts the old anchors or the new ones.
        if self._recreated(new, self.client.topic_ids({where.topic for where in moved})):
            self._surveyor.forget()
            return None
        self._check_anchors(old, {p: at for p, at in old.offsets.items() if p in moved})
        return new

    def ranges(
        self, start: StreamPosition, end: StreamPosition, *, is_replay: bool
    ) -> tuple[list[OffsetRange], Bounds]:
        """Return a micro-batch's ranges, and the watermarks of the logs that they refer to."""
        recreated: set[str] = set()
        if is_replay:
            selected = self._subscription.partitions(self.client)
            self._survey(selected)
            end = self._with_paused(end, selected)
            recreated = self._recreated(end, self._ids)
        begin = start.without(self._recreated(start, end.topic_ids)).offsets
        until = {where: at for where, at in end.offsets.items() if at > begin.get(where, 0)}
        if unselected := sorted(until.keys() & end.paused):
            skipped = [OffsetRange(*p, begin.get(p, 0), until.pop(p)) for p in unselected]
            _LOG.warning(
                "the repeated batch skips %s, which the options no longer select; selecting them "
                "again does not read these records",
                plan.describe_offsets(skipped),
            )
        for _ in self._attempts():
            bounds = self._watermarks(until, recreated)
            starts = {p: begin[p] if p in begin else self._first_of_new(p, bounds) for p in until}
            if not plan.losses(wanted := plan.ranges(starts, until), bounds):
                break
        if is_replay:
            self._check_anchors(end.without(recreated), until)
        return wanted, bounds

    def _attempts(self) -> Iterator[None]:
        """Pace the repetitions of a request whose response is incomplete or implausible."""
        yield
        for _ in range(self._options.offset_retries):
            time.sleep(self._options.offset_retry_ms / 1000)
            yield

    def _survey(self, selected: Collection[TopicPartition]) -> None:
        survey = self._surveyor.survey(
            {where.topic for where in selected},
            lambda _: bounds_by_topic(self.client.bounds(selected)),
        )
        self.bounds = survey.by_partition()
        self._ids = survey.ids

    def _watermarks(self, wanted: Offsets, recreated: set[str]) -> Bounds:
        topics = {where.topic for where in wanted} - recreated
        existing = wanted.keys() & self.client.partitions(sorted(topics))
        gone = dict.fromkeys(wanted.keys() - existing, _NO_RECORDS)
        return {**gone, **self.client.bounds(existing)}

    def _first_of_new(self, where: TopicPartition, bounds: Bounds) -> int:
        first = bounds.get(where, _NO_RECORDS).low
        if first > 0:
            problem = f"new partition {where} begins at offset {first} instead of 0"
            if self._options.fail_on_data_loss:
                raise DataLossError(f"{problem}; set failOnDataLoss=false to begin there")
            _LOG.warning("records are skipped (failOnDataLoss=false): %s", problem)
        return first

    def _moved(self, old: StreamPosition, ends: Offsets) -> StreamPosition:
        """Return the position at `ends`, with the surveyed ids and the logs' present anchors."""
        bounds = self.bounds
        stale = {
            p: end
            for p, end in ends.items()
            if p in bounds and end <= bounds[p].high
            if p not in old.anchors or end != old.offsets[p]
        }
        floors = {p: max(bounds[p].low, old.offsets[p] if p in old.anchors else 0) for p in stale}
        found = anchors.find(self.client.last_records, floors, stale)
        ids = {p.topic: self._ids[p.topic] for p in ends if p.topic in self._ids}
        ids |= {p.topic: old.topic_ids[p.topic] for p in old.offsets if p.topic in old.topic_ids}
        return replace(old, offsets=ends, topic_ids=ids, anchors={**old.anchors, **found})

    def _with_paused(
        self, position: StreamPosition, selected: Collection[TopicPartition]
    ) -> StreamPosition:
        others = position.offsets.keys() - set(selected)
        if new := set(filter(self._subscription.leaves_out, others - position.paused)):
            _LOG.warning(
                "the options no longer select %d partitions of this checkpoint, such as %s",
                *(len(new), min(new)),
            )
        return replace(position, paused=position.paused & others | new)

    def _recreated(self, position: StreamPosition, ids: Mapping[str, str]) -> set[str]:
        """Report the topics whose ids differ from the position's, and return them."""
        known = position.topic_ids
        changes = {
            where: f"belongs to topic id {ids[topic]}, not {known[topic]}"
            for where in position.offsets
            if (topic := where.topic) in ids and known.get(topic, ids[topic]) != ids[topic]
        }
        self._report(changes)
        return {where.topic for where in changes}

    def _check_anchors(self, position: StreamPosition, ends: Offsets) -> None:
        self._report(anchors.changes(self.client.last_records, position.anchors, ends, self.bounds))

    def _report(self, changes: Mapping[TopicPartition, str]) -> None:
        for where, why in sorted(changes.items()):
            if self._options.fail_on_data_loss:
                raise replaced(where, why)
            _LOG.warning("records are skipped (failOnDataLoss=false): %s %s", where, why)

    def _after_truncation(self, position: StreamPosition, shortened: Offsets) -> StreamPosition:
        """Move a position back to the ends of truncated partitions.

        A position without an anchor may lie ahead on purpose.
        """
        if shortened and self._options.fail_on_data_loss:
            where, high = min(shortened.items())
            raise OffsetsWentBackError(
                f"{where} ends at {high}, but offset {position.offsets[where]} was read before "
                f"({len(shortened)} such partitions). The topic was recreated or its log was "
                "truncated; start with a new checkpoint, or set failOnDataLoss=false to continue"
            )
        ends = {where: high for where, high in shortened.items() if where in position.anchors}
        self._report({where: f"was truncated to offset {high}" for where, high in ends.items()})
        kept = {where: anchor for where, anchor in position.anchors.items() if where not in ends}
        return replace(position, offsets={**position.offsets, **ends}, anchors=kept)

    def _check_missing(self, missing: Collection[TopicPartition], *, is_final: bool) -> None:
        self._missing_surveys = self._missing_surveys + 1 if missing else 0
        if not missing:
            return
        problem = f"{len(missing)} known partitions are gone, first {min(missing)}"
        if not self._options.fail_on_data_loss:
            if self._missing_surveys == 1:
                _LOG.warning("continuing (failOnDataLoss=false): %s", problem)
        elif is_final or self._missing_surveys > MISSING_ANSWERS_MAX:
            raise DataLossError(
                f"{problem}. If their topics were deleted on purpose, leave them out with the "
                "option exclude or subscribe, or set failOnDataLoss=false"
            )
