"""`ingest --file --table`, also together with the table's ingest."""

import json
import re
import shlex
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import Producer
from polling import DEADLINE_S

from orderwire.pipeline import optimize, vacuum
from orderwire.pipeline.ingestion.history import ingest

GUIDE = Path(__file__).parents[3] / "docs/guides/import.md"
READING = ("_time", "topic", "tag", "number", "text", "bytes", "quality")
OLD = "time,a\n2024-01-01T00:00Z,1\n"
SENT_MS = 1_730_000_000_000
PAYLOADS = [
    *("21.50", "ON", '"99.9930"', "nan", '=1+"a"\n', " a", "cpu,host=a idle=3i,up=t"),
    '{"Time":"2024-10-24T10:15:00","ENERGY":{"Power":5,"phases":[1,null]}}',
    '{"values":[{"id":"line.speed","v":7,"q":false,"t":1729757700000}]}',
]


@pytest.fixture
def topic(new_topic):
    return new_topic("history", 1)


@pytest.fixture
def live(plant, servers, topic):
    def run(payloads, *flags):
        producer = Producer({"bootstrap.servers": servers, "log_level": 0, "linger.ms": 0})
        producer.list_topics(topic, DEADLINE_S)
        for at, payload in enumerate(payloads):
            producer.produce(topic, payload, timestamp=SENT_MS + at)
        assert producer.flush(DEADLINE_S) == 0
        words = ("--address", servers, "--topic", topic, "--table=plant", "--format=tags")
        done = plant.command("ingest", *words, *flags)
        assert done.exit_code == 0, done.output

    return run


def test_the_guide(plant, monkeypatch):
    content, command, output = re.findall(r"```\w+\n(.*?)```", GUIDE.read_text(), re.DOTALL)[:3]
    monkeypatch.chdir(plant.file(content, "boiler.csv").parent)
    done = plant.command(*shlex.split(command)[1:])
    shown = done.output.replace(f"{plant.folder}/", "")
    assert (done.exit_code, shown) == (1, f"starting Spark …\n{output}")
    done = plant.command(*shlex.split(command)[1:], "--date-order=dmy", "--format=tags", "--json")
    assert (done.exit_code, json.loads(done.stdout)["rows"]) == (0, 2)


def test_a_folder(plant):
    for name in ("a.CSV", "b.txt", ".hidden.csv", "c.xlsx"):
        plant.file(OLD, f"logs/{name}")
    for _ in range(2):  # the lake is inside that folder
        done = plant.command("ingest", "--file", plant.folder, "--table=plant", "--topic={file}")
        assert (done.exit_code, "c.xlsx" in done.stderr) == (0, True)
    assert plant.rows("topic") == [("a",), ("b",)]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "add --table NAME"),
        ("--format tags", "add --table NAME"),
        ("--table wide", "not a tag table"),
        ("--table plant --format csv", "omit --format csv"),
        ("--table plant --follow", "does not apply to --file"),
        ("--table plant --robot r", "applies to bags"),
        ("--table plant --topic a/#", "without wildcards"),
        ("--table plant --topic a --topic b", "one --topic"),
        ("--table plant --time-zone Berlin", "unknown time zone"),
        ("--table plant --file absent.csv", "does not exist"),
    ],
)
def test_a_usage_error_starts_no_spark(plant, flags, message):
    plant.lake.create("wide", pa.schema([("a", pa.int64())]))
    done = plant.command("ingest", "--file", plant.file(OLD), *flags.split())
    assert (done.exit_code, message in done.output) == (2, True), done.output
    assert "starting Spark" not in done.output


def test_imported_readings_equal_live_ones(plant, live, topic):
    flags = ("--time-field=Time", "--time-zone=Europe/Berlin")
    live(PAYLOADS, *flags)
    lines = "\n".join(
        json.dumps({"tst": SENT_MS + at, "topic": topic, "qos": 0, "payload": payload})
        for at, payload in enumerate(PAYLOADS)
    )
    plant.command("ingest", "--file", plant.file(lines), "--table=copy", *flags)
    assert plant.rows(*READING, table="copy") == plant.rows(*READING)
    for content in (lines, PAYLOADS[-2]):  # the table remembers the flags
        done = plant.load(content, topic=topic)
        assert (done.rows, done.errors) == (0, [])
    done = plant.load("time,ENERGY.Power\n24.10.2024 10:15,5\n", topic=topic)
    assert (done.duplicates, "Europe/Berlin" in done.warnings[0]) == (1, True)


def test_readings_that_the_ingest_may_still_add_wait_for_it(plant, live, topic):
    def payload(seconds):
        return json.dumps({"Time": SENT_MS + 1_000 * seconds, "kwh": seconds})

    log = "\n".join(map(payload, (-60, -1, 5, 9))) + "\n"
    live([payload(-1)], "--time-field=Time")
    done = plant.load(log, topic=topic)
    assert (done.rows, done.duplicates, done.waiting) == (1, 1, 2)
    assert "may still add 2 of the readings" in done.errors[0]
    assert plant.load(log, "other.jsonl", topic="other").rows == 4

    live([payload(5), payload(9)], "--time-field=Time")  # the device's clock is ahead
    done = plant.load(log, topic=topic)
    assert (done.rows, done.duplicates, done.errors) == (0, 4, [])

    words = ("ingest", "--file", plant.file(log + payload(20) + "\n"), "--table=plant")
    assert plant.command(*words, "--topic", topic).exit_code == 1
    assert plant.command(*words, "--topic", topic, "--ahead-of-ingest").exit_code == 0
    numbers = [number for own, number in plant.rows("topic", "number") if own == topic]
    assert numbers == [-60, -1, 5, 9, 20]


def test_the_ingest_starts_and_maintains_the_table_during_an_import(plant, live, monkeypatch):
    plant.load(OLD)
    reported = ingest.reported_files

    def interrupted(*arguments):
        monkeypatch.setattr(ingest, "reported_files", reported)
        live(["3"])
        optimize(plant.lake, "plant")
        vacuum(plant.lake, "plant", 0, override_retention=True)
        return reported(*arguments)

    monkeypatch.setattr(ingest, "reported_files", interrupted)
    with plant.lake.lock("table.plant", "ingest"):
        assert plant.load(OLD).duplicates == 1
    assert plant.load(OLD + "2024-01-02T00:00Z,2\n").rows == 1
    live(["4"])
    assert sorted(plant.rows("number")) == [(1,), (2,), (3,), (4,)]
    gaps = plant.command("lake", "gaps")
    assert gaps.exit_code == 0, gaps.output


def test_retention_is_announced(plant, live):
    live(["1"], "--keep-days=30")
    (warning,) = plant.load(OLD).warnings
    assert "--keep-days will remove them" in warning
    live([], "--keep-days=30")
    assert plant.rows("number") == []


def test_an_erased_import_can_be_repeated_in_another_zone(plant):
    local = OLD.replace("Z", "")
    plant.load(local, topic="old/boiler", time_zone="UTC")
    erased = plant.command("lake", "erase", "--topic=old/boiler")
    assert erased.exit_code == 0, erased.output
    assert plant.load(local, topic="old/boiler", time_zone="-01:00").errors == []
    assert plant.rows("_time") == [("2024-01-01 01:00:00",)]


@pytest.mark.spark
def test_spark_imports_what_lake_sql_has_exported(plant, live, spark):
    live([*PAYLOADS, b"\xff\xd8\x00", b"\xfb\xff"])
    for name in ("csv", "jsonl"):
        export = plant.command("lake", "sql", "select * from plant", "--format", name, spark=spark)
        file = plant.file(export.stdout)
        done = plant.command("ingest", "--file", file, "--table", name, spark=spark)
        assert done.exit_code == 0, done.output
        assert plant.rows(*READING, table=name) == plant.rows(*READING)
