"""The names in shared Kafka topics: their counters, their messages and their charts."""

import json
import struct
from types import SimpleNamespace

import pytest
from broker_harness.status import source_when
from click.testing import CliRunner
from web_harness.console import console

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.cli.main import main
from orderwire.server.broker import BrokerProcess
from orderwire.sync import Participant

pytestmark = pytest.mark.network
POSE = Schema(
    "demo/msg/Pose",
    "cdr",
    "ros2msg",
    b"Point position\nfloat32[2] ranges\n" + b"=" * 80 + b"\nMSG: demo/Point\nfloat64 x\n",
)


def shared(pattern, kafka_topic, **options):
    durability = Persistent(kafka_topic=kafka_topic, partitions=3)
    return Topic(pattern, Fifo(), durability=durability, **options)


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with (
        BrokerProcess.start(tmp_path_factory.mktemp("broker")) as broker,
        Participant("ana", brokers=broker.address, restarted=False) as ana,
        console(f"--brokers={broker.address}") as api,
    ):
        reader = ana.reader(Topic("fleet/r2/heat", Fifo()))
        writer = ana.writer(shared("fleet/**", "fleet"))
        poses = ana.writer(shared("fleet/r1/*", "typed", schema=POSE))
        for number in range(60):
            writer.write(b"%d\n" % number, key="fleet/r1/heat")
            writer.write(b"-1\n", key="fleet/r1/heater")
            writer.write(b"%d\n" % -number if number else b"off\n", key="fleet/r2/heat")
            poses.write(b"\0\1\0\0" + struct.pack("<dff", number / 2, 0, 7), key="fleet/r1/pose")
        writer.write(b"1\n", key="fleet/hall%201/door left")
        writer.write(b"2\n", key="fleet/hall%201/door right")
        writer.write(b"after\n", key="fleet/moved")
        ana.writer(Topic("fleet/moved", Fifo(), durability=Persistent())).write(b"before\n")
        ana.flush()
        source_when(broker.address, "ana")  # or its status producer could start during a test
        yield SimpleNamespace(api=api, broker=broker.address, reader=reader, writer=writer)


def page(system, topic, **query):
    return system.api.get("messages", topic=topic, partition="all", **query)


def words(found):
    return [row["value"]["text"].strip() for row in found["rows"]]


def topic_read(system, *arguments):
    return CliRunner().invoke(main, ["topic", "read", *arguments, f"--bootstrap={system.broker}"])


def test_logged_samples_count_once_with_or_without_a_live_reader(system):
    rows = [row for row in system.api.rows("live/endpoints") if row["kind"] == "writer"]
    totals = {row["topic"]: row["samples"] for row in rows}
    assert totals == {"fleet/**": 183, "fleet/r1/*": 60, "fleet/moved": 1, "fleet/r2/heat": 60}
    assert [row["topic"] for row in rows if row["of_pattern"]] == ["fleet/r2/heat"]


def test_pages_hold_each_message_of_a_name_once(system):
    pages = [page(system, "fleet/r1/heat", start="earliest")]
    while pages[-1]["after"] < pages[-1]["end"]:
        pages.append(page(system, "fleet/r1/heat", start="offset", cursor=pages[-1]["newer"]))
    assert [int(word) for each in pages for word in words(each)] == list(range(60))
    assert pages[0]["rows"][0]["sample"]["topic"] == "fleet/r1/heat"
    assert words(page(system, "fleet/hall 1/door", key="right")) == ["2"]
    assert sorted(words(page(system, "fleet/moved"))) == ["after", "before"]
    assert page(system, "fleet/r2/**")["found_names"] == ["fleet/r2/heat"]
    assert page(system, "fleet")["names"] == ["fleet/**"]
    assert page(system, "plant/heat")["unknown_topic"]


def test_topic_read_finds_a_name(system):
    lines = topic_read(system, "fleet/r1/pose").stdout.splitlines()
    assert [json.loads(line)["position"]["x"] for line in lines] == [n / 2 for n in range(60)]
    assert sorted(topic_read(system, "fleet/moved").stdout.split()) == ["after", "before"]
    absent = topic_read(system, "fleet/r1/hea")
    assert (absent.exit_code, absent.stdout) == (1, "")
    assert "no message of that name in the shared Kafka topic fleet" in absent.stderr


def test_ros_fields_and_bare_numbers_become_series(system):
    def series(topic, field):
        found = system.api.get("messages/series", topic=topic, partition="all", field=field)
        return {each["topic"]: each["values"] for each in found["series"]}, found["without_number"]

    assert page(system, "fleet/r1/pose")["fields"] == ["position.x", "ranges[0]", "ranges[1]"]
    halves = [number / 2 for number in range(60)]
    assert series("fleet/r1/pose", "position.x") == ({"fleet/r1/pose": halves}, 0)
    assert series("fleet/r1/pose", "position.y") == ({}, 60)
    both = {"fleet/r1/heat": list(range(60)), "fleet/r2/heat": [None, *range(-1, -60, -1)]}
    assert series("fleet/*/heat", "(value)") == (both, 1)


def test_names_and_patterns_may_be_written_as_in_mqtt(system):
    assert page(system, "fleet/+/heater")["found_names"] == ["fleet/r1/heater"]
    found = page(system, "fleet/hall 1/#")
    assert (words(found), [row["key"]["text"] for row in found["rows"]]) == (
        ["1", "2"],
        ["left", "right"],
    )
    assert words(page(system, "fleet/#", q="hall 1")) == ["1", "2"]
    assert sorted(words(page(system, "+/moved"))) == ["after", "before"]
    assert "each wildcard as a whole level" in page(system, "+/r#")["error"]
