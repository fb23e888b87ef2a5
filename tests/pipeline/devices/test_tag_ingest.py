"""Messages through a broker into a tag table: names, settings, schemas and Sparkplug's births."""

import struct
import uuid
from collections import defaultdict

import pytest
from lake_harness import reference_plant
from lake_harness.gap_commands import run
from lake_harness.inline_spark import inline_spark
from lake_harness.recorders import listed
from registry_harness.sparkplug import metric, payload

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.base.names import topic_name
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.decoding.formats.sparkplug.format import Sparkplug
from orderwire.pipeline.decoding.formats.tags.format import Tags
from orderwire.sync import Participant


class Site:
    """Topics below a prefix of their own, in one Kafka topic or in one each."""

    def __init__(self, servers, participant, lake, is_shared):
        self.name = f"s{uuid.uuid4().hex[:8]}"
        self.servers, self.participant, self.lake = servers, participant, lake
        self.is_shared, self.writers = is_shared, {}

    def publish(self, topic, value, schema=None):
        name = topic_name(f"{self.name}/{topic}")
        is_shared = self.is_shared and schema is None
        own = f"{self.name}/**" if is_shared else name
        if own not in self.writers:
            durability = Persistent(kafka_topic=self.name) if is_shared else Persistent()
            described = Topic(own, Fifo(), durability=durability, schema=schema)
            self.writers[own] = self.participant.writer(described)
        self.writers[own].write(value, key=name if is_shared else None)

    def ingest(self, **options):
        self.participant.flush()
        given = inline_spark(), TopicSource(bootstrap=self.servers), self.lake
        options |= {"topics": f"{self.name}/#", "table": "t", "payload_format": "tags"}
        done = ingest_table(*given, **options)
        return done.rows, done.dead_letters

    def rows(self, *columns):
        found = defaultdict(list)
        for row in self.lake.read_arrow("t").sort_by("_offset").to_pylist():
            found[row["topic"].removeprefix(f"{self.name}/")].append(tuple(map(row.get, columns)))
        return found


@pytest.fixture(params=["shared", "apart"])
def site(request, servers, tmp_path, monkeypatch):
    monkeypatch.setattr(Tags, "context_delay_s", 0.001)
    with Participant("gateway", brokers=servers, restarted=False) as participant:
        yield Site(servers, participant, Lake(tmp_path), request.param == "shared")


def test_every_shape_reaches_the_table_under_its_publishers_topic(site):
    expected = defaultdict(list)
    for each in reference_plant.messages(topics=40):
        site.publish(each.topic, each.payload)
        rows = [(row.tag, row.number, row.text, row.bytes) for row in each.rows]
        expected[each.stored_topic] += rows
    heat = Schema("demo/msg/Heat", "cdr", "ros2msg", b"float64 celsius\n")
    site.publish("arm", b"\0\1\0\0" + struct.pack("<d", 4), heat)
    expected["arm"] = [("celsius", 4, None, None)]
    assert site.ingest(**reference_plant.SETTINGS) == (sum(map(len, expected.values())), 0)
    assert site.rows("tag", "number", "text", "bytes") == expected


def test_births_are_read_only_once_there_is_sparkplug(site, monkeypatch):
    site.publish("boiler", b"70")
    with monkeypatch.context() as patch:
        patch.setattr(Sparkplug, "read_contexts", None)
        assert site.ingest() == (1, 0)
    site.publish("boiler", b"71")
    site.publish("spBv1.0/hall/NBIRTH/edge", payload(metric("Heat", 1, 3, 180), seq=0))
    assert site.ingest() == (2, 0)
    assert Tags.expects_context(site.lake.path("t"))
    site.publish("spBv1.0/hall/NDATA/edge", payload(metric(None, 1, None, 203), seq=1))
    site.publish("spBv1.0/hall/NDATA/unborn", payload(metric(None, 1, None, 5), seq=1))
    assert site.ingest() == (1, 1)
    assert site.ingest(retry_dead_letters=True) == (0, 1)
    assert site.rows("tag", "number") == {
        "boiler": [("value", 70), ("value", 71)],
        "spBv1.0/hall/NDATA/edge": [("Heat", 180), ("Heat", 203)],
    }
    (reason,) = site.lake.read_arrow("t_dead_letters")["reason"].to_pylist()
    assert "request a rebirth" in reason


def test_a_birth_under_its_datas_topic_is_accounted_for_and_erased(site):
    for node in "secret", "other":
        site.publish(f"spBv1.0/hall/NBIRTH/{node}", payload(metric("Heat", 1, 3, 180), seq=0))
        site.publish(f"spBv1.0/hall/NDATA/{node}", payload(metric(None, 1, None, 203), seq=1))
    assert site.ingest() == (4, 0)
    run("lake", "erase", f"--lake={site.lake.root}", "--topic=+/spBv1.0/hall/+/secret")
    assert not any(b"secret" in each.read_bytes() for each in site.lake.root.glob("t/_sparkplug/*"))
    assert site.rows("number") == {"spBv1.0/hall/NDATA/other": [(180,), (203,)]}
    report = combined(table_reports(site.lake, recompute=True))
    assert listed(report) == []


def test_the_table_remembers_the_flags(table, caplog):
    sent = '[{"id": "Kühler", "val": "1,5", "day": 20000}]'.encode("cp1252")
    table.publish(sent)
    flags = "--table t --format tags --tag-list name=id,value=val,time=day --decimal-comma "
    flags += "--epoch-unit day=d --charset cp1252 --time-zone Europe/Berlin"
    table.command(inline_spark(), "--topic", table.topic, *flags.split())
    assert table.ingest(sent, payload_format="tags") == (1, 0)
    assert (table.column("tag"), table.column("number")) == (["Kühler"] * 2, [1.5] * 2)
    assert [str(each.date()) for each in table.column("_time")] == ["2024-10-04"] * 2
    assert table.ingest(sent.replace(b"20000", b"3"), payload_format="tags") == (2, 0)
    assert "1 times in 'day' are unreadable" in caplog.text
