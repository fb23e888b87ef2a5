"""The tables of a lake that no account covers, such as those that a user's Spark job writes."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from orderwire.pipeline.account.holdings import Holdings
from orderwire.pipeline.account.report import ANY_SOURCE, NO_ACCOUNT, GapReport, unknown
from orderwire.pipeline.decoding.kinds import FILE_COLUMNS
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.journal import fleet_layout
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX, TABLES
from orderwire.records.status.gaps import Gap

_IMPORT = "import"
"""The application of `import_history`."""
_TABLE_MARKS = "_delta_log", "_spark_metadata", "_SUCCESS"
"""Spark writes the last two into a folder of plain Parquet files."""
_LOG_COLUMNS = {"_topic", "_offset"}, {"_stream", "_sequence"}


def fleet_tables(lake: Lake) -> list[str]:
    """Return the tables that the fleet's account covers. Raises LakeError."""
    if not (lake.root / fleet_layout.FOLDER).is_dir():
        return []
    return Holdings(CommitJournal(fleet_layout.home_of(lake), fleet_layout.POSITION)).fleet_tables()


def unchecked_reports(lake: Lake, checked: Iterable[str]) -> Iterator[GapReport]:
    """Yield a report for each table without an account, unless it was filled from files."""
    names = {each.name for each in lake.root.glob("*")}  # first, because a fleet may add tables
    covered = {*checked, *fleet_tables(lake)}
    for name in sorted(names.difference(covered, TABLES, (each + DEAD_SUFFIX for each in covered))):
        if name.startswith(("_", ".")):
            continue
        if not any((lake.root / name / mark).exists() for mark in _TABLE_MARKS):
            continue
        try:
            report = _report(lake, name)
        except (LakeError, OptionError):  # nothing shows what it holds
            report = _without_account(name)
        if report is not None:
            yield report


def unchecked_gap(table: str) -> Gap:
    """Return the gap that stands for a whole table."""
    gap = unknown(ANY_SOURCE, "**", start_ns=None, end_ns=None, reason=NO_ACCOUNT)
    return replace(gap, table=table)


def _report(lake: Lake, name: str) -> GapReport | None:
    lake.declare(name)
    if (snapshot := lake.snapshot(name)) is None:
        is_being_created = (lake.path(name) / "_delta_log").is_dir()
        return None if is_being_created else _without_account(name)
    columns = {field.name.lower() for field in snapshot.schema().fields}
    is_from_files = FILE_COLUMNS[0].name in columns or lake.recorded(name, _IMPORT) is not None
    if is_from_files and "_error" not in columns:  # only the Spark source has that column
        return None
    if any(each <= columns for each in _LOG_COLUMNS):
        return _without_account(name)
    if name.endswith(DEAD_SUFFIX):
        return None
    warning = f"table {name} was not checked: it has no account and no metadata columns"
    return GapReport(warnings=(warning,), unchecked=(name,))


def _without_account(name: str) -> GapReport:
    warning = (
        f"table {name} was not checked: it has no account. Check it in Spark with "
        "orderwire.pipeline.gaps(spark, DATAFRAME, log='HOST:PORT')"
    )
    return GapReport(gaps=(unchecked_gap(name),), warnings=(warning,), unchecked=(name,))
