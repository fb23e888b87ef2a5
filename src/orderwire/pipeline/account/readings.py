"""The status records that an ingest has read: `<table>/_account/status/<selection>/`.

They say nothing about the table, so they need no commit. Each file has what changed since the one
before. A writer merges files by adding the result before it deletes them, and merging gives the
same result in any order, so two writers at once lose nothing.
"""

import uuid
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from orderwire.persistence.status.fold import TopicStatus
from orderwire.persistence.status.runs import Run
from orderwire.pipeline.account import packing
from orderwire.pipeline.errors import InterferenceError
from orderwire.trace.locations import Location, put

LIST_ATTEMPTS_MAX = 20
SMALL_BYTES = 4_096
"""A file up to this size is merged into the next one, however small that is."""


class Surveyed(msgspec.Struct, frozen=True, array_like=True):
    """A Kafka topic, as it was after the status records had been read."""

    ends: dict[int, int]
    is_deleted: bool = False


class Reading(msgspec.Struct, kw_only=True):
    """All that one selection's ingests have read, or a part of it."""

    serial: int = 0
    """Orders the readings. It is the time in milliseconds, but never goes back."""
    read_ms: int = 0
    clock_offset_ms: int = 0
    """The brokers' time minus the ingest's, as far as the status records have shown one."""
    patterns: tuple[str, ...] = ()
    problem: str = ""
    """Why some status records were not read."""
    logs: dict[str, Surveyed] = {}
    topics: dict[str, TopicStatus] = {}


def merged(readings: Iterable[Reading]) -> Reading:
    """Combine readings without changing them."""
    result = Reading()
    for reading in sorted(readings, key=lambda each: each.serial):
        topics = result.topics
        for name, newer in reading.topics.items():
            runs = topics[name].runs if name in topics else {}
            for run_id, run in newer.runs.items():
                known = runs.pop(run_id, None)
                runs[run_id] = known if known and _is_later(known, run) else run
            topics[name] = replace(newer, runs=runs)
        result = replace(reading, logs=result.logs | reading.logs, topics=topics)
    return result


def _is_later(run: Run, other: Run) -> bool:
    return run.heartbeat.serial > other.heartbeat.serial


def status_folder(table: Location) -> Location:
    """Return the folder that has a `Readings` for each selection."""
    return table / packing.FOLDER / "status"


class Readings:
    """The files of one selection."""

    def __init__(self, folder: Location) -> None:
        self.folder = folder
        self._sizes: dict[Location, int] = {}
        """The files that this process has read or written, oldest first."""
        self.corruption = ""
        """Describes a file that `load` has left out."""

    def load(self) -> Reading:
        """Return everything. Raises PipelineError."""
        contents: dict[Location, bytes] = {}
        for attempt in range(LIST_ATTEMPTS_MAX):
            names = sorted(file.name for file in self.folder.glob("[0-9]*.bin"))
            files = [self.folder / name for name in names]
            if attempt and contents.keys() >= set(files):  # one listing can miss a merged file
                self._sizes = {file: len(contents[file]) for file in files}
                return merged(self._decoded(file, each) for file, each in contents.items())
            for file in set(files) - contents.keys():
                try:
                    contents[file] = file.read_bytes()
                except FileNotFoundError:
                    break
        raise InterferenceError(f"the files in {self.folder} keep changing; run again")

    def _decoded(self, file: Location, content: bytes) -> Reading:
        try:
            return packing.unpack(content, str(file), Reading)
        except packing.CorruptAccountError as error:
            self.corruption = str(error)
            return Reading()

    def add(self, reading: Reading) -> None:
        """Store what has changed, together with the newest files of up to twice its size."""
        content, replaced = packing.pack(reading), []
        for file, size in reversed(self._sizes.items()):
            if size > max(SMALL_BYTES, 2 * len(content)):
                break
            try:
                reading = merged([packing.unpack(file.read_bytes(), str(file), Reading), reading])
            except FileNotFoundError:  # another writer has merged it
                pass
            except packing.CorruptAccountError:  # the next `load` reports it
                break
            content = packing.pack(reading)
            replaced.append(file)
        self._write(reading.serial, content, replaced)

    def replace_all(self, reading: Reading) -> None:
        """Store a reading in place of the files that `load` has found."""
        self._write(reading.serial, packing.pack(reading), list(self._sizes))

    def _write(self, serial: int, content: bytes, replaced: Iterable[Location]) -> None:
        new = self.folder / f"{serial:016}-{uuid.uuid4().hex}.bin"
        put(new, content, sync=True)
        self._sizes[new] = len(content)
        for file in replaced:
            file.unlink(missing_ok=True)
            del self._sizes[file]
