"""Remove a table's rows from before a time, also while its ingest runs.

A file with both older and newer rows is first split, in a commit that changes no data. The commit
that removes rows then only removes whole files, which a streaming reader can ignore. Its
transaction version is the total of all rows removed this way. The ingest and the account add that
to the table's rows, so they see no loss, whatever becomes of the table's history.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
from deltalake import CommitProperties, Transaction
from deltalake.exceptions import CommitFailedError

from orderwire.base import NS_PER_MS
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.journal.bag_removals import record_removal
from orderwire.pipeline.journal.journal import RAW
from orderwire.pipeline.maintenance import compaction, jobs
from orderwire.pipeline.maintenance.tasks import (
    AgeSurvey,
    Cutoff,
    Separator,
    SplitFiles,
    UnknownTopics,
)
from orderwire.pipeline.storage import commits, features
from orderwire.pipeline.storage.catalog import EXPIRY
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.snapshot import DELETED, Snapshot
from orderwire.pipeline.storage.tables import TABLES, UPSERT, is_undecoded

SURVEY_SHARE = 1 / 16
"""The cost of reading a file's times, compared with rewriting it."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)

_Entry = Mapping[str, Any]
_Finding = AgeSurvey | SplitFiles | UnknownTopics


class Step(NamedTuple):
    """The numbers of rows that one step has removed."""

    rows: int = 0
    recent_rows: int = 0
    """Those that were ingested much later than their times."""
    is_last: bool = True


def time_columns(schema: pa.Schema) -> list[pa.Field]:
    """Return the columns with a row's own time and its record's, as far as a table has them."""
    names = kinds.source_names(schema) or {kinds.TIME.name}
    own = [column for column in schema if column.name in names]
    record = "timestamp_ms" if is_undecoded(schema) else "_timestamp_ms"
    return [
        *(column for column in own if pa.types.is_timestamp(column.type)),
        *(column for column in schema if column.name == record and column.type == pa.int64()),
    ]


def why_timeless(lake: Lake, name: str) -> str | None:
    """Return why the age of a table's rows is no reason to remove them, if it is none."""
    if name in TABLES and name != RAW:
        return "it holds traces or results"
    if UPSERT in lake.existing(name).metadata().configuration:
        return "it holds the current row of each key, which only a tombstone removes"
    return None


def bounds_ms(file: _Entry, column: str) -> tuple[int, int] | None:
    """Return the earliest and the latest time of a column, if a file's statistics have them."""
    least = file.get(f"min.{column}")
    most = file.get(f"max.{column}")
    if least is None or most is None:
        return None
    return _milliseconds(least), _milliseconds(most)


def _milliseconds(bound: datetime | int) -> int:
    if isinstance(bound, int):
        return bound
    return (bound.replace(tzinfo=bound.tzinfo or UTC) - _EPOCH) // _MILLISECOND


@dataclass
class OldRows:
    """The removals from one table. It remembers the times of the files that tasks have read."""

    lake: Lake
    name: str
    topics: set[str] = field(default_factory=set)
    """In `raw_messages`, the Kafka topics seen so far. A file with others takes a second step."""
    _surveys: dict[str, AgeSurvey] = field(default_factory=dict)

    def check_readable(self, cutoff: Cutoff) -> None:
        """Raise LakeError if old rows may be in a file with a deletion vector, which steps skip."""
        table = self.lake.existing(self.name)
        features.check_readable(table, _candidates(table, cutoff))

    def count(self, cutoff: Cutoff) -> int:
        """Return the rows that would be removed."""
        table = self.lake.existing(self.name)
        separator = Separator(table.root, table.columns, time_columns(table.columns), cutoff)
        files = _candidates(table, cutoff)
        return sum(separator.count(jobs.stored_file(table, file)) for file in files)

    def plan(
        self,
        cutoff: Cutoff,
        budget: float,
        slack_ms: int = 0,
        has_topic: Callable[[str], bool] | None = None,
    ) -> jobs.MaintenanceWork[Step]:
        """Plan the removal of some or all old rows.

        Args:
            cutoff: Which rows.
            budget: The cost at which the step takes no further file.
            slack_ms: A file is split only for rows that are this much older than the cutoff. By
                then, a file with the rows of one day has expired as a whole.
            has_topic: In `raw_messages`, remove only the records of these Kafka topics.

        Raises:
            PipelineError: The table cannot be read, or forbids it.
            CommitFailedError: In the commit, if another program has replaced one of the files.
        """
        table = self.lake.existing(self.name)
        features.check_readable(table, ())
        self._surveys = {file: each for file, each in self._surveys.items() if file in table.files}
        topics = None
        if has_topic and self.name == RAW:
            topics = {topic: has_topic(topic) for topic in self.topics}
        times = time_columns(table.columns)
        is_removable = not features.is_enabled(table, features.APPEND_ONLY)
        separator = Separator(
            table.root, table.columns, times, cutoff, slack_ms, topics, may_split=is_removable
        )

        old: dict[str, int] = {}
        examined: list[str] = []
        cost = 0.0
        for file in _candidates(table, cutoff):
            if cost >= budget:
                break
            if DELETED in table.files[file]:
                continue
            survey = self._surveys.get(file)
            if survey is None or separator.must_split(survey):
                examined.append(file)
                share = SURVEY_SHARE if _looks_old(table.files[file], times, cutoff) else 1
                cost += jobs.cost_of(table, [file], share)
            elif survey.newest_ms < cutoff.before_ms:
                old[file] = survey.rows
                cost += jobs.cost_of(table, [file], SURVEY_SHARE)

        def commit(results: list[_Finding]) -> Step:
            findings = dict(zip(examined, results, strict=True))
            return self._commit(table, separator, old, findings, is_last=cost < budget)

        tasks = [partial(separator.examine, jobs.stored_file(table, file)) for file in examined]
        return jobs.MaintenanceWork(tasks, commit, frozenset([*old, *examined]), cost)

    def _commit(
        self,
        table: Snapshot,
        separator: Separator,
        old: dict[str, int],
        findings: Mapping[str, _Finding],
        *,
        is_last: bool,
    ) -> Step:
        """Replace the split files, and then remove the files in `old` and all other old files."""
        before_ms = separator.cutoff.before_ms
        splits: dict[str, SplitFiles] = {}
        for file, found in findings.items():
            if isinstance(found, UnknownTopics):
                self.topics |= found.names
                is_last = False
            elif isinstance(found, SplitFiles):
                splits[file] = found
                old |= {str(table.root / name): rows for name, rows in found.old.items()}
            else:
                self._surveys[file] = found
                if found.newest_ms < before_ms:
                    old[file] = found.rows
        if not separator.may_split and (
            old or any(map(separator.must_split, self._surveys.values()))
        ):
            raise LakeError(
                f"table {self.name} has the property {features.APPEND_ONLY}=true, so its old "
                "rows cannot be removed; set it to false"
            )
        if splits:
            table = self._replace(table, splits)
        if old:
            self._remove(table, old)
        recent_ms = (before_ms + time.time_ns() // NS_PER_MS) // 2
        recent = [file for file in old if table.files[file]["modification_time"] > recent_ms]
        return Step(sum(old.values()), sum(old[file] for file in recent), is_last)

    def _replace(self, table: Snapshot, splits: Mapping[str, SplitFiles]) -> Snapshot:
        actions: list[commits.Action] = []
        for file, split in splits.items():
            actions += compaction.replacement(table, [file], split.old | split.newer)
        is_unaffected = partial(compaction.are_intact, splits)
        return self.lake.commit_actions(self.name, table, actions, is_unaffected=is_unaffected)

    def _remove(self, table: Snapshot, rows: Mapping[str, int]) -> None:
        """Remove whole files, given their rows. A change data feed can report that."""
        earlier = table.transaction_version(EXPIRY)

        def is_unaffected(newer: Snapshot) -> bool:
            is_same_total = newer.transaction_version(EXPIRY) == earlier
            return is_same_total and compaction.are_intact(rows, newer)

        if not is_unaffected(self.lake.existing(self.name)):
            raise CommitFailedError(f"another writer has replaced old files of table {self.name}")
        record_removal(self.lake, self.name, list(rows))
        properties = CommitProperties(
            custom_metadata={COMMIT_KEY: {"application": EXPIRY}},
            app_transactions=[Transaction(EXPIRY, (earlier or 0) + sum(rows.values()))],
        )
        actions = [compaction.removal(table, file, data_change=True) for file in rows]
        self.lake.commit_actions(self.name, table, actions, properties, is_unaffected)


def _candidates(table: Snapshot, cutoff: Cutoff) -> list[str]:
    """Return the files whose statistics do not rule out old rows."""
    columns = [each.name for each in time_columns(table.columns)]
    # The record's time is a number, so it is the faster one to compare.
    deciding = columns[::-1] if cutoff.needs_both else columns[:1]
    files = list(table.files)
    for column in deciding:
        keys = (f"{kind}.{column}" for kind in ("null_count", "min", "max"))
        nulls, least, most = (table.files.column(key, files) for key in keys)
        files = [f for f in files if nulls[f] != 0 or not _is_recent(least[f], most[f], cutoff)]
    return files


def _is_recent(least: datetime | int | None, most: datetime | int | None, cutoff: Cutoff) -> bool:
    if least is None or most is None:
        return False
    return cutoff.before_ms <= _milliseconds(least) and _milliseconds(most) <= cutoff.latest_ms


def _looks_old(file: _Entry, times: Sequence[pa.Field], cutoff: Cutoff) -> bool:
    """Return whether a file's statistics suggest that it needs no split."""
    latest = [bounds[1] for each in times if (bounds := bounds_ms(file, each.name))]
    return bool(latest) and max(latest) < cutoff.before_ms
