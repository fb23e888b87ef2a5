"""The partitions that the source's options select, and the offsets at which they start and end."""

from collections.abc import Collection

from orderwire.pipeline.errors import OptionError, UnknownTopicError
from orderwire.pipeline.log import offsets as plan
from orderwire.pipeline.log.client import TopicClient, answered_bounds
from orderwire.pipeline.log.exclusion import RecordFilter, all_records
from orderwire.pipeline.log.offsets import Bounds, Offsets, TopicPartition, refuse_unanswered
from orderwire.pipeline.source.options import SourceOptions
from orderwire.pipeline.source.selection import NamedTopics


class Subscription:
    """Applies one of the options `topics`, `subscribe`, `subscribePattern` and `assign`."""

    def __init__(self, options: SourceOptions) -> None:
        self.options = options
        self._named = NamedTopics(options.named, options.excluded) if options.named else None

    def close(self) -> None:
        """Drop what refers to a client."""
        if self._named:
            self._named.close()

    def partitions(self, client: TopicClient) -> list[TopicPartition]:
        """Return the selected partitions that exist."""
        options = self.options
        if self._named:
            return client.partitions(self._named.select(client))
        if options.pattern is not None:
            return client.partitions(list(filter(options.pattern.fullmatch, client.topics())))
        return [each for each in client.partitions(options.topics) if not self.leaves_out(each)]

    def leaves_out(self, where: TopicPartition) -> bool:
        """Return whether the options explain why `partitions` has not returned this one."""
        options = self.options
        if self._named:
            return self._named.leaves_out(where.topic)
        if options.pattern is not None:
            return not options.pattern.fullmatch(where.topic)
        if options.assigned is not None:
            return where not in options.assigned
        return where.topic not in options.topics

    def checked_partitions(self, client: TopicClient) -> list[TopicPartition]:
        """Like `partitions`. Raises UnknownTopicError if a named one is missing."""
        found = self.partitions(client)
        if absent := sorted(set(self.options.assigned or ()) - set(found)):
            raise UnknownTopicError(f"option assign names {absent[0]}, which does not exist")
        required = self._named.required if self._named else set(self.options.topics)
        if missing := required - {each.topic for each in found}:
            raise UnknownTopicError(
                f"topic {', '.join(sorted(missing))} does not exist on "
                f"{dict(self.options.client)['bootstrap.servers']}; create it first"
            )
        return found

    def bounds(self, client: TopicClient) -> Bounds:
        """Return the watermarks of all `checked_partitions`. Raises PipelineError."""
        return answered_bounds(client, self.checked_partitions(client))

    def check_matches(self, *, may_appear: bool) -> None:
        """Report the patterns that no topic matches. Raises OptionError if nothing can be read."""
        if self._named:
            self._named.check_matches(may_appear=may_appear)

    def shared(self, client: TopicClient) -> frozenset[str]:
        """Return the Kafka topics whose records are selected by the names in their keys."""
        return frozenset(self._named.shared(client) if self._named else ())

    def record_filter(self, shared: Collection[str]) -> RecordFilter:
        """Return a filter that removes the unwanted topics from these `shared` ones."""
        return self._named.record_filter(shared) if self._named and shared else all_records

    def start(self, client: TopicClient, bounds: Bounds, default: plan.Wanted) -> Offsets:
        """Return the first offsets to read. Raises OptionError."""
        options = self.options
        wanted = options.starting or default
        if options.starting_ms is not None:
            wanted = found = _offsets_at(client, "starting", options.starting_ms, bounds)
            unmatched = sorted(p for p in found if found[p] == plan.LATEST)
            if unmatched and not options.unmatched_starts_at_end:
                raise OptionError(
                    f"{unmatched[0]} has no record at or after the starting timestamp; give "
                    "milliseconds since 1970, or set startingOffsetsByTimestampStrategy=latest"
                )
        return plan.resolve("startingOffsets", wanted, bounds)

    def end(self, client: TopicClient, bounds: Bounds) -> Offsets:
        """Return the offsets at which a batch ends. Raises OptionError."""
        wanted = self.options.ending
        if self.options.ending_ms is not None:
            wanted = _offsets_at(client, "ending", self.options.ending_ms, bounds)
        return plan.resolve("endingOffsets", wanted, bounds)

    def ranges(self, client: TopicClient, bounds: Bounds) -> list[plan.OffsetRange]:
        """Return the ranges of a batch query. Raises OptionError."""
        return plan.ranges(self.start(client, bounds, "earliest"), self.end(client, bounds))


def _offsets_at(client: TopicClient, side: str, times_ms: int | Offsets, bounds: Bounds) -> Offsets:
    if isinstance(times_ms, int):
        times_ms = dict.fromkeys(bounds, times_ms)
    plan.require_all(f"{side}OffsetsByTimestamp", times_ms, bounds)
    found = client.offsets_for_times(times_ms) if times_ms else {}
    refuse_unanswered(bounds, found)
    if side == "starting":
        return found
    # The log may have grown since `bounds` was read.
    return {p: min(offset, bounds[p].high) for p, offset in found.items()}
