"""Imports text files into a tag table, each reading once.

Tasks divide the files into blocks. In each round, further tasks decode some blocks and leave out
the readings that the table has, and one commit adds the rest. The rows are the only record of
progress, so a crash or a restore needs no recovery. All imports share one Delta application id,
so a commit fails if another import has committed since the table was read.
"""

import logging
import time
import uuid
from collections import ChainMap, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec
from pyspark.sql import SparkSession

from orderwire.base.tabular.locations import Location, remove_folder
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.errors import (
    InterferenceError,
    OptionError,
    TableChangedError,
    WriterConflictError,
)
from orderwire.pipeline.ingestion.history import arguments, matching
from orderwire.pipeline.ingestion.history.blocks import DividedFile, HistoryBlock, TextFile, divide
from orderwire.pipeline.ingestion.history.decoding import DecodedBlock, decode, settle
from orderwire.pipeline.ingestion.history.findings import shown
from orderwire.pipeline.ingestion.history.ledger import PastImports
from orderwire.pipeline.ingestion.history.matching import ImportPeriod, Matched, WaitingFile
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.overlap import ImportVerdict
from orderwire.pipeline.ingestion.history.recording import LiveRecording
from orderwire.pipeline.ingestion.history.series import RECORD_TIME
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.ingestion.typed.landing import COMMIT_ATTEMPTS_MAX
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.maintenance import operations
from orderwire.pipeline.maintenance.old_rows import bounds_ms
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.jobs import described, map_tasks
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.spark.sizes import groups_of
from orderwire.pipeline.storage.features import check_readable
from orderwire.pipeline.storage.lake import FILES_LOCK_SECONDS, Lake
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.views.calendar import checked_shifts

_LOG = logging.getLogger(__name__)
APPLICATION = "import"
ROUND_BYTES_PER_CORE = 64 << 20
"""The text of one commit. It limits the waiting readings, and the work that a crash can undo."""
_US_PER_MS = 1_000
_ANY_MS = 0, 2**62
_RECENT_S = 7 * 86_400
"""How long the log keeps records by default."""


class HistoryImported(msgspec.Struct, frozen=True):
    """What `import_history` did. Each line that was read is imported, skipped or refused."""

    rows: int
    """The readings that were added."""
    duplicates: int
    """The readings that the table or another line had already."""
    recorded: int
    """The readings that were left out because the live recording has them, or covers their time."""
    waiting: int
    """The readings that were refused because the table's ingest may still add them."""
    imported_lines: int
    skipped_lines: int
    """Headers, comments, and other lines without a reading."""
    refused_lines: int
    errors: list[str]
    """Why lines or whole files were refused, with file, line and remedy."""
    warnings: list[str]


def import_history(
    spark: SparkSession,
    lake: Lake,
    files: arguments.Paths,
    table: str,
    *,
    topic: str | None = None,
    time_field: Iterable[str] | str = (),
    time_zone: Iterable[str] | str | None = None,
    date_order: str | None = None,
    epoch_unit: str | None = None,
    csv_delimiter: str | None = None,
    decimal_comma: bool = False,
    charset: str | None = None,
    tag_list: Iterable[str] | str = (),
    tag: Iterable[str] | str = (),
    quality_field: str | None = None,
    good_quality: Iterable[str | int] | str | int | None = None,
    shifts: Iterable[str] | str = (),
    ahead_of_ingest: bool = False,
    fill_covered: bool = False,
) -> HistoryImported:
    """Add the readings in CSV, JSON Lines and InfluxDB's line protocol to a tag table.

    Files may overlap each other, grow or be imported again. Within the time that the live
    recording covers, a live series gets only the readings of its gaps. The table's ingest can keep
    running. Lines that cannot be read are listed in the result's `errors`, and all others are
    imported.

    Args:
        spark: A session with its own JVM, not Spark Connect.
        lake: The lake that holds the table.
        files: Files or folders, local or on `s3://`, also compressed with gzip.
        table: A tag table, which is created if it is missing.
        topic: The topic of the lines that name none. `{NAME}` in it is the value of a column or
            field, and `{file}` is the file's name without its extension.
        time_field: The column or field with the time, unless it has a usual name. `A+B` joins two
            columns with the date and the time of day.
        time_zone: The zone of the times without an offset, also by topic as in `ingest_table`.
            Default: that of the table's ingest. Without either, such lines are refused.
        date_order: `dmy`, `mdy` or `ymd`, for dates such as `03/04/2026`.
        epoch_unit: `d`, `s`, `ms`, `us` or `ns`, for times since 1970. By default, their number of
            digits decides.
        csv_delimiter: One character, or `tab`. By default, the header shows it.
        decimal_comma: Whether `1,234` has a fraction and `1.234` has none.
        charset: The character set of all files that have no byte order mark. Default: UTF-8.
        tag_list: As in `ingest_table`, for JSON payloads.
        tag: Templates for the tags, in which `{field}` is a reading's name in the file. One such
            as `ENERGY_*=ENERGY.*` is for the fields that match, and takes precedence.
        quality_field: The column or field with the quality of a line's readings. In a name such as
            `*_Quality`, the `*` stands for each reading's name.
        good_quality: The qualities that are good, in any case, and with `*` for any text. Default:
            `good`, `ok`, `true` and, with a warning, 192.
        shifts: As in `ingest_table`, for a table without an ingest. Such a table also remembers
            the first `time_zone` other than UTC as the plant's.
        ahead_of_ingest: Also add the readings that the table's ingest may still add. They are
            stored twice if it does.
        fill_covered: Also add the readings that the table lacks although it has no gap at their
            time, such as those that a device logged while it could not publish.

    Raises:
        PipelineError: An argument is invalid, or the lake cannot be used.
    """
    options = arguments.checked_options(locals())
    shifts = (shifts,) if isinstance(shifts, str) else tuple(shifts)
    checked_shifts(shifts)
    if not compat.has_jvm(spark):
        raise OptionError("importing files needs a session with its own JVM")
    arguments.check_table(lake, table)
    found, others = arguments.find_files(files, lake)
    prepare_executors(spark)
    staging = lake.root / "_staging" / APPLICATION / uuid.uuid4().hex
    with ExitStack() as held, described(spark, f"import into table {table}"):
        _lock(lake, held)
        remove_folder(staging.parent)
        lake.clean(table, APPLICATION)
        held.callback(remove_folder, staging)
        live = LiveRecording(
            spark, lake, table, fill_covered=fill_covered, is_ahead=ahead_of_ingest
        )
        if shifts and live.exists:
            raise OptionError(f"table {table} has an ingest; give --shifts to that")
        run = _Run(spark, lake, table, options, staging, live)
        run.import_files(found)
        if not live.exists:
            run.remember_calendar(shifts)
    return run.result(others)


def _lock(lake: Lake, held: ExitStack) -> None:
    """Take the lock of all ingests of files, which an erasure also holds."""
    try:
        held.enter_context(lake.lock("bags", "ingest of files"))
    except WriterConflictError:
        _LOG.warning("waiting for another ingest of files, or an erasure, to finish")
        held.enter_context(lake.lock("bags", "ingest of files", FILES_LOCK_SECONDS))


@dataclass
class _Run:
    spark: SparkSession
    lake: Lake
    table: str
    options: ImportOptions
    staging: Location
    live: LiveRecording
    files: dict[Location, DividedFile] = field(default_factory=dict)
    matched: list[Matched] = field(default_factory=list)
    """The tasks' reports on the batches that were committed, or had nothing new."""
    readings: int = 0
    """All that were decoded so far, including those that the table had already."""
    renamed: list[Location] = field(default_factory=list)
    """The files that were imported with other tags before."""

    def __post_init__(self) -> None:
        remembered = self._target().declared.notation
        self.options = msgspec.structs.replace(self.options, remembered=remembered)
        self._past_imports = PastImports(self.lake.path(self.table), self.options)

    def import_files(self, files: Sequence[TextFile]) -> None:
        round_bytes = ROUND_BYTES_PER_CORE * self.spark.sparkContext.defaultParallelism
        for group in groups_of(files, lambda file: file.size_bytes, round_bytes):
            make_folder(self.staging)
            reports = map_tasks(self.spark, partial(divide, self.staging, self.options), group)
            blocks = []
            for file, report in zip(group, reports, strict=True):
                self.files[file.path] = report
                earlier = self._past_imports.other_options(report.head)
                if any(each.tag != self.options.tag for each in earlier):
                    self.renamed.append(file.path)
                blocks += [each._replace(earlier=earlier) for each in report.blocks]
            rounds = groups_of(blocks, lambda block: block.size_bytes, round_bytes)
            preceding: list[WaitingFile] = []
            for number, some in enumerate(rounds):
                preceding = self._import_blocks(some, self.staging / f"round-{number}", preceding)
                remove_folder(self.staging / f"round-{number - 1}")
            remove_folder(self.staging)

    def remember_calendar(self, shifts: Sequence[str]) -> None:
        """Give the table's views the plant's zone and shifts."""
        target = self._target()
        declared = target.declared
        notation = declared.notation or kinds.Notation()
        if not notation.time_zone and self.options.time_zone not in ("", "UTC", "Z"):
            notation = msgspec.structs.replace(notation, time_zone=self.options.time_zone)
            declared = msgspec.structs.replace(declared, notation=notation)
        if target.columns and (shifts or declared != target.declared):
            target.shifts = shifts
            target.create(STORED, declared)

    def _import_blocks(
        self, blocks: Sequence[HistoryBlock], folder: Location, preceding: Sequence[WaitingFile]
    ) -> list[WaitingFile]:
        """Decode and commit one round of blocks.

        Returns the last block's readings, because the next round may continue their last time.
        """
        make_folder(folder)
        waiting = []
        heads = []
        unsettled: dict[Location, list[Location]] = defaultdict(list)
        reports = self._decode(blocks, folder)
        for block, report in zip(blocks, reports, strict=True):
            self.files[block.file].tally.extend(report.tally)
            waiting += report.waiting
            if report.unsettled:
                unsettled[block.file] += report.unsettled
            if report.waiting or report.unsettled:
                heads.append(self.files[block.file].head)
        staged = [(path, self.files[path].tally, own) for path, own in unsettled.items()]
        waiting += map_tasks(self.spark, partial(settle, folder), staged)
        if waiting:
            target = self._target()
            target.check_layout(as_tags=True)
            if not target.columns:
                with suppress(InterferenceError):  # the table's ingest was first
                    target.create(STORED, kinds.EMPTY)
            self._past_imports.record(heads)
            self._commit([*preceding, *waiting])
            self.readings += sum(each.rows for each in waiting)
            _LOG.info("%d readings are done, up to file %r", self.readings, blocks[-1].file.name)
        return [each._replace(is_committed=True) for each in reports[-1].waiting]

    def _target(self) -> TargetTable:
        return TargetTable(self.lake, self.table, lambda task, items: [], (), upsert=False)

    def _decode(self, blocks: Sequence[HistoryBlock], folder: Location) -> list[DecodedBlock]:
        """Decode the blocks, and return a report for each.

        A block is decoded again without those earlier options whose readings the table lacks.
        """
        task = partial(decode, folder, self.options, time.time_ns() // 1_000, self.live.aliases)
        reports: dict[int, DecodedBlock] = {}
        left = dict(enumerate(blocks))
        while left:
            reports.update(zip(left, map_tasks(self.spark, task, [*left.values()]), strict=True))
            former = {(at, old): it for at in left for old, it in reports[at].former.items()}
            if not former:
                break
            with operations.exclusively(self.lake, self.table):
                periods = self._with_stored(each.period() for each in former.values())
                found = map_tasks(self.spark, matching.is_mostly_stored, periods)
            gone = {key for key, is_stored in zip(former, found, strict=True) if not is_stored}
            left = {
                at: block._replace(earlier=kept)
                for at, block in left.items()
                if (kept := tuple(o for o in block.earlier if (at, o) not in gone)) != block.earlier
            }
        return list(reports.values())

    def _commit(self, waiting: Sequence[WaitingFile]) -> None:
        lake = self.lake
        table = self.table
        reports: list[Matched] = []
        periods = [
            self.live.around(it).with_waiting(waiting) for it in matching.periods_of(waiting)
        ]

        def write(folder: Location) -> list[Location]:
            make_folder(folder)
            task = partial(matching.write_new, folder, self.live.horizon_us)
            with operations.exclusively(lake, table):  # a running ingest postpones its vacuum
                reports[:] = map_tasks(self.spark, task, self._with_stored(periods))
            if not (rows := {name: n for each in reports for name, n in each.files.items()}):
                raise _NothingNewError
            return reported_files(folder, rows)

        for _ in range(COMMIT_ATTEMPTS_MAX):
            batch = (lake.recorded(table, APPLICATION) or 0) + 1
            try:
                if not lake.append_files(table, STORED, write, APPLICATION, batch).skipped:
                    self.matched += reports
                    return
            except _NothingNewError:
                self.matched += reports
                return
            except (TableChangedError, InterferenceError) as error:
                _LOG.info("repeating a commit: %s", error)
        raise InterferenceError(f"other programs keep changing table {table}; run again")

    def _with_stored(self, periods: Iterable[ImportPeriod]) -> list[ImportPeriod]:
        """Give each period the table's files that may have rows in it, or partners for them."""
        table = self.lake.existing(self.table)
        bounds = {  # by either time
            path: [
                bounds_ms(file, kinds.TIME.name) or _ANY_MS,
                bounds_ms(file, RECORD_TIME) or (0, 0),
            ]
            for path, file in table.files.items()
        }
        found = []
        for period in periods:
            first_ms, last_ms = (at // _US_PER_MS for at in period.widened(*period.span()))
            files = [
                path
                for path, own in bounds.items()
                if any(least <= last_ms and first_ms <= most for least, most in own)
            ]
            check_readable(table, files)
            found.append(period._replace(stored=files))
        return found

    def result(self, other_files: Sequence[Location]) -> HistoryImported:
        errors: list[str] = []
        for path, report in self.files.items():
            errors += report.tally.refused.messages(path)
            errors += [report.damage] if report.damage else []
        tallies = [report.tally for report in self.files.values()]
        rows = sum(sum(each.files.values()) for each in self.matched)
        recorded, _ = self._judged(ImportVerdict.RECORDED)
        waiting, example = self._judged(ImportVerdict.EXPECTED)
        if waiting:
            errors.append(
                f"the table's ingest may still add {waiting:,} of the readings, such as {example}. "
                "Import again once it has caught up, or pass --ahead-of-ingest if it never will"
            )
        return HistoryImported(
            rows=rows,
            duplicates=self.readings - rows - recorded - waiting,
            recorded=recorded,
            waiting=waiting,
            imported_lines=sum(each.imported for each in tallies),
            skipped_lines=sum(each.skipped for each in tallies),
            refused_lines=sum(each.refused.count for each in tallies),
            errors=errors,
            warnings=[*self._warnings(other_files)],
        )

    def _judged(self, verdict: ImportVerdict) -> tuple[int, str]:
        """Return the number of readings with a verdict, and one of them."""
        own = [each for each in self.matched if verdict in each.verdicts]
        return sum(each.verdicts[verdict] for each in own), own[0].examples[verdict] if own else ""

    def _about_recording(self) -> Iterable[str]:
        count, example = self._judged(ImportVerdict.RECORDED)
        if count:
            yield (
                f"{count:,} readings were left out, because the live recording has them or has no "
                f"gap at their time, such as {example}. --fill-covered adds those that it lacks"
            )
        count, example = self._judged(ImportVerdict.NEW_SERIES)
        if count:
            yield (
                f"{count:,} new readings belong to series that the live recording lacks, although "
                f"it covers their time, such as {example}. If it has them under other names, erase "
                "the imported ones, and give those names with --topic and --tag"
            )
        if aliases := ChainMap(*(each.tally.aliases for each in self.files.values())):
            name = min(aliases)
            yield (
                f"{len(aliases):,} names were taken for live tags, such as {name!r} for "
                f"{aliases[name]!r}"
            )
        latest_s = max((each.latest_us for each in self.matched), default=0) / 1e6
        if not self.live.exists and latest_s > time.time() - _RECENT_S:
            yield (
                f"table {self.table} has no live recording yet. If a bridge has recorded these "
                "readings too, its ingest will add them again; in that case erase them, and import "
                "them after the ingest's first run"
            )

    def _warnings(self, other_files: Sequence[Location]) -> Iterable[str]:
        yield from self._about_recording()
        if expired := sum(each.expired for each in self.matched):
            day = time.strftime("%Y-%m-%d", time.gmtime(self.live.horizon_us / 1e6))
            yield (
                f"at least {expired:,} of the new readings are older than table {self.table} keeps "
                f"them (since {day}), so its ingest's --keep-days will remove them. Raise that "
                "and import again, or import into another table"
            )
        if conflicts := [each for each in self.matched if each.conflicts]:
            yield (
                f"{sum(each.conflicts for each in conflicts):,} new readings share their topic, "
                f"tag and time with another value, such as {conflicts[0].example}. All are kept. "
                "If a column distinguishes their devices, name it as in --topic 'plant/{COLUMN}'"
            )
        if other_files:
            yield (
                f"{len(other_files):,} files were left out because of their extensions, such as "
                f"{other_files[0]}; name such a file itself to import it"
            )
        if self.renamed and any(each.files for each in self.matched):
            yield (
                f"{self.renamed[0]} was imported with other tags before; any readings that the "
                "table has under those stay until you erase them"
            )
        used = {rule for each in self.files.values() for rule in each.tally.used_rules}
        for rule in self.options.tag:
            if rule not in used and self.readings:
                yield f"--tag {rule!r} named no reading; check its spelling, and the rules' order"
        for path, report in self.files.items():
            yield from report.tally.warnings.messages(path, with_lines=False)
            if report.tally.first_bad and not report.tally.has_good:
                yield (
                    f"{path} has no reading of good quality. If {shown(report.tally.first_bad)} is "
                    "good, erase the imported readings, and import with --good-quality"
                )
            if not (report.tally.imported or report.tally.refused.count or report.damage):
                yield f"{path} has no readings"


class _NothingNewError(Exception):
    """Ends a commit that would be empty."""
