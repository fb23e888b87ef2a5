"""After `orderwire lake erase`, no file has the device, and every ingest continues."""

import json
import uuid
from threading import Event

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from confluent_kafka.admin import AdminClient
from debezium_harness.feeds import events, produce
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S
from registry_harness.sparkplug import metric, payload
from released import unpack

from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, ingest_fleet, ingest_table, optimize, vacuum
from orderwire.pipeline.erasure import history
from orderwire.pipeline.erasure.device import Device
from orderwire.pipeline.ingestion.builtin import ingest
from orderwire.records.names import kafka_name
from orderwire.records.records import PREFIX_HEADER
from orderwire.server.broker import BrokerProcess

OWNER = "Zählerwerk Süd"


def reading(device, owner="Depot"):
    return {"owner": owner, "meta": {"serial": device}}


def mentions(lake, *texts):
    """Return the files and folders that have one of the texts."""
    found = []
    for path in lake.root.rglob("*"):
        content = str(path.relative_to(lake.root))
        if path.suffix == ".parquet":
            content += repr(pq.ParquetFile(path).read().to_pylist())
        elif path.is_file():
            content += path.read_text(errors="replace")
        if any(text in content for text in texts):
            found.append(str(path.relative_to(lake.root)))
    return found


def run(lake, *options):
    return CliRunner().invoke(main, ["lake", "erase", f"--lake={lake.root}", *options])


def erase(lake, *options):
    done = run(lake, "--json", *options)
    assert done.exit_code == 0, (done.output, done.exception)
    tables = json.loads(done.stdout)["tables"]
    return {name: each["rows"] for name, each in tables.items() if each["rows"]}


def ingest_raw(devices, topic):
    ingest(inline_spark(), TopicSource(bootstrap=devices.servers), devices.lake, topics=[topic])


@pytest.mark.parametrize("before", ["tombstone", "delete"])
def test_a_deleted_key_leaves_the_index_and_the_statistics(devices, before):
    devices.send({"meter-x": reading("meter-x", OWNER), "meter-y": reading("meter-y")})
    devices.ingest(upsert=True)
    if before == "tombstone":
        devices.send({"meter-x": None})
        devices.ingest()
    else:
        devices.lake.delta("t").delete(f"owner = '{OWNER}'")
    optimize(devices.lake, "t")
    vacuum(devices.lake, "t", 0)
    left = mentions(devices.lake, "meter-x", "hlerwerk")
    assert {path.split("/")[1] for path in left} == {"_upserts", "_delta_log"}
    options = ["--key=meter-x", "--verify=meter-x", f"--verify={OWNER}"]
    found = run(devices.lake, *options, "--dry-run", "--json")
    assert sorted(json.loads(found.stdout)["remaining"]) == sorted(left)
    assert erase(devices.lake, *options) == {}
    assert mentions(devices.lake, "meter-x", "hlerwerk") == []
    devices.send({"meter-y": reading("meter-y", "Yard")})
    devices.ingest()
    assert devices.column("owner") == ["Yard"]


@pytest.mark.parametrize(
    "option",
    [
        "--key=hall/meter-x",
        "--topic=+/meter-x",
        "--match=meta.serial=meter-x",
        f"--match=owner={OWNER}",
    ],
)
def test_rows_dead_letters_and_raw_records_are_erased(devices, option):
    def ingest_all():
        devices.ingest(upsert=True)
        devices.ingest(table="all", partition_by="owner")
        ingest_raw(devices, devices.topic)

    lake, own = devices.lake, reading("meter-x", OWNER)
    devices.send({"hall/meter-y": reading("meter-y"), "hall/meter-z": "{", "hall/meter-x": own})
    devices.send({"hall/meter-x": json.dumps(own, ensure_ascii=False)[:-1]})
    ingest_all()
    erased = {"raw_messages": 2, "t": 1, "t_dead_letters": 1, "all": 1, "all_dead_letters": 1}
    assert erase(lake, option, "--dry-run") == erased
    assert erase(lake, option, "--verify=meter-x") == erased
    devices.send({"hall/meter-y": reading("meter-y", "Yard")})
    ingest_all()
    assert mentions(lake, "meter-x", "hlerwerk") == []
    assert devices.column("owner") == ["Yard"]
    assert devices.column("owner", "all") == ["Depot", "Yard"]
    assert devices.column("offset", "raw_messages") == [0, 1, 4]
    assert devices.column("key", "t_dead_letters") == [b"hall/meter-z"]
    assert len(lake.delta("all").to_pyarrow_dataset().to_table()) == 2


def test_a_deleted_topic_leaves_the_offsets_of_every_ingest(devices):
    def ingest_all():
        source = TopicSource(bootstrap=devices.servers)
        devices.ingest(topics=f"{plant}/#", upsert=True)
        ingest_raw(devices, f"{plant}/#")
        ingest_fleet(inline_spark(), source, devices.lake, topics=f"{plant}/#")

    def send(robot, value):
        prefix = [(PREFIX_HEADER, f"{plant}/{robot}")]
        devices.send({"state": {"n": value}}, f"{plant}.{robot}.pose", prefix)

    plant = uuid.uuid4().hex
    send("rover-x", 1)
    send("rover-y", 2)
    ingest_all()
    kept = run(devices.lake, f"--topic={plant}/rover-x/#", "--verify=rover-x")
    assert (kept.exit_code, "found in t/_ingest/" in kept.stdout) == (1, True)
    ingest_all()
    assert devices.column("n") == devices.column("n", "pose") == [2]
    admin, topic = AdminClient({"bootstrap.servers": devices.servers}), f"{plant}.rover-x.pose"
    admin.delete_topics([topic])[topic].result(DEADLINE_S)
    erase(devices.lake, f"--topic={plant}/rover-x/#", "--forget-offsets", "--verify=rover-x")
    send("rover-y", 3)
    ingest_all()
    assert mentions(devices.lake, "rover-x") == []
    assert (devices.column("n"), devices.column("n", "pose")) == ([3], [2, 3])
    assert devices.column("offset", "raw_messages") == [0, 1]


def test_a_mirror_loses_the_saved_rows_of_key_changes(devices):
    produce(devices.servers, devices.topic, [each._replace(partition=0) for each in events("docs")])
    devices.ingest(upsert=True, payload_format="debezium")
    ids = devices.column("id")
    assert list(devices.lake.root.glob("t/_debezium/**/*.parquet"))
    assert erase(devices.lake, '--key={"id":21}') == {"t": 1}
    assert list(devices.lake.root.glob("t/_debezium/**/*.parquet")) == []
    assert mentions(devices.lake, '"id":21', "2" * 2_400) == []
    assert devices.column("id") == [each for each in ids if each != 21]


def test_an_interrupted_erasure_is_finished_by_the_next(devices, monkeypatch):
    def failing(lake, name, applications):
        if name == "t":
            raise OSError("the disk is full")

    devices.send({"meter-x": reading("7", OWNER), "meter-y": reading("77")})
    devices.ingest(upsert=True)
    with monkeypatch.context() as patch:
        patch.setattr(history, "discard", failing)
        assert run(devices.lake, "--match=meta.serial=7").exit_code == 1
    erase(devices.lake, "--match=meta.serial=7")
    assert mentions(devices.lake, "meter-x", "hlerwerk") == []
    assert devices.column("_key") == [b"meter-y"]


def test_mistakes_and_a_running_ingest_change_nothing(devices, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.storage.lake.LOCK_SECONDS", 0)
    devices.send({"meter-x": reading("meter-x")})
    devices.ingest()
    lake, version = devices.lake, devices.lake.version("t")
    for options, message in [
        ([], "name the device"),
        (["--key="], "is empty"),
        (["--match=owner"], "is not COLUMN=VALUE"),
        (["--key=meter-x", "--match=onwer=Depot"], "no table has a column 'onwer'"),
        (["--match=meta=1"], "match a column of text or numbers"),
        (["--key=meter-x", "--forget-offsets"], "needs --topic"),
    ]:
        done = run(lake, *options)
        assert (done.exit_code, message in done.stderr) == (2, True), done.output
    with lake.lock("table.t", "ingest"):
        assert "stop it or wait" in run(lake, "--key=meter-x").stderr
    assert lake.version("t") == version


def test_sparkplug_births_are_erased(devices):
    group = f"spBv1.0/{uuid.uuid4().hex}"
    for node, name in (("edge-x", OWNER), ("edge-y", "Depot")):
        devices.send({None: payload(metric(name, 1, 3, 0))}, kafka_name(f"{group}/NBIRTH/{node}"))
    devices.ingest(topics=f"{group}/#", payload_format="sparkplug")
    assert erase(devices.lake, f"--topic={group}/+/edge-x/#") == {"t": 1}
    assert mentions(devices.lake, "hlerwerk") == []
    assert any("_sparkplug" in path for path in mentions(devices.lake, "Depot"))


def test_a_pattern_spares_the_other_topics_of_a_shared_writer():
    names = ["plant/a", "plant/a/x", "plant/x", "plant/a/b"]
    rows = pa.table({"_topic_name": names, "_stream_topic": ["plant/** in devices"] * 4})
    assert Device([], ["plant/+"], []).rows(rows, {}).tolist() == [True, False, True, False]
    assert Device([], ["plant/+/x"], []).rows(rows, {}).tolist() == [False, True, False, False]


def test_a_lake_of_0_4_0_loses_the_folders_that_are_named_after_a_topic(tmp_path):
    lake = Lake(unpack("upserts", tmp_path, "0.4.0") / "lake")
    assert mentions(lake, "json.jobs")
    assert erase(lake, "--topic=jobs", "--forget-offsets", "--key=a") == {"jobs": 1, "stock": 1}
    assert mentions(lake, "json.jobs", "b'a'") == []
    with BrokerProcess.start(lake.root.parent / "broker", tied=True) as broker:
        source = TopicSource(bootstrap=broker.address)
        assert ingest_table(inline_spark(), source, lake, topics="stock", table="stock").rows == 0
    assert lake.read_arrow("stock")["_key"].to_pylist() == [b"c"]


def test_deltas_connector_reads_a_maintained_table_and_an_erased_one(devices, delta_sql):
    def stop_at_the_end(progress):
        if not progress.lag_records:
            stop.set()

    lake, stop = devices.lake, Event()
    devices.send({str(n): reading(str(n), "Depot" if n % 2 else OWNER) for n in range(110)})
    devices.ingest(1, partition_by="owner", interval_s=1, stop=stop, on_progress=stop_at_the_end)
    name = f"delta.`{lake.path('t')}`"
    assert delta_sql(f"select count(*) n from {name} version as of 9") == [{"n": lake.rows("t", 9)}]
    delta_sql(f"optimize {name}")
    assert erase(lake, f"--match=owner={OWNER}", f"--verify={OWNER}") == {"t": 55}
    assert mentions(lake, "hlerwerk") == []
    assert delta_sql(f"select count(distinct _key) n from {name}") == [{"n": 55}]
    delta_sql(f"vacuum {name}")
    assert devices.column("owner") == ["Depot"] * 55
