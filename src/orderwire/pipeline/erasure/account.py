"""Erase a device from an account. Its numbers stay, without names, so that they are no gap."""

import uuid
from collections.abc import Iterable

from msgspec.structs import replace

from orderwire.base.tabular.locations import files_under, put
from orderwire.pipeline.account.holdings import Holdings, changed
from orderwire.pipeline.account.readings import ReadingFiles, StatusReading, status_folder
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.journal.journal import CommitJournal
from orderwire.pipeline.journal.records import CommitRecord
from orderwire.pipeline.sequences.arrivals import Arrivals, union
from orderwire.pipeline.sequences.packing import CorruptAccountError
from orderwire.pipeline.sequences.segments import Account, Segments, erased_folder, load_erased
from orderwire.pipeline.sequences.spans import Series, Span, joined, without
from orderwire.records.status.records import Page
from orderwire.records.status.runs import Run


class AccountErasure:
    """The work on one journal's account. Each step can be repeated after an interruption."""

    def __init__(self, journal: CommitJournal, device: Device, *, forget_offsets: bool) -> None:
        """Create it before any row is erased."""
        self.holdings = holdings = Holdings(journal)
        self._device, self._forget_offsets = device, forget_offsets
        self._segments, self._account = Segments(holdings.root), holdings.account()
        if self._letters() < self._account.dead_letters:
            self._account = changed(self._account)
        self._has_account = holdings.has_account
        try:
            self._kept = self._segments.load(self._account).numbers()
        except CorruptAccountError:  # the next ingest rebuilds it
            self._kept, self._has_account = {}, False
        self._streams: set[int] = set()
        """Those that are erased as a whole."""
        self._is_whole = False

    def prepare(self, rows: Arrivals, *, is_whole: bool) -> None:
        """List the rows as erased, and remove the device's status.

        `is_whole` says that the erasure includes all tables of the account.
        """
        self._is_whole = is_whole
        erased = load_erased(self.holdings.root).numbers()
        for series, spans in rows.numbers().items():
            if series.kind in ("stream", "offsets"):
                erased[series.erased()] = joined([*erased.get(series.erased(), ()), *spans])
        stores = [ReadingFiles(folder) for folder in status_folder(self.holdings.root).glob("*")]
        readings = [store.load() for store in stores]
        for stream, last in self._whole_streams(erased, readings).items():
            self._streams.add(stream)
            if last:
                erased.setdefault(Series("erased_stream", stream=stream), []).append(Span(1, last))
        self._kept = self._without_device(erased)
        self._store(
            {s: spans for s, spans in erased.items() if not self._is_forgotten(s.kafka_topic)}
        )
        for store, reading in zip(stores, readings, strict=True):
            store.replace_all(self._scrubbed(reading))

    def account_after(self, record: CommitRecord, _files: Iterable[str]) -> Account | None:
        """Return what the erasure's commit records. Its dead letters have been erased by then."""
        if not self._has_account:
            return None
        account = replace(self._account, files=(), recent=b"", dead_letters=self._letters())
        return self._segments.added(account, [Arrivals.of(self._kept)], record.batch)

    def _letters(self) -> int:
        return sum(self.holdings.dead_letter_files().values()) + self.holdings.expired_letters()

    def _is_named(self, *topics: str) -> bool:
        return self._is_whole and any(self._device.covers(each) for each in topics if each)

    def _is_forgotten(self, kafka_topic: str) -> bool:
        return self._forget_offsets and self._is_named(kafka_topic)

    def _whole_streams(
        self, erased: dict[Series, list[Span]], readings: Iterable[StatusReading]
    ) -> dict[int, int]:
        """Return the last number of each stream of which no row remains."""
        found = {}
        for series, spans in self._kept.items():
            if series.kind == "stream" and (
                self._is_named(series.topic, series.kafka_topic)
                or not without(spans, erased.get(series.erased(), []))
            ):
                found[series.stream] = spans[-1].last
        topics = [topic for reading in readings for topic in reading.topics.values()]
        for run in (run for topic in topics for run in topic.runs.values()):
            for stream in run.streams():
                if stream.id in found or self._is_named(stream.topic, stream.kafka_topic):
                    found[stream.id] = max(stream.last, found.get(stream.id, 0))
        return found

    def _without_device(self, erased: dict[Series, list[Span]]) -> dict[Series, list[Span]]:
        streams = [s for s in self._kept if s.kind == "stream" and s.stream not in self._streams]
        writers = {(each.kafka_topic, each.source) for each in streams}

        def is_kept(series: Series) -> bool:
            if series.kind == "start":
                return not self._is_forgotten(series.kafka_topic)
            if self._is_named(series.topic, series.kafka_topic):
                return False
            if series.kind == "publisher":
                return (series.kafka_topic, series.source) in writers
            if series.kind == "plain":
                return bool(without(self._kept[series], erased.get(series.erased(), [])))
            return series.stream not in self._streams

        return {series: spans for series, spans in self._kept.items() if is_kept(series)}

    def _store(self, erased: dict[Series, list[Span]]) -> None:
        folder = erased_folder(self.holdings.root)
        earlier = files_under(folder)
        if erased:
            put(
                folder / f"{uuid.uuid4().hex}.bin", union([Arrivals.of(erased)]).encode(), sync=True
            )
        for file in earlier:
            file.unlink()

    def _scrubbed(self, reading: StatusReading) -> StatusReading:
        topics = {}
        for name, topic in reading.topics.items():
            runs = {
                run.id: replace(run, pages={n: self._page(p) for n, p in run.pages.items()})
                for run in topic.runs.values()
                if not self._is_erased(run, reading)
            }
            if runs or not self._forget_offsets:  # the position keeps the records from returning
                topics[name] = replace(topic, runs=runs)
        logs = {name: log for name, log in reading.logs.items() if not self._is_forgotten(name)}
        patterns = tuple(each for each in reading.patterns if not self._is_forgotten(each))
        excluded = tuple(each for each in reading.excluded if not self._is_forgotten(each))
        reading = replace(reading, topics=topics, logs=logs, patterns=patterns, excluded=excluded)
        return replace(reading, serial=reading.serial + 1)

    def _is_erased(self, run: Run, reading: StatusReading) -> bool:
        streams = {each.id for each in run.streams()}
        ingested = {each.id for each in run.streams() if each.kafka_topic in reading.logs}
        if patterns := run.identity.patterns:
            if all(map(self._is_named, patterns)):
                return True
            if run.heartbeat.state == "running":  # it may go on to record other devices
                return False
        return bool(streams & self._streams) and ingested <= self._streams

    def _page(self, page: Page) -> Page:
        streams = tuple(each for each in page.streams if each.id not in self._streams)
        drops = tuple(
            drop
            for drop in page.drops
            if drop.stream not in self._streams and not self._is_named(drop.topic)
        )
        if identity := page.identity:
            patterns = tuple(each for each in identity.patterns if not self._is_named(each))
            identity = replace(identity, patterns=patterns)
        if ring := page.ring:
            ring = replace(
                ring, patterns=tuple(it for it in ring.patterns if not self._is_named(it))
            )
        kept = tuple(each for each in page.kept if not self._is_named(each.topic))
        return replace(page, streams=streams, drops=drops, identity=identity, ring=ring, kept=kept)
