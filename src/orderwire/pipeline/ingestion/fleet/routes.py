"""Which table takes a record.

An enrolled source chooses its names freely, and is not trusted. So it has its own limit on new
tables, and a record without a usable table becomes a dead letter. For others that is an error.
"""

import logging
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.encodings.sources import SchemaSources
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.ingestion.bags.ingest import table_of
from orderwire.pipeline.ingestion.failures import outage_of
from orderwire.pipeline.ingestion.fleet.tasks import (
    GROUPS_MAX,
    REFUSED,
    TABLES_MAX,
    TableKey,
    too_many_tables,
)
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import DEAD_SUFFIX
from orderwire.records.schemas import Schema

_LOG = logging.getLogger(__name__)


@dataclass
class Routes:
    """The table of each group of records, as decided during one attempt.

    A table that refuses must do so before a batch is binding.
    """

    lake: Lake
    schemas: SchemaSources
    tables: Collection[str]
    """The fleet's tables, to which `open_table` adds one."""
    open_table: Callable[[str], object]
    creators: dict[str, int]
    """See `FleetBatch.creators`."""
    known: dict[TableKey, str] = field(default_factory=dict)
    """The name of each routed group's table."""

    def add_existing(self) -> None:
        """Route the topics that the tables are named after, to save a second pass after a start."""
        for name in self.tables:
            topic = name.replace(".", "/")
            if name != REFUSED and table_of(topic) == name:
                self.known[TableKey("", topic)] = name

    def add(self, wanted: Mapping[str, Collection[TableKey]]) -> frozenset[TableKey]:
        """Route the groups of `DividedRecords.unrouted`. Return those whose name is in use."""
        names = self._names({group for own in wanted.values() for group in own})
        in_use = {REFUSED}
        for source, groups in sorted(wanted.items()):
            new = sorted({names[group] for group in groups}.difference(self.tables, in_use))
            if source:
                in_use |= self._open_for_source(source, new)
                continue
            others = set(self.tables).difference(self.creators, [REFUSED])
            if len(groups) >= GROUPS_MAX or (new and len(others) + len(new) > TABLES_MAX):
                raise too_many_tables(min(new or names.values()))
            concurrently(self.lake.root, self.open_table, new)
        usable = set(self.tables) - in_use
        self.known |= {group: name for group, name in names.items() if name in usable}
        return frozenset(group for group, name in names.items() if name in in_use)

    def _names(self, groups: Collection[TableKey]) -> dict[TableKey, str]:
        wanted = {SchemaReference("log", group.schema) for group in groups if group.schema}
        self.schemas.forget_failures()
        self.schemas.look_up(wanted - self.schemas.known.keys())
        return {group: self._name(group) for group in groups}

    def _name(self, group: TableKey) -> str:
        if not group.schema:
            return table_of(group.topic)
        schema = self.schemas.known[SchemaReference("log", group.schema)]
        return table_of((isinstance(schema, Schema) and schema.name) or f"schema-{group.schema}")

    def _open_for_source(self, source: str, new: Collection[str]) -> set[str]:
        """Open a source's new tables, and return the names that are in use already.

        No table is opened if they would exceed the source's limit.
        """
        creator = zlib.crc32(source.encode())
        in_use = set[str]()
        if new and Counter(self.creators.values())[creator] + len(new) > TABLES_MAX:
            _LOG.warning("%s gets no new tables, because it needs over %d", source, TABLES_MAX)
            return in_use

        def open_new(name: str) -> None:
            try:
                self._check_unused(name)
                self.open_table(name)
            except (LakeError, OptionError) as error:
                if outage_of(error, has_connected=True):
                    raise
                _LOG.warning("%s cannot use table %s: %s", source, name, error)
                in_use.add(name)
            else:
                self.creators[name] = creator

        concurrently(self.lake.root, open_new, new)
        return in_use

    def _check_unused(self, name: str) -> None:
        """Raise LakeError unless the name is free, or its table holds only the rows of bags."""
        lake = self.lake
        if not any((lake.root / each).exists() for each in (name, name + DEAD_SUFFIX)):
            return
        lake.declare(name)
        if lake.version(name) is None or "_raw" not in lake.schema(name).names:
            raise LakeError("another program uses this name")
        journal = CommitJournal(lake, name)
        if journal.topics or journal.earlier_ingests:
            raise LakeError("it belongs to another ingest")
