"""An ingest holds few runs of a source, and its lake reports what it would with all of them."""

from contextlib import closing
from unittest.mock import patch

import pytest
from lake_harness.plant import Plant, Polls
from lake_harness.recorders import Recorder
from lake_harness.restarts import Restarts
from msgspec.structs import replace
from polling import DEADLINE_S

from orderwire.pipeline import Lake, find_gaps
from orderwire.pipeline.account import changes, readings
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.erasure.erase import erase
from orderwire.pipeline.ingestion import status_watch
from orderwire.pipeline.sequences import segments
from orderwire.pipeline.sequences.arrivals import Arrivals
from orderwire.pipeline.sequences.spans import Series, Span
from orderwire.records.status.fold import TopicStatus
from orderwire.records.status.records import encode_status, status_key
from orderwire.records.status.topics import status_topic


class Site:
    """One robot's status topic, and the most runs that an ingest of it has held."""

    def __init__(self, plant):
        self.plant, self.runs_max = plant, 0
        self.recorder = Recorder(plant, shared=True)
        self.recorder.write(1, 2)
        self.recorder.announce(2, state="stopped")
        self.robot = Restarts(self.recorder.source, self.recorder.kafka_topic)

    def log(self, records):
        topic, producer = status_topic(self.robot.source), self.plant.producer
        for record in records:
            producer.produce(topic, encode_status(record), status_key(record), 0)
        assert producer.flush(DEADLINE_S) == 0

    def restart(self, days):
        self.log(record for day in days for record in self.robot.records(day))

    def ingest(self, stop=None):
        def add_heartbeat(topic, *arguments):
            original(topic, *arguments)
            if any(run.id >> 40 == 1 for run in topic.runs.values()):
                self.runs_max = max(self.runs_max, len(topic.runs))

        original = TopicStatus.add_heartbeat
        with patch.object(TopicStatus, "add_heartbeat", add_heartbeat):
            self.plant.ingest(stop)

    def ingest_all_runs(self, root):
        """Ingest as release 0.5.0 does, which holds and merges every run."""
        with (
            patch.object(self.plant, "root", root),
            patch.object(changes, "past_runs", return_value=set()),
            patch.object(readings, "past_runs", return_value=set()),
        ):
            self.plant.ingest()

    def check(self):
        self.ingest_all_runs(reference := self.plant.root.with_name("reference"))
        found, expected = (find_gaps(Lake(root)) for root in (self.plant.root, reference))
        assert replace(found, as_of_ns=0) == replace(expected, as_of_ns=0)
        return found

    def archives(self):
        return sorted(self.plant.root.glob("plant/_account/status/*/*.past.bin"))


@pytest.fixture
def site(servers, tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "UNSAVED_RUNS_MAX", 10)
    monkeypatch.setattr(readings, "ARCHIVED_RUNS_MIN", 4)
    monkeypatch.setattr(status_watch, "INTERVAL_MAX_S", 0)
    with closing(Plant(servers, tmp_path / "lake", "typed")) as plant:
        yield Site(plant)


def test_an_ingest_holds_few_runs_and_loses_no_gap(site):
    def days():
        for day in range(90, 100):
            site.restart([day])
            yield

    site.restart(range(90))
    site.ingest(Polls(days()))
    assert sum(gap.count for gap in site.check().gaps if gap.reason == "queue") == 20 * 7
    *_, page, heartbeat = site.robot.late_upload(21)
    for records in site.robot.late_upload(15), site.robot.next_heartbeat(30), [page], [heartbeat]:
        site.log(records)
        site.ingest()
        found = site.check()
    assert sum(gap.count for gap in found.gaps if gap.reason == "spool_full") == 2_000
    assert site.runs_max <= 20


def test_an_account_with_all_runs_in_its_files_is_archived(site):
    site.restart(range(40))
    site.ingest_all_runs(site.plant.root)
    site.restart([40])
    site.ingest()
    site.check()
    assert site.runs_max <= 8


def test_a_corrupt_archive_is_restored_and_an_erasure_empties_all(site):
    site.restart(range(30))
    site.ingest()
    site.archives()[0].write_bytes(b"corrupt")
    assert any("is corrupt" in each for each in find_gaps(Lake(site.plant.root)).warnings)
    site.ingest()
    assert not site.check().warnings
    erase(Lake(site.plant.root), ["plant"], Device([], [f"{site.robot.source}/**"], []))
    (folder,) = site.plant.root.glob("plant/_account/status/*")
    assert not readings.ReadingFiles(folder).load().topics[status_topic(site.robot.source)].runs


def test_the_streams_of_past_runs_are_not_merged_again(tmp_path, monkeypatch):
    monkeypatch.setattr(segments, "MERGED_SERIES_MAX", 200)
    files, account = segments.Segments(tmp_path), segments.Account()
    for batch in range(40):
        streams = range(100 * batch, 100 * batch + 100)
        new = Arrivals.of({Series("stream", stream=each): [Span(1, 5)] for each in streams})
        account = files.added(account, [new], batch)
    assert max(spans for _, spans in account.files) <= 600
    assert files.load(account).size == 4_000
