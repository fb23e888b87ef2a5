"""Fields of messages as metrics: against a real broker, and from `up` into Prometheus."""

import asyncio
import json
import shutil
import struct
import time
import uuid
from contextlib import ExitStack, contextmanager

import pytest
from broker_harness.monitoring import Scrape, free_address, until
from click.testing import CliRunner
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from lake_harness import reference_plant
from polling import DEADLINE_S
from registry_harness import sparkplug
from snippets import ROOT, section, snippets
from web_harness.console import serving
from web_harness.prometheus import Prometheus

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.base.names import topic_name
from orderwire.cli.main import main
from orderwire.records.names import kafka_name
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.client import ConsoleBrokers
from orderwire.server.console.gauges import watch
from orderwire.server.console.gauges.selection import GaugeSelection
from orderwire.sync import Participant

pytestmark = pytest.mark.network
HOUR_S = 3_600
HOSTILE = 'a"}\\n{b=é温'


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("broker")) as process:
        yield process.address


@pytest.fixture
def site():
    return f"s{uuid.uuid4().hex[:8]}"


def send(broker, topic, *values, ago_s=0, partition=0):
    producer = Producer({"bootstrap.servers": broker})
    timestamp = int((time.time() - ago_s) * 1_000)
    for value in values:
        producer.produce(topic, value, partition=partition, timestamp=timestamp)
    assert producer.flush(DEADLINE_S) == 0


class Exporter:
    def __init__(self, gauges):
        self.gauges = gauges

    def read(self):
        """Read the new records, and return the values by topic and field."""
        asyncio.run(self.gauges.poll())
        return self.metric("value")

    def metric(self, name):
        (family,) = (it for it in self.gauges.families() if it.name == f"orderwire_field_{name}")
        found = {" ".join(labels.values()): value for _, labels, value in family.samples}
        return found.get("", found)


@contextmanager
def exporting(broker, *gauges, file=None, limit=100, lists=()):
    selection = GaugeSelection(gauges, lists)
    exporter = Exporter(watch.Gauges(ConsoleBrokers(broker, None, {}), selection, limit, file))
    try:
        yield exporter
    finally:
        asyncio.run(exporter.gauges.disconnect())


def test_the_latest_numbers_of_shared_aliased_and_typed_topics(broker, site):
    def writer(name, kafka_topic, **options):
        durability = Persistent(kafka_topic=kafka_topic)
        return ana.writer(Topic(name, Fifo(), durability=durability, **options))

    with (
        exporting(broker, f"{site}/#=celsius,motor.rpm", f"{site}/+/power=(value)") as exporter,
        Participant("ana", brokers=broker, restarted=False) as ana,
    ):
        assert (exporter.read(), exporter.metric("readable")) == ({}, 1)
        shared = writer(f"{site}/**", site)
        for topic, *payloads in [
            ("boiler", '{"celsius": 70}', '{"celsius": "95.5"}', '{"motor": {"rpm": 3}}'),
            ("boiler", '{"celsius": "unavailable"}', '{"celsius": NaN}', "Online", '{"celsius"'),
            ("boiler", '{"celsius": 1e999, "motor": 7}', '{"celsius": null}', "[" * 9_999, ""),
            ("plug/power", "12", "26.5", "off"),
            (HOSTILE, '{"\\u0063elsius": true}'),
            ("other", "1", '{"kelvin": 1}'),
        ]:
            for payload in payloads:
                shared.write(payload.encode(), key=f"{site}/{topic}")
        schema = Schema("demo/msg/Heat", "cdr", "ros2msg", b"float64 celsius\n")
        writer(f"{site}/arm", f"{site}-x", schema=schema).write(b"\0\1\0\0" + struct.pack("<d", 4))
        ana.flush()
        assert exporter.read() == {
            f"{site}/boiler celsius": 95.5,
            f"{site}/boiler motor.rpm": 3,
            f"{site}/plug/power (value)": 26.5,
            f"{site}/{HOSTILE} celsius": 1,
            f"{site}/arm celsius": 4,
        }


def test_every_number_of_a_tag_table_can_be_a_gauge(broker, site):
    expected, gauges = {}, []
    with Participant("ana", brokers=broker, restarted=False) as ana:
        shared = ana.writer(Topic(f"{site}/**", Fifo(), durability=Persistent(kafka_topic=site)))
        for message in reference_plant.messages(topics=40):
            shared.write(message.payload, key=(name := topic_name(f"{site}/{message.topic}")))
            for row in message.rows:
                gauges.append(f"{name}={row.tag}")
                if row.number is not None and row.quality is None:
                    expected[f"{name.replace('BIRTH/', 'DATA/')} {row.tag}"] = row.number
        ana.flush()
    with exporting(broker, *gauges, limit=1_000) as exporter:
        assert exporter.read() == expected


def test_a_path_has_a_series_for_each_sensor_that_shares_a_topic(broker, site, tmp_path):
    def event(number, celsius):
        return json.dumps({"model": "Nexus-TH", "id": number, "celsius": celsius})

    file, series = tmp_path / "gauges.json", f"{site} celsius {{{{id={{}},model=Nexus-TH}}}}".format
    send(broker, site, event(1, 20), event(2, -18), event(1, 21))
    with exporting(broker, f"{site}=celsius", file=file) as exporter:
        assert exporter.read() == {series(1): 21, series(2): -18}
    with exporting(broker, f"{site}=celsius", file=file) as exporter:
        assert exporter.metric("value") == {series(1): 21, series(2): -18}
        send(broker, site, None, event(2, -17))
        assert exporter.read() == {series(2): -17}


def test_a_further_list_gives_its_newest_reading_and_keeps_its_paths(broker, site):
    listed = [{"k": "a=b", "x": 2, "at": 1_700_000_009}, {"k": "a=b", "x": 1, "at": 1_700_000_000}]
    send(broker, site, json.dumps(listed))
    with exporting(broker, f'{site}="a=b",[1].x', lists=["name=k,value=x,time=at"]) as exporter:
        assert exporter.read() == {f'{site} "a=b"': 2, f"{site} [1].x": 1}


def test_a_sparkplug_alias_follows_rebirths_and_outlasts_its_births_record(broker, site, tmp_path):
    def publish(kind, *metric, ago_s):
        topic = kafka_name(f"spBv1.0/{site}/{kind}/edge")
        send(broker, topic, sparkplug.payload(sparkplug.metric(*metric)), ago_s=ago_s)
        return topic

    data, file = f"spBv1.0/{site}/NDATA/edge", tmp_path / "gauges.json"
    with exporting(broker, f"{data}=Heat,Flow", file=file) as exporter:
        publish("NBIRTH", "Heat", 1, 3, 0, ago_s=4 * HOUR_S)
        publish("NDATA", None, 1, None, 70, ago_s=3 * HOUR_S)
        assert exporter.read() == {f"{data} Heat": 70}
        births = publish("NBIRTH", "Flow", 1, 3, 0, ago_s=2 * HOUR_S)
        publish("NDATA", None, 1, None, 5, ago_s=HOUR_S)
        assert exporter.read() == {f"{data} Flow": 5}
    admin = AdminClient({"bootstrap.servers": broker})
    for done in admin.delete_records([TopicPartition(births, 0, 2)]).values():
        done.result(DEADLINE_S)
    publish("NDATA", None, 1, None, 6, ago_s=0)
    with exporting(broker, f"{data}=Heat,Flow", file=file) as exporter:
        assert exporter.read() == {f"{data} Flow": 6}
        assert exporter.metric("age_seconds").keys() == {f"{data} Heat", f"{data} Flow"}


def heat(value, name="heat", at_ms=None, is_historical=None, alias=1):
    more = sparkplug.field(3, at_ms) + sparkplug.field(5, is_historical)
    return sparkplug.metric(name, alias, 3 if name else None, value, more=more)


def session(number):
    return sparkplug.metric("bdSeq", None, 4, number, at=sparkplug.LONG)


YEAR_2030_MS = 1_900_000_000_000
STORY = [
    ("NBIRTH/edge", [session(0), heat(20, alias=9)], {"edge": 20}),
    ("DBIRTH/edge/pump", [heat(95)], {"edge": 20, "pump": 95}),
    ("DBIRTH/edge/fan", [heat(30, alias=2)], {"edge": 20, "pump": 95, "fan": 30}),
    ("DDATA/edge/pump", [heat(70, None)], {"edge": 20, "pump": 70, "fan": 30}),
    ("DDEATH/edge/fan", [], {"edge": 20, "pump": 70}),
    ("DDATA/edge/pump", [heat(40, None, is_historical=1)], {"edge": 20, "pump": 70}),
    ("DCMD/edge/pump", [heat(500)], {"edge": 20, "pump": 70}),
    ("NCMD/edge", [heat(500, alias=9)], {"edge": 20, "pump": 70}),
    ("DDATA/edge/pump", [heat(41, is_historical=1), heat(71)], {"edge": 20, "pump": 71}),
    ("DDATA/edge/pump", [heat(1, at_ms=YEAR_2030_MS), heat(72)], {"edge": 20, "pump": 72}),
    ("DBIRTH/edge/pump", [heat(60, alias=3), heat(0, "flow")], {"edge": 20, "pump": 60}),
    ("DDATA/edge/pump", [heat(5, None)], {"edge": 20, "pump": 60}),
    ("NDEATH/edge", [session(0)], {}),
    ("NBIRTH/edge", [session(1), heat(21, alias=9)], {"edge": 21}),
    ("DBIRTH/edge/pump", [heat(61)], {"edge": 21, "pump": 61}),
    ("NDEATH/edge", [session(0)], {"edge": 21, "pump": 61}),  # the will of the old connection
    ("NDATA/edge", [heat(22, None, alias=9)], {"edge": 22, "pump": 61}),
    ("NBIRTH/edge", [session(1)], {}),
    ("DBIRTH/edge/pump", [heat(62)], {"pump": 62}),
    ("NDEATH/edge", [session(1)], {}),
    ("NDEATH/edge", [session(0)], {}),
]
"""Each message, with the values that a host application must show afterwards."""


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("console", ["running", "restarted", "new"])
def test_sparkplug_gauges_show_the_current_values(broker, site, tmp_path, is_shared, console):
    def writer_of(name):
        pattern = f"{group}/**" if is_shared else name
        if pattern not in writers:
            durability = Persistent(kafka_topic=site) if is_shared else Persistent()
            writers[pattern] = ana.writer(Topic(pattern, Fifo(), durability=durability))
        return writers[pattern]

    group, writers = f"spBv1.0/{site}", {}
    gauges = [f"{group}/#=heat"] if is_shared else [f"{group}/{n}DATA/#=heat" for n in "ND"]
    labels = {"edge": "NDATA/edge", "pump": "DDATA/edge/pump", "fan": "DDATA/edge/fan"}
    series = {name: f"{group}/{label} heat" for name, label in labels.items()}
    file = None if console == "new" else tmp_path / "gauges.json"
    with Participant("ana", brokers=broker, restarted=False) as ana, ExitStack() as running:
        for step, (topic, metrics, values) in enumerate(STORY):
            name = f"{group}/{topic}"
            payload = sparkplug.payload(*metrics, sent_ms=time.time_ns() // 1_000_000)
            writer_of(name).write(payload, key=name if is_shared else None)
            ana.flush()
            if console != "running" or not step:
                running.close()
                exporter = running.enter_context(exporting(broker, *gauges, file=file, limit=3))
            assert exporter.read() == {series[name]: it for name, it in values.items()}, step
        assert exporter.metric("age_seconds").keys() == set(series.values())
        assert (exporter.metric("series"), exporter.metric("refused_values")) == (3, 0)


def test_a_reading_from_the_future_hides_no_correct_one(broker, site):
    now_ms, hour_ms = time.time_ns() // 1_000_000, HOUR_S * 1_000
    listed = [{"k": "a", "x": 1, "at": now_ms + 8 * hour_ms}, {"k": "a", "x": 2, "at": now_ms}]
    listed += [{"k": "b", "x": x, "at": now_ms + x * hour_ms} for x in (4, 3)]
    admin = AdminClient({"bootstrap.servers": broker})
    admin.create_topics([NewTopic(site, 2, 1)])[site].result(DEADLINE_S)
    send(broker, site, '{"c": 5}', ago_s=-HOUR_S / 2)
    send(broker, site, '{"c": 6}', json.dumps(listed), partition=1)
    node = f"spBv1.0/{site}/NDATA/edge"
    gauges = f"{site}=a,b,c", f"{node}=heat"
    birth = kafka_name(node.replace("DATA", "BIRTH"))
    send(broker, birth, sparkplug.payload(heat(7)), ago_s=-HOUR_S / 2)
    with exporting(broker, *gauges, lists=["name=k,value=x,time=at"]) as exporter:
        plain = {f"{site} a": 2, f"{site} b": 4, f"{site} c": 6}
        assert exporter.read() == plain | {f"{node} heat": 7}
        send(broker, kafka_name(node), sparkplug.payload(heat(8)))
        assert exporter.read() == plain | {f"{node} heat": 8}


def test_the_limit_keeps_the_known_series_and_a_tombstone_frees_one(broker, site, caplog):
    with exporting(broker, f"{site}/+=(value)", limit=1) as exporter:
        send(broker, f"{site}.b", "1")
        exporter.read()
        send(broker, f"{site}.a", "2")
        send(broker, f"{site}.b", "3")
        assert exporter.read() == {f"{site}/b (value)": 3}
        assert exporter.metric("refused_values") == exporter.metric("series_max") == 1
        assert f"'{site}/a' and further ones are not exported" in caplog.text
        send(broker, f"{site}.b", None)
        assert exporter.read() == {}
        send(broker, f"{site}.a", "4")
        assert exporter.read() == {f"{site}/a (value)": 4}


def test_a_backlog_has_the_newest_value_of_all_partitions_and_its_age(broker, site):
    admin = AdminClient({"bootstrap.servers": broker})
    admin.create_topics([NewTopic(site, 3, 1)])[site].result(DEADLINE_S)
    for partition, hours in enumerate((3, 1, 2)):
        send(broker, site, str(hours), ago_s=hours * HOUR_S, partition=partition)
    with exporting(broker, f"{site}=(value)") as exporter:
        assert exporter.read() == {f"{site} (value)": 1}
        assert HOUR_S - 1 < exporter.metric("age_seconds")[f"{site} (value)"] < 2 * HOUR_S


def stay_down(file, seconds):
    saved = json.loads(file.read_text())
    file.write_text(json.dumps(saved | {"wall_ms": saved["wall_ms"] - seconds * 1_000}))


def test_a_restart_neither_forgets_nor_refreshes_a_silent_device(broker, site, tmp_path):
    file, admin = tmp_path / "gauges.json", AdminClient({"bootstrap.servers": broker})
    with exporting(broker, f"{site}/+=a", file=file) as exporter:
        exporter.read()
        send(broker, f"{site}.expired", '{"a": 1}')
        send(broker, f"{site}.ahead", '{"a": 2, "b": 3}', ago_s=-HOUR_S / 2)
        before = exporter.read()
    for done in admin.delete_records([TopicPartition(f"{site}.expired", 0, 1)]).values():
        done.result(DEADLINE_S)
    stay_down(file, HOUR_S)
    for gauge, added in ((f"{site}/+=a", {}), (f"{site}/#=a,b", {f"{site}/ahead b": 3})):
        with exporting(broker, gauge, file=file) as exporter:
            assert (exporter.metric("value"), exporter.metric("readable")) == (before, 0)
            assert exporter.read() == before | added
            ages = exporter.metric("age_seconds")
            assert all(HOUR_S <= ages[series] < 2 * HOUR_S for series in before)
    with exporting(broker, f"{site}/#=b", file=file) as exporter:
        assert exporter.read() == {f"{site}/ahead b": 3}


def test_values_outlast_an_outage_and_a_replaced_log(tmp_path, site, monkeypatch):
    monkeypatch.setattr("orderwire.server.console.client.REQUEST_S", DEADLINE_S)
    with exporting(address := free_address(), f"{site}=(value)") as exporter:
        with BrokerProcess.start(tmp_path / "first", listen=address):
            send(address, site, "1", "2")
            assert exporter.read() == {f"{site} (value)": 2}
        with monkeypatch.context() as patch:
            patch.setattr("orderwire.server.console.client.REQUEST_S", 0.1)
            assert (exporter.read(), exporter.metric("readable")) == ({f"{site} (value)": 2}, 0)
        with BrokerProcess.start(tmp_path / "second", listen=address):
            send(address, site, "3")
            assert (exporter.read(), exporter.metric("readable")) == ({f"{site} (value)": 3}, 1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--gauge=a=b"], "--gauge needs --http"),
        (["--gauge=plant/#", "--http=127.0.0.1:0"], "expected PATTERN=FIELD"),
        (["--gauge=a=b", "--gauge-list=name=n", "--http=127.0.0.1:0"], "both name and value"),
    ],
)
def test_up_refuses_a_wrong_gauge_before_it_starts_anything(tmp_path, options, message):
    done = CliRunner().invoke(main, ["up", f"--data={tmp_path}/data", *options])
    assert (done.exit_code, message in done.stderr) == (2, True), done.output
    assert not (tmp_path / "data").exists()


@pytest.mark.needs("prometheus")
def test_prometheus_fires_the_manuals_rules(tmp_path, monkeypatch):
    monkeypatch.delenv("JAVA_HOME", raising=False)  # without Java, `up` runs one broker
    (programs := tmp_path / "bin").mkdir()
    http = free_address()
    [config] = snippets(section("docs/operating/monitoring.md", "Values in messages"))
    (tmp_path / config.file).write_text(config.code.replace("127.0.0.1:9100", http))
    shutil.copy(ROOT / "src/orderwire/cli/init/prometheus/device-rules.yml", tmp_path)
    (tmp_path / "prometheus.yml").write_text(
        "global: {scrape_interval: 2s, evaluation_interval: 1s}\nrule_files: [device-rules.yml]\n"
        f"scrape_configs: [{{job_name: orderwire, static_configs: [{{targets: ['{http}']}}]}}]"
    )
    options = f"--config={tmp_path}/up.toml", f"--data={tmp_path}/data", "--listen=127.0.0.1:0"
    with ExitStack() as stack:
        prometheus = Prometheus(stack, tmp_path / "prometheus.yml")
        monkeypatch.setenv("PATH", str(programs))
        with serving("up", *options, "--no-web") as up:
            send(up["address"], "plant.pump", '{"celsius": 30}')
            send(up["address"], "plant.boiler", '{"celsius": 70}')
            send(up["address"], "plant.--22--5c", '{"celsius": 91}')
            until(lambda: Scrape(http)("field_series") == 3)
        stay_down(tmp_path / "data/gauges.json", HOUR_S)
        with serving("up", *options, "--no-web") as up:
            until(lambda: Scrape(http)("field_readable"))
            # The devices' clocks also show that hour.
            send(up["address"], "plant.--22--5c", '{"celsius": 92}', ago_s=-HOUR_S)
            send(up["address"], "plant.boiler", '{"celsius": 95}', ago_s=-HOUR_S)
            expected = {
                "plant/boiler is at 95 °C.",
                'plant/"\\ is at 92 °C.',
                "plant/pump has sent no value for 10 minutes.",
            }
            until(lambda: prometheus.firing() == expected)
