"""What each bag of a robot covers. An ingest of files stores it after the bag's rows."""

from collections import defaultdict
from collections.abc import Iterable
from functools import cache

import msgspec

from orderwire.kernel import NS_PER_S
from orderwire.pipeline.account.entries import Entries
from orderwire.pipeline.account.evidence import Backfill
from orderwire.pipeline.lake import Lake

SPLIT_NS = NS_PER_S
"""Files that follow each other within this time are parts of one recording."""


class BagEntry(msgspec.Struct, frozen=True):
    """One file."""

    source: str
    topics: tuple[Backfill, ...]
    versions: dict[str, int]
    """For each table that has rows of it, a version that had them."""


BAGS = Entries("_backfills", BagEntry)


def backfills_of(lake: Lake) -> list[Backfill]:
    """Return those whose tables no other program has removed rows from. Raises LakeError."""

    @cache
    def is_intact(table: str, version: int) -> bool:
        lake.declare(table)
        newest = lake.version(table)
        return newest is not None and newest >= version and not lake.removals(table, version)[0]

    return _joined(
        each
        for bag in BAGS.load(lake).values()
        for each in bag.topics
        if not each.rows or is_intact(each.table, bag.versions[each.table])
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
