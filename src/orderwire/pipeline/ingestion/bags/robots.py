"""Joins the bags of a robot with what its bridge has recorded."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from math import ceil
from time import time_ns
from typing import Any

import pyarrow as pa

from orderwire.base import NS_PER_MS
from orderwire.base.names import overlap
from orderwire.base.tabular.locations import Location
from orderwire.pipeline.account.amendments.bag_entries import BAGS, BagEntry
from orderwire.pipeline.account.evidence import Backfill
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.bags import presence
from orderwire.pipeline.ingestion.bags.matching import (
    TOLERANCE_MAX_US,
    BagDataFile,
    MatchBucket,
    StagePrints,
    pair_prints,
)
from orderwire.pipeline.ingestion.bags.tasks import StagedPieces, full_name
from orderwire.pipeline.journal.bag_positions import Expected
from orderwire.pipeline.sequences.spans import EARLIEST_MS
from orderwire.pipeline.spark.steps import TASK_BYTES, Steps, Tasks
from orderwire.pipeline.storage.features import check_readable
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX

BUCKET_ROWS = 400_000
"""The prints that one task holds in memory to pair them."""


class BagRobot:
    """The `robot` of one ingest of files. Its methods raise PipelineError."""

    def __init__(self, lake: Lake, name: str, staging: Location) -> None:
        self._lake = lake
        self._name = name
        self._staging = staging
        report = find_gaps(lake, sources=name)
        self.has_live_rows = any(each.rows for each in report.coverage)
        self._pending = [gap for gap in report.gaps if gap.state == "pending" and gap.source]
        self._compared_ns = max((each.end_ns or 0 for each in report.coverage), default=0)
        self._entries = BAGS.load(lake)

    def check_settled(self, topic: str, first_ns: int, last_ns: int) -> None:
        """Refuse messages whose live rows are still to come."""
        for gap in self._pending:
            if gap.overlaps(first_ns, last_ns) and overlap(gap.topic, full_name(self._name, topic)):
                raise LakeError(
                    f"{gap.count} samples of {gap.topic} are still at the robot or in the log, and "
                    "would get two rows; ingest them first, or `orderwire fleet retire` the robot"
                )

    def without_live(
        self,
        table: str,
        parts: Sequence[StagedPieces],
        columns: pa.Schema,
        files: Sequence[Location],
    ) -> Steps[list[StagedPieces] | None]:
        """Return the parts without the messages that have a live row; None if none has one.

        `files` are the parts' decoded files.
        """
        if not (files and self.has_live_rows and self._lake.rows(table)):
            return None
        size = sum(part.size_bytes for part in parts) // len(files)
        decoded = [BagDataFile(str(file), partition=None, size_bytes=size) for file in files]
        staged = yield Tasks(StagePrints(self._staging, columns, self._name), decoded)
        if not (messages := list(filter(None, staged))):
            return None

        first_us = min(each.first_us for each in messages) - TOLERANCE_MAX_US
        last_us = max(each.last_us for each in messages) + TOLERANCE_MAX_US
        span = first_us, last_us
        stored = self._files_during(table, span)
        staged = yield Tasks(StagePrints(self._staging, columns, self._name, span), stored)
        if not (live := list(filter(None, staged))):
            return None

        rows = sum(each.rows for each in (*messages, *live))
        count = ceil(rows / BUCKET_ROWS)
        size = TASK_BYTES * min(rows, BUCKET_ROWS) // BUCKET_ROWS
        buckets = [MatchBucket(number, count, size) for number in range(count)]
        listed = yield Tasks(partial(pair_prints, self._staging, messages, live), buckets)
        known = tuple(file for own in listed for file in own)
        return [part.without(known) for part in parts] if known else None

    def _files_during(self, name: str, span_us: tuple[int, int]) -> list[BagDataFile]:
        table = self._lake.existing(name)
        check_readable(table)
        return [
            BagDataFile(path, table.partition(path), entry["size_bytes"])
            for path, entry in table.files.items()
            if _may_have(span_us, entry)
        ]

    def record(
        self,
        identity: str,
        tables: Mapping[str, str],
        blocks: Mapping[str, Mapping[str, Expected]],
        refused: Collection[str],
        *,
        is_bridged: bool = False,
    ) -> Steps[None]:
        """Store what an intact file covers, given each topic's table and each table's blocks."""
        if not (everything := [each for own in blocks.values() for each in own.values()]):
            return
        span = min(each.first_ns for each in everything), max(each.last_ns for each in everything)
        if span[0] < EARLIEST_MS * NS_PER_MS <= span[1]:  # the clock was set while it was recorded
            return
        name = hashlib.sha256(repr((self._name, identity, span[0])).encode()).hexdigest()[:32]
        earlier = self._entries[name].topics if name in self._entries else ()
        searched = {}
        for table in blocks.keys() - refused:
            self._lake.declare(table + DEAD_SUFFIX)
            searched[table] = searched[table + DEAD_SUFFIX] = blocks[table]
        counts = yield from presence.count_rows(self._lake, searched)
        topics = []
        for topic, table in tables.items():
            if table in refused or counts.get(table + DEAD_SUFFIX):
                continue
            rows = counts[table].total() if table in counts else 0
            # Rows that were there already have not been compared again.
            unchanged = (it.compared_ns for it in earlier if (it.table, it.rows) == (table, rows))
            compared_ns = next(unchanged, self._compared_ns)
            names = self._name, full_name(self._name, topic), table
            topics.append(Backfill(*names, *span, rows, compared_ns))
        (partition, _) = everything[0].block
        now_ms = time_ns() // NS_PER_MS
        entry = BagEntry(self._name, tuple(topics), partition, now_ms, is_bridged)
        BAGS.store(self._lake, name, entry)


def _may_have(span_us: tuple[int, int], statistics: Mapping[str, Any]) -> bool:
    low, high = (statistics.get(f"{bound}.{TIME.name}") for bound in ("min", "max"))
    if not (isinstance(low, datetime) and isinstance(high, datetime)):
        return True
    low_s, high_s = (each.replace(tzinfo=each.tzinfo or UTC).timestamp() for each in (low, high))
    return low_s <= span_us[1] / 1e6 and span_us[0] / 1e6 <= high_s + 1  # statistics are rounded
