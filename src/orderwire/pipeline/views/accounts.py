"""A table's gaps. Its account is read again only if it may have changed."""

import time
from datetime import datetime
from threading import Lock
from typing import NamedTuple

import pyarrow as pa

from orderwire.base.caches import remember
from orderwire.base.names import decode
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, explained
from orderwire.pipeline.account.lakes import combined, ingests_of, table_report
from orderwire.pipeline.account.readings import status_folder
from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.reader.versions import TIME, LakeVersion, microseconds
from orderwire.pipeline.views.calendar import PlantCalendar
from orderwire.pipeline.views.catalog import VIEWS

TABLES_MAX = 16
KEPT_S = 60.0
"""A few changes, such as a data file that has vanished, come with no commit and no status."""


class _Read(NamedTuple):
    state: object
    at_s: float
    report: GapReport


_reads: dict[str, _Read] = {}
"""By the table's folder."""
_reading = Lock()


def account_of(lake: Lake, table: str, version: LakeVersion) -> GapReport:
    """Return a table's own account, which is empty if it has none. Raises PipelineError."""
    folder = lake.root / table
    status = {file.name for each in status_folder(folder).glob("*") for file in each.glob("*")}
    state = version.identity, version.snapshot and version.snapshot.version(), status
    with _reading:  # a dashboard's panels arrive together
        read = _reads.get(str(folder))
        if read is None or read.state != state or time.monotonic() > read.at_s + KEPT_S:
            own = (each for each in ingests_of(lake) if each == (lake, table))
            read = _Read(state, time.monotonic(), combined([table_report(*it) for it in own]))
            remember(_reads, str(folder), read, TABLES_MAX)
        return read.report


def known_until(report: GapReport, version: LakeVersion) -> int:
    """Return the present, or else the time when an ingest last worked on the table."""
    now_us = time.time_ns() // 1_000
    if report.as_of_ns is None:
        return now_us
    known_us = report.as_of_ns // 1_000
    if TIME in version.schema.names and pa.types.is_timestamp(version.schema.field(TIME).type):
        newest = max((high for _, high in version.bounds(TIME).values()), default=datetime.min)
        known_us = max(known_us, microseconds(newest))
    return min(now_us, known_us)


def gap_rows(lake: Lake, report: GapReport, calendar: PlantCalendar) -> pa.Table:
    """Return the rows of the view `gaps`. Raises PipelineError."""
    gaps = explained(report, EXPLANATIONS.load(lake).values()).gaps
    starts = pa.array([gap.start_ns and gap.start_ns // 1_000 for gap in gaps], pa.int64())
    columns = {
        TIME: starts,
        "end_time": [gap.end_ns and gap.end_ns // 1_000 for gap in gaps],
        "seconds": [
            None if it.start_ns is None or it.end_ns is None else (it.end_ns - it.start_ns) / 1e9
            for it in gaps
        ],
        "topic": [decode(gap.topic) for gap in gaps],
        "source": [gap.source for gap in gaps],
        "state": [gap.state for gap in gaps],
        "messages": [gap.count for gap in gaps],
        "reason": [gap.reason for gap in gaps],
        "explanation": [gap.explanation and gap.explanation.reason for gap in gaps],
    }
    return pa.table(columns | calendar.columns(starts), VIEWS["gaps"])
