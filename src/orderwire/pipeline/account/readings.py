"""Stores the status records that an ingest has read: `<table>/_account/status/<selection>/`.

They say nothing about the table, so they need no commit. Each file has what changed since the one
before. A writer merges files by adding the result before it deletes them, and merging gives the
same result in any order, so two writers at once lose nothing.

A merge moves the runs that are over into archive files, which are never merged again. Only queries
and erasures decode those, so an ingest's memory and work do not depend on the number of past runs.
An archive is a `StatusReading` too, with the serial 0. If one of its runs reports again, as from an
old spool, the new records are stored like any others, and `merged` combines the two.
"""

import hashlib
import uuid
from collections.abc import Iterable, Iterator

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.account.evidence import SettledSurvey
from orderwire.pipeline.errors import InterferenceError
from orderwire.pipeline.sequences import packing
from orderwire.pipeline.sequences.spans import has_expired
from orderwire.records.status.fold import StatusFold, TopicStatus
from orderwire.records.status.records import StreamStatus
from orderwire.records.status.runs import REPLACED_RUNS_KEPT, Run, StatusSource
from orderwire.records.status.topics import COMMON_TOPIC, source_of

LIST_ATTEMPTS_MAX = 20
SMALL_BYTES = 4_096
"""A file up to this size is merged into the next one, however small that is."""
ARCHIVED_RUNS_MIN = 256
"""An archive file has this many runs, or up to twice as many."""
OPEN_RUNS_MAX = 2_000
"""Per status topic. A killed program with a generated name never gets a successor."""
STOPPED = "the ingest has stopped"
"""Begins the `StatusReading.problem` of an ingest that was denied any topic."""
_ARCHIVE = ".past.bin"


class Surveyed(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A Kafka topic, as it was after the status records had been read."""

    ends: dict[int, int]
    is_deleted: bool = False
    settled: SettledSurvey | None = None


class StatusReading(msgspec.Struct, kw_only=True):
    """The status records and end offsets that one selection's ingests have read, or a part."""

    serial: int = 0
    """Orders the readings. It is the time in milliseconds, but never goes back."""
    read_ms: int = 0
    clock_offset_ms: int = 0
    """The brokers' time minus the ingest's, as far as the status records have shown one."""
    patterns: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    problem: str = ""
    """Why some status records were not read."""
    logs: dict[str, Surveyed] = {}
    topics: dict[str, TopicStatus] = {}
    retired: dict[str, int] = {}
    """See `StatusFold.retired`. The keys are the results of `name_digest`."""

    def sources(self) -> list[StatusSource]:
        """Return the sources of its status topics."""
        names = {source_of(name) or "" for name in self.topics}
        if common := self.topics.get(COMMON_TOPIC):
            names.update(run.heartbeat.source for run in common.runs.values())
        retired = {name: at for name in names if (at := self.retired.get(name_digest(name)))}
        return StatusFold(self.topics, retired=retired).sources()

    def streams(self) -> Iterator[StreamStatus]:
        """Yield the streams that each run has reported."""
        for topic in self.topics.values():
            for run in topic.runs.values():
                yield from run.streams()


def name_digest(source: str) -> str:
    """Return the digest under which a retired source is stored.

    The brokers keep a retired source's name, which must not return after an erasure.
    """
    return hashlib.sha256(source.encode()).hexdigest()[:32]


def merged(readings: Iterable[StatusReading]) -> StatusReading:
    """Combine readings without changing them."""
    result = StatusReading()
    for reading in sorted(readings, key=lambda each: each.serial):
        topics = result.topics
        for name, newer in reading.topics.items():
            runs = topics[name].runs if name in topics else {}
            for run_id, run in newer.runs.items():
                known = runs.pop(run_id, None)
                runs[run_id] = run if known is None else known.merged(run)
            topics[name] = replace(newer, runs=runs)
        logs = result.logs | reading.logs
        retired = result.retired | reading.retired
        result = replace(reading, logs=logs, topics=topics, retired=retired)
    return result


def past_runs(kafka_topic: str, topic: TopicStatus) -> set[int]:
    """Return the runs that have ended, or that are unlikely to report again."""
    past = {run.id for run in topic.runs.values() if run.heartbeat.state != "running"}
    if len(topic.runs) > REPLACED_RUNS_KEPT + 1:
        past.update(run.id for source in topic.sources(kafka_topic) for run in source.past)
    least_recent_first = [run_id for run_id in topic.runs if run_id not in past]
    return past.union(least_recent_first[:-OPEN_RUNS_MAX])


def _with_early_pages(topic: TopicStatus) -> TopicStatus:
    """Give archived runs the pages that have arrived since without a heartbeat."""
    runs = dict(topic.runs)
    early_pages = dict(topic.early_pages)
    for run_id in runs.keys() & early_pages.keys():
        run = runs[run_id]
        runs[run_id] = run.merged(replace(run, pages=early_pages.pop(run_id)))
    return replace(topic, runs=runs, early_pages=early_pages)


def status_folder(table: Location) -> Location:
    """Return the folder that has a `ReadingFiles` for each selection."""
    return table / packing.FOLDER / "status"


class ReadingFiles:
    """The files that store the readings of one selection."""

    def __init__(self, folder: Location) -> None:
        self.folder = folder
        self._sizes: dict[Location, int] = {}
        """The files that this process has read or written, oldest first, except archives."""
        self._archives: list[Location] = []
        """Those that `load` has read, or that are corrupt."""
        self.corruption = ""
        """Describes a file that was left out of a result."""

    def load(self) -> StatusReading:
        """Return the merged reading of all files, including archives. Raises PipelineError."""
        reading = self._load(with_archives=True)
        topics = {name: _with_early_pages(topic) for name, topic in reading.topics.items()}
        return replace(reading, topics=topics)

    def resume(self) -> StatusReading:
        """Return the reading that an ingest continues from. Raises PipelineError.

        If a file is corrupt, it is removed, and the status topics are to be read from their starts.
        """
        reading = self._load(with_archives=False)
        for file in self.folder.glob(f"*{_ARCHIVE}"):
            try:
                packing.decompressed(file.read_bytes(), str(file))
            except packing.CorruptAccountError as error:
                self.corruption = str(error)
                self._archives.append(file)
        if self.corruption:
            for topic in reading.topics.values():
                topic.position = 0
        remaining = self._archived(reading)
        if self.corruption or remaining is not reading:
            self.replace_all(remaining)
        return remaining

    def _load(self, *, with_archives: bool) -> StatusReading:
        contents: dict[Location, bytes] = {}
        for attempt in range(LIST_ATTEMPTS_MAX):
            names = sorted(file.name for file in self.folder.glob("[0-9]*.bin"))
            names = [name for name in names if with_archives or not name.endswith(_ARCHIVE)]
            files = [self.folder / name for name in names]
            if attempt and contents.keys() >= set(files):  # one listing can miss a merged file
                self._archives = [file for file in files if file.name.endswith(_ARCHIVE)]
                self._sizes = {f: len(contents[f]) for f in files if not f.name.endswith(_ARCHIVE)}
                return merged(self._decoded(file, each) for file, each in contents.items())
            for file in set(files) - contents.keys():
                try:
                    contents[file] = file.read_bytes()
                except FileNotFoundError:
                    break
        raise InterferenceError(f"the files in {self.folder} keep changing; run again")

    def _decoded(self, file: Location, content: bytes) -> StatusReading:
        try:
            return packing.unpack(content, str(file), StatusReading)
        except packing.CorruptAccountError as error:
            self.corruption = str(error)
            return StatusReading()

    def add(self, reading: StatusReading) -> None:
        """Store a reading of changes, merged with the newest files of up to twice its size."""
        content = packing.pack(reading)
        replaced = []
        for file, size in reversed(self._sizes.items()):
            if size > max(SMALL_BYTES, 2 * len(content)):
                break
            try:
                reading = merged(
                    [packing.unpack(file.read_bytes(), str(file), StatusReading), reading]
                )
            except FileNotFoundError:  # another writer has merged it
                pass
            except packing.CorruptAccountError:  # the next `load` reports it
                break
            content = packing.pack(reading)
            replaced.append(file)
        if (remaining := self._archived(reading)) is not reading:
            content = packing.pack(remaining)
        self._write(reading.serial, content, replaced)

    def replace_all(self, reading: StatusReading) -> None:
        """Store a reading in place of the files that `load` or `resume` has read it from."""
        self._write(reading.serial, packing.pack(self._archived(reading)), list(self._sizes))
        while self._archives:
            self._archives.pop().unlink(missing_ok=True)

    def remove_archives(self, before_ms: int) -> set[int]:
        """Delete the archives whose runs ended before a time, and return their finished streams."""
        finished = set()
        for file in self.folder.glob(f"*{_ARCHIVE}"):
            topics = self._decoded(file, file.read_bytes()).topics.values()
            runs = [run for topic in topics for run in topic.runs.values()]
            ends_ms = [run.covered_ns // NS_PER_MS for run in runs]
            if runs and has_expired(max(ends_ms), before_ms):
                streams = [each for run in runs for each in run.streams()]
                finished |= {each.id for each in streams if each.held <= each.acknowledged}
                file.unlink(missing_ok=True)
        return finished

    def _archived(self, reading: StatusReading) -> StatusReading:
        """Archive a reading's past runs and return the rest, or the reading if they are too few."""
        past: list[tuple[str, Run]] = []
        topics = {}
        for name, topic in reading.topics.items():
            runs = dict(topic.runs)
            past += [(name, runs.pop(run_id)) for run_id in past_runs(name, topic)]
            topics[name] = replace(topic, runs=runs)
        if not (file_count := len(past) // ARCHIVED_RUNS_MIN):
            return reading
        for number in range(file_count):
            archive = StatusReading()
            for name, run in past[number::file_count]:
                archive.topics.setdefault(name, TopicStatus()).runs[run.id] = run
            file = self.folder / f"{archive.serial:016}-{uuid.uuid4().hex}{_ARCHIVE}"
            put(file, packing.pack(archive), sync=True)
        return replace(reading, topics=topics)

    def _write(self, serial: int, content: bytes, replaced: Iterable[Location]) -> None:
        new = self.folder / f"{serial:016}-{uuid.uuid4().hex}.bin"
        put(new, content, sync=True)
        self._sizes[new] = len(content)
        for file in replaced:
            file.unlink(missing_ok=True)
            del self._sizes[file]
