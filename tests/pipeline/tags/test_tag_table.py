"""The account, retention and erasure of a tag table. Run this file to store its fixture."""

import json
import tarfile
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from lake_filters import append
from lake_harness.gap_commands import run
from lake_harness.inline_spark import inline_spark
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, listed, located, totals
from polling import DEADLINE_S

from orderwire.pipeline import Lake, Maintenance, OptionError, TopicSource, ingest_table, optimize
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.maintenance import sorting
from orderwire.pipeline.sequences import segments
from orderwire.server.broker import BrokerProcess

FIXTURE = Path(__file__).with_name("tags-1.tar.xz")
TWO_READINGS = '{"celsius": 70, "state": "run"}'
DAY_S = 86_400


@pytest.fixture
def plant(servers, tmp_path):
    with closing(Plant(servers, tmp_path / "lake", "typed")) as plant:
        yield plant


def ingest(plant, **options):
    plant.ingest(payload_format="tags", **options)
    optimize(Lake(plant.root), "plant")


def report(plant):
    return combined(table_reports(Lake(plant.root), recompute=True))


def column(plant, name):
    return sorted(Lake(plant.root).read_arrow("plant")[name].drop_null().to_pylist())


def erase(plant, *options):
    done = run("lake", "erase", f"--lake={plant.root}", "--json", *options)
    return json.loads(done.stdout)["tables"]["plant"]["rows"]


@pytest.mark.parametrize("partitions", [1, 2])
def test_lost_and_deleted_messages_are_gaps(plant, partitions):
    bridge = Recorder(plant, shared=True, partitions=partitions)
    bridge.write(1, 4, 6, value=TWO_READINGS)
    bridge.write(2, 5, 7, value=TWO_READINGS, sensor="flow", partition=partitions - 1)
    bridge.announce(7)
    ingest(plant)
    assert Lake(plant.root).schema("plant").equals(STORED)
    assert (totals(report(plant)), len(column(plant, "tag"))) == ((6, 0, 1, 0), 12)
    Lake(plant.root).delta("plant").delete("_sequence = 5")
    assert {gap[:3] for gap in listed(report(plant))} == {("lost", 1, None), ("lost", 1, "deleted")}


def test_a_corrupt_account_is_rebuilt_from_the_rows(plant, monkeypatch):
    def gaps():
        return sorted((gap.source, gap.topic, gap.count) for gap in located(report(plant)))

    monkeypatch.setattr(segments, "RECENT_SPANS_MAX", 0)
    first, second = Recorder(plant, 'r"1', shared=True), Recorder(plant, "r2")
    first.write(1, 2, 5, value=TWO_READINGS)
    second.write(1, 9)
    plant.write(plant.add_topic(), 3)
    ingest(plant)
    before = gaps()
    assert [count for *_, count in before] == [2, 7]
    for file in plant.root.glob("*/_account/arrivals/*"):
        file.write_bytes(b"")
    assert any("rebuilt from the rows" in each for each in report(plant).warnings)
    assert gaps() == before


def test_old_rows_expire_but_not_those_of_a_late_clock(plant):
    topic, now = Recorder(plant).kafka_topic, int(time.time())
    for number, (stated, sent) in enumerate([(40, 40), (40, 0), (1, 1)]):
        value = json.dumps({"at": now - stated * DAY_S, "n": number})
        plant.producer.produce(topic, value, timestamp=(now - sent * DAY_S) * 1_000)
    assert plant.producer.flush(DEADLINE_S) == 0
    ingest(plant, time_field="at")
    ingest(plant, maintenance=Maintenance(keep_days=30))
    assert (column(plant, "number"), listed(report(plant))) == ([1, 2], [])


@pytest.mark.parametrize(
    "option",
    [
        "--topic=SOURCE/secret room",
        "--topic=+/+/secret room",
        "--match=Meta.serial=4711",
        "--match=topic=SOURCE/secret room",
    ],
)
def test_an_erased_device_leaves_neither_its_readings_nor_a_gap(plant, option):
    bridge, lake = Recorder(plant, shared=True), Lake(plant.root)
    bridge.write(1, 2, value='{"meta": {"serial": 4712}}')
    payloads = [
        '{"meta": {"serial": 4711}, "owner": "secret owner"}',
        '{"meta": [{"serial": "4711"}], "owner": "secret owner"}',
        '{"meta": {"serial": 4711}, "owner": "secret owner", ',
        'meter,hall=1,meta.serial=4711 owner="secret owner"',
    ]
    for number, payload in enumerate(payloads, 3):
        bridge.write(number, value=payload, sensor="secret%20room")
    bridge.write(7, value='{"watts": 4711}')
    bridge.announce(7)
    ingest(plant)
    old = {"topic": f"{bridge.source}/secret room", "_time": 1_700_000_000 * 10**6}
    imported = [old | {"tag": "meta.serial", "number": 4711}, old | {"tag": "owner"}]
    append(lake, "plant", pa.Table.from_pylist(imported, STORED), 0)

    verify = "--verify=secret room", "--verify=secret%20room", "--verify=secret owner"
    assert erase(plant, option.replace("SOURCE", bridge.source), *verify) == 8
    assert all(map(sorting.is_sorted, lake.files("plant")))
    bridge.write(8)
    ingest(plant)
    assert (column(plant, "number"), listed(report(plant))) == ([8, 4711, 4712, 4712], [])


def test_devices_on_one_topic_are_erased_by_key_or_field(plant):
    plant.fields = {"state": "run"}
    plant.write(plant.add_topic(), 3)
    ingest(plant)
    assert erase(plant, "--key=0", "--match=n=2") == 4
    assert (column(plant, "number"), listed(report(plant))) == ([1], [])


@pytest.mark.parametrize(
    ("first", "second", "advice"),
    [("json", "tags", "name a new table"), ("tags", "json", "pass --format tags")],
)
def test_a_table_keeps_its_layout(plant, first, second, advice):
    plant.write(plant.add_topic())
    plant.ingest(payload_format=first)
    with pytest.raises(OptionError, match=advice):
        plant.ingest(payload_format=second)
    with pytest.raises(OptionError, match="omit --partition-by"):
        plant.ingest(payload_format="tags", partition_by="topic")


def test_a_table_has_all_columns_before_its_first_row(plant):
    topic = plant.add_topic()
    source = TopicSource(bootstrap=plant.servers, starting="latest")
    options = {"topics": topic[0], "table": "plant", "payload_format": "tags"}
    ingest_table(plant.spark, source, Lake(plant.root), **options)
    assert Lake(plant.root).schema("plant").equals(STORED)


def publish_and_ingest(servers, folder, number, **options):
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    producer.produce("plant.a", json.dumps({"n": number, "at": f"2026-07-01T12:00:0{number}"}))
    assert producer.flush(DEADLINE_S) == 0
    lake, source = Lake(folder / "lake"), TopicSource(bootstrap=servers)
    options |= {"topics": "plant/#", "table": "plant", "payload_format": "tags"}
    ingest_table(inline_spark(), source, lake, **options)
    optimize(lake, "plant")


def test_a_stored_table_continues_with_its_settings(tmp_path):
    with tarfile.open(FIXTURE) as archive:
        archive.extractall(tmp_path, filter="data")
    with BrokerProcess.start(tmp_path / "broker") as broker:
        publish_and_ingest(broker.address, tmp_path, 2)
    lake = Lake(tmp_path / "lake")
    rows = lake.read_arrow("plant").sort_by("_time").to_pylist()
    assert [(row["topic"], row["tag"], row["number"], f"{row['_time']:%T}") for row in rows] == [
        ("plant/a", "n", 1, "10:00:01"),
        ("plant/a", "n", 2, "10:00:02"),
    ]
    assert listed(combined(table_reports(lake, recompute=True))) == []


def capture(folder):
    with BrokerProcess.start(folder / "broker") as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, "log_level": 0})
        topic = NewTopic("plant.a", 1, 1, config={"retention.ms": "-1"})
        admin.create_topics([topic])["plant.a"].result()
        publish_and_ingest(broker.address, folder, 1, time_field="at", time_zone="Europe/Berlin")
    with tarfile.open(FIXTURE, "w:xz") as archive:
        for name in ("broker", "lake"):
            archive.add(folder / name, name, filter=_without_runtime_files)


def _without_runtime_files(entry):
    return None if "lock" in entry.name or "reserve" in entry.name else entry


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        capture(Path(scratch))
