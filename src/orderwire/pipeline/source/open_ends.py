"""Lets each query on a view or a reused DataFrame read the records that the log has by then.

From 4.1 on, Spark plans a Python source once per `load()`, and reuses its tasks for every query
(`PythonDataSourceV2.getOrCreateReadInfo`). Each task therefore resolves the options again when it
starts. A partition's first task moves its start, and its last task moves its end. One task also
takes the partitions that had no records, or did not exist, when the tasks were planned.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from orderwire.pipeline.errors import OffsetsWentBackError
from orderwire.pipeline.log.client import TopicClient, answered_bounds
from orderwire.pipeline.log.offsets import (
    LATEST,
    Bounds,
    OffsetRange,
    TopicPartition,
    Watermarks,
    losses,
)
from orderwire.pipeline.source.options import SourceOptions
from orderwire.pipeline.source.subscription import Subscription

_LOG = logging.getLogger(__name__)


class OpenEnds(NamedTuple):
    """What a task reads beyond its planned ranges."""

    first_of: frozenset[TopicPartition] = frozenset()
    last_of: frozenset[TopicPartition] = frozenset()
    all_except: frozenset[TopicPartition] | None = None
    """If it takes the partitions without a task: those that have one."""


class Resolved(NamedTuple):
    """A task's ranges when it starts."""

    planned: list[OffsetRange]
    added: list[OffsetRange]
    bounds: Bounds


def has_open_end(options: SourceOptions) -> bool:
    """Return False if the options give each partition's ending offset as a number."""
    if options.ending_ms is not None or isinstance(options.ending, str):
        return True
    return LATEST in options.ending.values()


def open_ends(tasks: Sequence[Sequence[OffsetRange]]) -> list[OpenEnds]:
    """Return the open ends of each task, given their ranges."""
    ascending = sorted(each for own in tasks for each in own)
    first = {each.where: each for each in reversed(ascending)}
    last = {each.where: each for each in ascending}
    return [
        OpenEnds(
            frozenset(each.where for each in own if each == first[each.where]),
            frozenset(each.where for each in own if each == last[each.where]),
            frozenset(last) if number == 0 else None,
        )
        for number, own in enumerate(tasks)
    ]


def resolve(
    options: SourceOptions, client: TopicClient, ranges: Sequence[OffsetRange], ends: OpenEnds
) -> Resolved:
    """Return a task's ranges as the log is now. Raises PipelineError."""
    own = {each.where: each for each in ranges}
    partitions = own.keys() & client.partitions(sorted({where.topic for where in own}))
    if ends.all_except is not None:
        partitions |= set(Subscription(options).checked_partitions(client)) - ends.all_except
    bounds = answered_bounds(client, partitions)
    _report_losses(options, ranges, {**dict.fromkeys(own, Watermarks(low=0, high=0)), **bounds})

    planned = []
    added = []
    for now in Subscription(_restricted(options, bounds)).ranges(client, bounds):
        if (before := own.get(now.where)) is None:
            added.append(now)
            continue
        start = now.start if now.where in ends.first_of else max(now.start, before.start)
        if start < (end := min(now.end, before.end)):
            planned.append(now._replace(start=start, end=end))
        if now.where in ends.last_of and before.end < now.end:
            added.append(now._replace(start=max(now.start, before.end)))
    return Resolved(planned, added, bounds)


def _report_losses(options: SourceOptions, ranges: Sequence[OffsetRange], bounds: Bounds) -> None:
    """Report planned records that are gone. Expiry is no error, because every old view has it."""
    gone = losses(ranges, bounds)
    for loss in gone if options.fail_on_data_loss else ():
        if loss.end > bounds[TopicPartition(loss.topic, loss.partition)].high:
            raise OffsetsWentBackError(
                f"{loss}. The topic was deleted, recreated or truncated after the DataFrame's "
                "first query was planned; load it again, or set failOnDataLoss=false"
            )
    if gone:
        _LOG.warning(
            "%d records have left the log since the DataFrame's first query was planned; %s",
            sum(loss.end - loss.start for loss in gone),
            gone[0],
        )


def _restricted(options: SourceOptions, bounds: Bounds) -> SourceOptions:
    """Remove the other tasks' partitions from the options that list partitions."""
    changes = {}
    for name in ("starting", "ending", "starting_ms", "ending_ms"):
        if isinstance(given := getattr(options, name), Mapping):
            changes[name] = {where: given[where] for where in bounds if where in given}
    return replace(options, **changes)
