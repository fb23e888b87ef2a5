"""Compares an ingest's account with its tables, and reads them only if the two may differ."""

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from orderwire.base.tabular.locations import locate
from orderwire.pipeline.account import horizon
from orderwire.pipeline.account.dead_letters import DeadLetters, RowFile
from orderwire.pipeline.account.evidence import Withheld
from orderwire.pipeline.account.holdings import Holdings, changed
from orderwire.pipeline.account.ledger import rebuilt
from orderwire.pipeline.account.streams import NOT_INGESTED
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.sequences.arrivals import NOTHING, Arrivals, union
from orderwire.pipeline.sequences.packing import CorruptAccountError
from orderwire.pipeline.sequences.scans import (
    DataFile,
    RunTasks,
    scan,
    scan_staged,
)
from orderwire.pipeline.sequences.segments import Account, Segments, load_erased
from orderwire.pipeline.sequences.spans import has_expired
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.delta_log import data_file_sizes
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX
from orderwire.records.status.records import StreamStatus

_NAMES_MAX = 5


class IngestContents:
    """The evidence that an ingest's tables, dead letters and stored account provide.

    The constructor reads all attributes. It raises PipelineError or FileNotFoundError.

    Attributes:
        arrived (Numbers): See `Evidence`.
        withheld (list[Withheld]): See `Evidence`.
        dead_letters (DeadLetters): Those of all its tables.
        rows (Numbers | None): See `Evidence`.
        changes (list[Account]): The accounts of the tables that other programs have changed.
        may_be_compacted (bool): Whether no account or change explains the offsets without rows.
        is_unchecked (bool): Whether neither an account nor the rows show what has arrived.
        warnings (list[str]): What the account cannot show.
    """

    def __init__(
        self,
        holdings: Holdings,
        run: RunTasks,
        announced: Iterable[StreamStatus],
        *,
        recompute: bool,
    ) -> None:
        self.warnings: list[str] = []
        self._data: list[DataFile] = []
        self._letters: list[str] = []
        self._row_files: list[RowFile] = []
        with holdings.pinned():
            account = holdings.after_expiry(holdings.account())
            arrivals = self._recorded(holdings, account)
            staged = holdings.staged_files()
            lacking = holdings.lacking_tables() if staged is None else []
            listings = concurrently(holdings.root, _listing, holdings.members)
        accounts = [account if staged is not None else changed(account)]
        if lacking:
            self.warnings.append(
                f"{len(lacking)} of them lack batches, such as {', '.join(lacking[:_NAMES_MAX])}. "
                "Their rows count as deleted until the ingest has read them from the log again"
            )
        for each in listings:
            accounts.append(each.account)
            self._data += each.data
            self._letters += each.letters
            self._row_files += each.row_files
            if each.corrupt:
                self.warnings.append(f"data file {min(each.corrupt)} is missing or truncated")
        expired_ms = horizon.before_ms(holdings.root, horizon.WHOLE_TABLE)
        self.changes = [
            each
            for each in accounts
            if each.changed_ms is not None and not has_expired(each.changed_ms, expired_ms)
        ]
        self.may_be_compacted = arrivals is None and not self.changes
        self.is_unchecked = arrivals is None and account.is_derived
        waiting = scan_staged(staged or ())
        rows = None
        if not account.is_derived and (recompute or self.changes or arrivals is None):
            letters = [DataFile(path, is_typed=False) for path in self._letters]
            rows = scan([*self._data, *letters], run)
        if arrivals is None:
            stored = union([NOTHING if rows is None else rows, waiting])
            arrivals = rebuilt(holdings, account, stored)
            if self.is_unchecked:
                self.warnings.append("its account begins with its next ingest")
        self.arrived = union([arrivals, load_erased(holdings.root)]).numbers()
        shared = {each.kafka_topic for each in announced if "*" in each.topic}
        shared.update(each.kafka_topic for each in self.arrived if "*" in each.topic)
        self.dead_letters = DeadLetters(self._letters, self._row_files, run, shared)
        self.withheld = [Withheld("pending", NOT_INGESTED, waiting.numbers())]
        self.rows = None if rows is None else rows.numbers()

    def _recorded(self, holdings: Holdings, account: Account) -> Arrivals | None:
        if not holdings.has_account:
            return None
        try:
            return Segments(holdings.root).load_evidence(account)
        except CorruptAccountError as error:
            holdings.lake.unpin(holdings.table)
            holdings.journal.check_fence()
            self.warnings.append(f"{error}, so the account was rebuilt from the rows")
            return None


class _Listing(NamedTuple):
    """The intact files of a table and of its dead letters, and its account as these show it."""

    account: Account
    data: list[DataFile]
    letters: list[str]
    row_files: list[RowFile]
    """The files of `data` with their statistics; empty if there are no dead letters."""
    corrupt: set[str]
    """The paths of the missing or truncated files, which the other fields leave out."""


def _listing(member: Holdings) -> _Listing:
    account = member.account()
    lake = member.lake
    # Dead letters come first, because a retry moves them into the table.
    if letters := member.dead_letter_files():
        lake.unpin(member.table)
    data = member.data_files()
    corrupt = _corrupt_files(lake, member.table, [file.path for file in data])
    if letters:
        corrupt |= _corrupt_files(lake, member.table + DEAD_SUFFIX, letters)
    intact = [file for file in data if file.path not in corrupt]
    row_files = list(_with_statistics(lake, member.table, intact)) if letters else []
    if corrupt or sum(letters.values()) + member.expired_letters() < account.dead_letters:
        account = changed(account)
    return _Listing(account, intact, sorted(letters.keys() - corrupt), row_files, corrupt)


def _with_statistics(lake: Lake, table: str, files: Collection[DataFile]) -> Iterator[RowFile]:
    statistics = lake.statistics(table)
    for file in files:
        known = statistics.get(file.path, {})
        bounds = (known.get(f"{side}._timestamp_ms") for side in ("min", "max"))
        first_ms, last_ms = (each if isinstance(each, int) else None for each in bounds)
        yield RowFile(file, known.get("num_records") or 0, first_ms, last_ms)


def _corrupt_files(lake: Lake, table: str, paths: Collection[str]) -> set[str]:
    """Return the files that are missing, or have another size than the table's log says."""
    sizes = data_file_sizes(lake.path(table), paths)
    corrupt = set()
    if not sizes.keys() >= set(paths):
        lake.unpin(table)
    snapshot = lake.snapshot(table)  # afterwards, so that it lacks what a vacuum has deleted
    logged = snapshot.files.column("size_bytes") if snapshot else {}
    for path in paths:
        if path in sizes:
            if path in logged and logged[path] != sizes[path]:
                corrupt.add(path)
        elif not locate(path).exists():  # it may be outside the table's folder
            if path not in logged and snapshot is not None:
                raise InterferenceError(f"{path} was deleted while it was being read; run again")
            corrupt.add(path)
    return corrupt
