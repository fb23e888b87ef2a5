"""Keeps the definitions that have arrived after their writers, and logs them.

Samples that were stored without a definition need it from the log, although no further sample may
carry it there. A file in the spool, or else in the state directory, holds it through an outage and
a restart. A restarted bridge therefore also knows these types from their first samples.
"""

import asyncio
from functools import partial
from pathlib import Path
from typing import Literal

from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.recorder.state_files import CheckedFile, StateFile
from orderwire.records.schemas import Schema
from orderwire.spool.failures import Failure

FILE = "dds-definitions.json"
DEFINITIONS_MAX = 1_024
"""Beyond this, the oldest one that the log has is forgotten, or else the oldest of all."""


class SavedTypes(CheckedFile, frozen=True):
    """The content of the file."""

    version: Literal[1]
    definitions: dict[str, Schema]
    """By type hash or ticket, oldest first."""
    unlogged: list[str]
    """The keys of the definitions that the log lacks."""


class LearnedTypes:
    """The definitions by their type hashes or tickets. It lasts as long as the process."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._definitions: dict[str, Schema] = {}
        self._unlogged: dict[str, asyncio.Task[Failure | None] | None] = {}
        """Those that the log lacks, each with its task. It is `None` until `store` starts one. A
        refused definition keeps its finished task, so it is not tried again."""
        self._file = StateFile(
            SavedTypes,
            report.warn,
            unread="ignoring the definitions of earlier runs",
            unwritten="a restart will lack the definitions that nodes have sent",
        )

    def open(self, directory: Path) -> None:
        """Load the definitions of earlier runs with this directory, once."""
        if (saved := self._file.open(directory / FILE)) is None:
            return
        self._definitions = saved.definitions
        self._unlogged = {each: None for each in saved.unlogged if each in saved.definitions}

    def get(self, type_hash: str) -> Schema | None:
        """Return the definition with this hash, if it has arrived."""
        return self._definitions.get(type_hash)

    def add(self, identity: str, schema: Schema) -> None:
        """Record a definition with its type hash or ticket. `store` must follow."""
        if identity in self._definitions:
            return
        if len(self._definitions) >= DEFINITIONS_MAX:
            logged = (each for each in self._definitions if each not in self._unlogged)
            oldest = next(logged, next(iter(self._definitions)))
            del self._definitions[oldest]
            self._unlogged.pop(oldest, None)
        self._definitions[identity] = schema
        self._unlogged[identity] = None
        self._file.is_outdated = True

    def store(self, inbound: Inbound) -> None:
        """Start logging the definitions that the log lacks, and save any change."""
        self._file.save(self._content)
        if not inbound.persistent:
            return
        for identity, task in self._unlogged.items():
            if task is None:
                task = inbound.log_definition(identity, self._definitions[identity])
                task.add_done_callback(partial(self._finish, identity))
                self._unlogged[identity] = task

    def _finish(self, identity: str, task: asyncio.Task[Failure | None]) -> None:
        if identity not in self._unlogged:
            return
        if task.cancelled():  # with its participant
            self._unlogged[identity] = None
        elif refusal := task.result():
            self._report.warn(
                f"cannot log the definition of {self._definitions[identity].name}: {refusal}. Its "
                "earlier samples need --types in the ingest, until a restarted bridge logs it"
            )
        else:
            del self._unlogged[identity]
            self._file.is_outdated = True
            self._file.save(self._content)

    def _content(self) -> SavedTypes:
        return SavedTypes(
            version=1, definitions=dict(self._definitions), unlogged=[*self._unlogged]
        )
