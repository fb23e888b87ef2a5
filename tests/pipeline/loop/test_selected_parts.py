"""An ingest takes a part of a shared Kafka topic, and `lake gaps` knows which."""

import json
from contextlib import closing

import msgspec
import pytest
from click.testing import CliRunner
from lake_harness.plant import KINDS, Plant, Polls
from lake_harness.recorders import Recorder, at, listed
from loopback import free_members

from orderwire import Fifo, Persistent, Topic
from orderwire.cli.main import main
from orderwire.pipeline import Lake, OptionError, TopicSource, find_gaps, ingest_table
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.errors import DataLossError
from orderwire.pipeline.journal.state import IngestCommit
from orderwire.pipeline.log.exclusion import Subset
from orderwire.records.status.records import Drop
from orderwire.sync import Participant


class Site:
    """A bridge that logs the devices `a`, `b` and `c` in one Kafka topic."""

    def __init__(self, plant):
        self.plant, self.bridge, self.last = plant, Recorder(plant, shared=True), 0
        self.add_alias(f"{self.bridge.source}/**")

    def add_alias(self, pattern):
        durability = Persistent(kafka_topic=self.bridge.kafka_topic)
        with Participant("p", brokers=self.plant.servers, members=free_members("p")) as member:
            member.writer(Topic(pattern, Fifo(), durability=durability)).flush()

    def names(self, devices):
        return [f"{self.bridge.source}/{each}/#" for each in devices]

    def publish(self, devices, **status):
        """Each letter is a second's message. A dash is lost."""
        for each in devices:
            self.last += 1
            if each != "-":
                self.bridge.send(self.last, sensor=f"{each}/heat%201")
        self.bridge.announce(self.last, **status)

    def ingest(self, devices="", *arguments, **options):
        self.plant.ingest(*arguments, topics=self.names(devices), **options)

    def stored(self):
        lake = Lake(self.plant.root)
        rows = [row for table in lake.tables() for row in lake.read_arrow(table).to_pylist()]
        return sorted(row.get("n") or json.loads(row["value"])["n"] for row in rows)

    def gaps(self, device):
        return listed(find_gaps(Lake(self.plant.root), topics=self.names(device)))

    def command(self, device):
        line = ["lake", "gaps", f"--lake={self.plant.root}", f"--topic={device}/heat 1", "--json"]
        return json.loads(CliRunner().invoke(main, line, catch_exceptions=False).stdout)


@pytest.fixture
def site(request, servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", getattr(request, "param", "typed"))) as plant:
        yield Site(plant)


@pytest.mark.parametrize("site", KINDS, indirect=True)
def test_the_other_topics_are_neither_gaps_nor_complete(site):
    def later():
        site.publish("bcb")
        yield

    site.publish("bab")
    site.ingest("ac", Polls(later()), rows_max=2)
    assert site.stored() == [2, 5]
    assert listed(combined(table_reports(Lake(site.plant.root), recompute=True))) == []
    assert site.command("a")["complete"]
    assert [gap["reason"] for gap in site.command("b")["gaps"]] == ["no_account"]


def test_two_tables_divide_the_records_and_the_gaps(site):
    plant, name = site.plant, f"{site.bridge.source}/a/heat 1"
    site.publish("ab-ab", drops=[Drop(f"{site.bridge.source}/b/x", "queue", at(5), at(5), 9)])
    plant.ingest(topics=[name])
    source, lake = TopicSource(bootstrap=plant.servers), Lake(plant.root)
    ingest_table(plant.spark, source, lake, topics=f"{plant.site}/#", exclude=name, table="rest")
    assert site.stored() == [1, 2, 4, 5]
    for topic, expected in (name, [("plant", 1)]), ("b/#", [("rest", 1), ("rest", 9)]):
        assert [(gap.table, gap.count) for gap in find_gaps(lake, topics=topic).gaps] == expected
    assert len(find_gaps(lake).gaps) == 3
    assert find_gaps(lake, topics=name.replace(" ", "%20")) == find_gaps(lake, topics=name)


@pytest.mark.parametrize("is_excluded", [False, True])
def test_the_time_in_which_a_topic_was_left_out_is_its_gap(site, caplog, is_excluded):
    site.publish("ab")
    site.ingest()
    site.publish("bba")
    site.ingest(**{"exclude": site.names("b")} if is_excluded else {"devices": "a"})
    site.publish("b")
    site.ingest()
    assert site.stored() == [1, 2, 5, 6]
    assert (site.gaps("a"), site.gaps("b")) == ([], [("unknown", None, "not_selected", 2, 5)])
    assert "earlier runs have left out records of" in caplog.text


@pytest.mark.parametrize("site", ["typed", "raw"], indirect=True)
def test_two_selections_cannot_take_turns_in_one_table(site):
    site.publish("ab")
    site.ingest("a")
    site.publish("ab")
    with pytest.raises(OptionError, match="would skip their records"):
        site.ingest("b")
    site.ingest("ab")
    assert site.stored() == [1, 3, 4]
    assert (site.gaps("a"), site.gaps("b")) == ([], [("unknown", None, "not_selected", 0, 2)])


def test_a_sparkplug_table_leaves_out_a_bridge_that_joins_later(site):
    options = {"topics": [f"{site.bridge.source}/#"], "payload_format": "sparkplug"}
    site.publish("a")
    assert site.plant.ingest(**options).dead_letters == 1
    other = Recorder(site.plant, "r2", shared=True)
    site.add_alias(f"{other.source}/**")
    other.write(1, 2)
    site.publish("a")
    assert site.plant.ingest(**options).dead_letters == 1
    assert [gap.count for gap in find_gaps(Lake(site.plant.root)).gaps] == [2]


@pytest.mark.parametrize("is_excluded", [False, True])
def test_a_pattern_that_also_matches_the_kafka_topics_name_takes_its_part(site, is_excluded):
    plant, other = site.plant, Recorder(site.plant, "all", shared=True)
    site.add_alias(f"{other.source}/**")
    for number in 1, 2:
        site.publish("a")
        other.write(10 + number)
        plant.ingest(**{"exclude" if is_excluded else "topics": [f"{other.source}/#"]})
    assert site.stored() == ([1, 2] if is_excluded else [11, 12])
    covered = {each.topic for each in find_gaps(Lake(plant.root)).coverage}
    assert covered == {f"{(site.bridge if is_excluded else other).source}/**"}


def test_a_wildcard_without_topics_gets_no_advice_on_its_notation(site, caplog):
    site.publish("a")
    site.plant.ingest(topics=[f"{site.bridge.source}/#", "absent/**"])
    assert "so far, no topic matches 'absent/**'" in caplog.messages


def test_expired_records_are_reported(site):
    site.publish("ab")
    site.ingest("a")
    site.publish("aba")
    site.plant.expire((site.bridge.kafka_topic, 0), 4)
    with pytest.raises(DataLossError):
        site.ingest("a")
    site.ingest("a", skip_gaps=True)
    assert site.gaps("a") == [("lost", 2, "expired", 2, 5)]


def test_an_ingest_of_an_earlier_release_keeps_its_kafka_topics(site, monkeypatch, caplog):
    plant, topics = site.plant, [f"{site.plant.site}/+/heat"]
    site.bridge.write(7)
    Recorder(plant, "r2").write(1)
    with monkeypatch.context() as earlier:
        earlier.setattr("orderwire.pipeline.ingestion.selection._TAKES_PARTS", b"")
        plant.ingest(topics=topics, exclude=site.bridge.kafka_topic)
    plant.ingest(topics=topics)
    assert (site.stored(), "not reading the Kafka topic" in caplog.text) == ([1], True)
    plant.root = plant.root.with_name("new")
    plant.ingest(topics=topics)
    assert site.stored() == [1, 7]


def test_stored_subsets_open_and_an_erasure_removes_their_names():
    stored = """{"version": 1, "topic": "plant", "periods": [
        {"subset": {"wanted": ["a/#"]}, "until_ms": 5},
        {"subset": {"excluded": ["a/#", "b"]}, "offsets": 9, "since_ms": 5}]}"""
    state = msgspec.json.decode(stored, type=IngestCommit)
    assert state.subset == Subset(None, ("a/#", "b"))
    erased = state.without_names("a/#".__eq__)
    assert [each.subset for each in erased.history] == [Subset(()), Subset(None, ("b",))]
