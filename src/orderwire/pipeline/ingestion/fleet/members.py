"""The tables of a fleet. Trouble with one of them does not stop the others.

A table is in one of three states:

- *Current*: it holds every batch that had records for it, and takes part in the next one.
- *Behind*: it lacks such a batch. It takes no new one until `refill` has read them from the log.
- *Suspended*: it cannot be opened or written. The fleet's position moves on and names the batches
  that it misses. It is opened again every `RETRY_S`, and is then behind if it has missed any.

An error for which `is_table_trouble` holds suspends a table in any state. So does `refill` if the
log no longer has a batch that the table lacks, unless the user accepts the loss.
"""

import logging
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from pyspark.sql import SparkSession

from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.fleet.table import (
    FleetChange,
    FleetTable,
    commit_together,
    is_table_trouble,
)
from orderwire.pipeline.ingestion.planner import Planner
from orderwire.pipeline.journal.records import SharedRecords
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake

_LOG = logging.getLogger(__name__)
RETRY_S = 30.0


class _Suspension(NamedTuple):
    error: Exception
    retry_at: float
    """A monotonic time."""
    awaits_change: bool
    """Whether only another version of the table, or `retry_refills`, can end it."""


class FleetTables(Collection[str]):
    """The names and states of a fleet's tables, during one attempt.

    Attributes:
        due (dict[str, int]): The last batch that had records for each table.
        opened (dict[str, FleetTable]): The tables that are not suspended.
    """

    def __init__(
        self, spark: SparkSession, lake: Lake, planner: Planner, make: Callable[[str], FleetTable]
    ) -> None:
        self._spark = spark
        self._lake = lake
        self._planner = planner
        self._make = make
        self._suspended: dict[str, _Suspension] = {}
        self.due: dict[str, int] = {}
        self.opened: dict[str, FleetTable] = {}

    def __contains__(self, name: object) -> bool:
        return name in self.opened or name in self._suspended

    def __iter__(self) -> Iterator[str]:
        return iter(sorted({*self.opened, *self._suspended}))

    def __len__(self) -> int:
        return len({*self.opened, *self._suspended})

    @property
    def current(self) -> dict[str, FleetTable]:
        """The tables that take the next batch."""
        tables = sorted(self.opened.items())
        return {name: table for name, table in tables if not table.lack(self.due.get(name))}

    @property
    def troubles(self) -> dict[str, Exception]:
        """Why each suspended table is so."""
        return {name: each.error for name, each in sorted(self._suspended.items())}

    def add(self, name: str) -> None:
        """Open a table that has had no batch yet. Raises PipelineError if it is unusable."""
        self.opened[name] = self._make(name)

    def open(self, names: Collection[str], pending: Mapping[str, int]) -> None:
        """Open or suspend tables. They may hold a `pending` batch in place of the one that is due.

        Raises LakeError if a table has a batch that the fleet's position does not know.
        """
        concurrently(self._lake.root, self._open, sorted(names))
        tables = {name: self.opened[name] for name in sorted(names) if name in self.opened}
        for name, table in tables.items():
            if name in pending and table.held == pending[name]:
                self.due[name] = pending[name]
            self._compare(name, table)
        self.commit({name: FleetChange() for name, table in tables.items() if table.was_changed})
        for name in tables.keys() & self.opened.keys() & self._suspended.keys():
            del self._suspended[name]

    def _open(self, name: str) -> None:
        with self._suspending(name):
            known = self._lake.known_version(name)
            earlier = self._suspended.get(name)
            if earlier and earlier.awaits_change and self._lake.version(name) == known:
                self.suspend(name, earlier.error, awaits_change=True)
            else:
                self.add(name)

    def _compare(self, name: str, table: FleetTable) -> None:
        planner = self._planner
        held = table.held
        due = self.due.get(name)
        if held == due:
            return
        planner.journal.check_fence()
        if held is not None and (due is None or held > due):
            raise LakeError(
                f"table {name} is newer than {planner.journal.lake.root}, so rows would be "
                "repeated; restore both from one backup, or use another lake"
            )
        is_deleted = self._lake.known_version(name) is None
        if planner.recovery.accept_deleted_rows and (is_deleted or table.journal.is_restored):
            self._accept_missing_batches(name)

    def _accept_missing_batches(self, name: str) -> None:
        """Continue without the batches that a table lacks at its end. The account lists them."""
        if (held := self.opened[name].held) is None:
            self.due.pop(name, None)
        else:
            self.due[name] = held
        self._planner.must_commit = self._planner.ledger.has_lost_tables = True

    def check(self) -> None:
        """Open the suspended tables whose time has come, and look at what is known of the others.

        Raises InterferenceError if maintenance has come across a change of an idle table.
        """
        now = time.monotonic()
        if names := [name for name, each in self._suspended.items() if each.retry_at <= now]:
            self.open(names, {})
        with self._lake.pinned(known=self.opened):
            for name, table in list(self.opened.items()):
                with self._suspending(name):
                    table.journal.check_unchanged()

    def commit(self, changes: Mapping[str, FleetChange]) -> None:
        """Make one commit in each of these tables, or suspend it. Raises PipelineError."""
        if not changes:
            return
        shared = SharedRecords(self._lake)
        by_table = {self.opened[name]: change for name, change in changes.items()}
        with self._lake.pinned(known=self.opened):
            failures = commit_together(self._spark, shared, by_table)
            shared.remove_superseded({table.journal.newest for table in self.opened.values()})
        for table, error in failures.items():
            self._planner.journal.check_fence()
            self.suspend(table.journal.table, error)

    def suspend(self, name: str, error: Exception, *, awaits_change: bool = False) -> None:
        """Leave a table out until it can be opened again."""
        earlier = self._suspended.get(name)
        if earlier is None or str(earlier.error) != str(error):
            _LOG.warning("table %s gets no rows, but the others continue: %s", name, error)
        self.opened.pop(name, None)
        self._suspended[name] = _Suspension(error, time.monotonic() + RETRY_S, awaits_change)

    def retry_refills(self) -> None:
        """Let the next `check` open the tables whose batches the log did not have."""
        for name, each in self._suspended.items():
            if each.awaits_change:
                self._suspended[name] = each._replace(retry_at=0, awaits_change=False)

    @contextmanager
    def _suspending(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not is_table_trouble(error):
                raise
            self.suspend(name, error)
