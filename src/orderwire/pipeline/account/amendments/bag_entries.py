"""What each bag of a robot covers. An ingest of files stores it after the bag's rows."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cache

import msgspec

from orderwire.base import NS_PER_S
from orderwire.pipeline.account.amendments.entries import Entries
from orderwire.pipeline.account.evidence import Backfill, BridgedBackfill
from orderwire.pipeline.storage.lake import Lake

SPLIT_NS = NS_PER_S
"""Files that follow each other within this time are parts of one recording."""


class BagEntry(msgspec.Struct, frozen=True):
    """The topics and times that one bag file covers."""

    source: str
    topics: tuple[Backfill, ...]
    partition: int
    """The `_partition` of its rows."""
    entered_ms: int
    is_bridged: bool = False
    """Whether its messages came through the robot's bridge."""


BAGS = Entries("_backfills", BagEntry)


def backfills_of(lake: Lake, changed_ms: Callable[[str], int | None]) -> list[Backfill]:
    """Return the stored backfills whose rows are still in their tables. Raises LakeError.

    `changed_ms` returns a table's `Account.changed_ms`. A restore may not show there.
    """

    @cache
    def partitions(table: str) -> set[tuple[int | None, int | None]]:
        lake.declare(table)
        if (snapshot := lake.snapshot(table)) is None:
            return set()
        lows, highs = map(snapshot.files.column, ("min._partition", "max._partition"))
        return set(zip(lows.values(), highs.values(), strict=True))

    def has_rows(bag: BagEntry, table: str) -> bool:
        return (changed_ms(table) or 0) < bag.entered_ms and any(
            low is None or high is None or low <= bag.partition <= high
            for low, high in partitions(table)
        )

    return _joined(
        BridgedBackfill(*each) if bag.is_bridged else each
        for bag in BAGS.load(lake).values()
        for each in bag.topics
        if not each.rows or has_rows(bag, each.table)
    )


def _joined(backfills: Iterable[Backfill]) -> list[Backfill]:
    """Extend each part of a recording to the start of the next."""
    by_topic: dict[str, list[Backfill]] = defaultdict(list)
    for each in sorted(backfills, key=lambda each: each.start_ns):
        own = by_topic[each.topic]
        if own and 0 < each.start_ns - own[-1].end_ns <= SPLIT_NS:
            own[-1] = own[-1]._replace(end_ns=each.start_ns)
        own.append(each)
    return [each for own in by_topic.values() for each in own]
