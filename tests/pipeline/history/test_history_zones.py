"""The zones of an ingest's file apply to its topics, to its next run and to imports."""

import json

import pytest
from confluent_kafka import Producer
from polling import DEADLINE_S

from orderwire.pipeline.ingestion.history import blocks
from orderwire.pipeline.views.calendar import PlantCalendar

LOCAL = "2024-10-24 10:00:00"


def test_a_table_remembers_the_zones_of_its_topics(plant, servers, new_topic):
    east, west = new_topic("east", 1), new_topic("west", 1)
    config = plant.file(f'time-zone = ["Europe/Berlin", "{west}=-05:00"]\n', "ingest.toml")
    words = ["--address", servers, "--topic", east, "--topic", west, "--table=plant"]
    producer = Producer({"bootstrap.servers": servers, "log_level": 0, "linger.ms": 0})
    for tag, flags in (("a", ["--config", config]), ("b", [])):
        for topic in (east, west):
            producer.produce(topic, f'{{"ts":"{LOCAL}","{tag}":1}}')
        assert producer.flush(DEADLINE_S) == 0
        done = plant.command("ingest", *words, "--format=tags", "--time-field=ts", *flags)
        assert done.exit_code == 0, done.output
    for (topic,) in set(plant.rows("topic")):
        (warning,) = plant.load(f"time,c\n{LOCAL},1\n", topic=topic).warnings
        assert "the table's zone" in warning
    assert plant.rows("tag", "_time") == [
        (tag, f"2024-10-24 {hour}:00:00") for hour in ("08", "15") for tag in "abc"
    ]


def test_local_times_need_a_zone(plant):
    words = ("ingest", "--file", plant.file(f"time,a\n{LOCAL},1\n"), "--table=plant", "--topic=t")
    done = plant.command(*words)
    assert (done.exit_code, "pass one, such as --time-zone" in done.stderr) == (1, True)
    message = json.dumps({"tst": 1_729_764_000, "topic": "t", "payload": {"at": LOCAL, "a": 1}})
    assert "has no zone" in plant.load(message, time_field="at").errors[0]
    assert plant.lake.tables() == []
    assert plant.load(f"Time (UTC),a\n{LOCAL},1\n").errors == []
    assert plant.rows("_time") == [(LOCAL,)]


def test_a_file_that_was_imported_without_a_zone_is_not_shifted(plant):
    """Release 0.8.0 read it as UTC."""
    content = f"time,a\n{LOCAL},1\n"
    plant.load(content, time_zone="UTC")
    (ledger,) = (plant.lake.path("plant") / "_imports").iterdir()
    ledger.write_text(ledger.read_text().replace('"time_zone":"UTC"', '"time_zone":""'))
    (error,) = plant.load(content, time_zone="Europe/Berlin").errors
    assert "the table has this line" in error


def night(plant, readings):
    """Import tags and local times of the night in which Berlin's clocks go from 3 to 2."""
    lines = (f"2024-10-27 {each[1:]},{each[0]},{at}\n" for at, each in enumerate(readings.split()))
    assert plant.load("time,tag,value\n" + "".join(lines), time_zone="Europe/Berlin").errors == []
    rows = sorted(plant.rows("number", "_time", "quality"))
    marks = {None: "", "ambiguous_time": "?"}
    return " ".join(time[11:16] + marks[quality] for _, time, quality in rows)


@pytest.mark.parametrize(
    ("readings", "utc"),
    [
        ("a01:40 a02:10 a02:40 a02:10 a02:40 a03:10", "23:40 00:10 00:40 01:10 01:40 02:10"),
        ("a03:10 a02:40 a02:10 a02:40 a02:10 a01:40", "02:10 01:40 01:10 00:40 00:10 23:40"),
        ("a01:00 a02:00 a02:00 a03:00", "23:00 00:00 01:00 02:00"),
        ("a02:10 b02:20 a02:40 a02:10 c02:30", "00:10 00:20 00:40 01:10 01:30"),
        ("a02:10 a02:40 a02:10 a02:40 a03:10 b02:45", "00:10 00:40 01:10 01:40 02:10 00:45?"),
        ("a02:10 a02:40 b02:10 b02:40", "00:10? 00:40? 00:10? 00:40?"),
        ("a01:40 a02:10 a02:40 a03:10", "23:40 00:10? 00:40? 02:10"),
        ("a02:10 a02:10 a02:40 a02:40", "00:10? 01:10? 00:40? 01:40?"),
        ("a02:10 a02:20:05 a02:20:04 a02:30", "00:10? 00:20? 00:20? 00:30?"),
        ("a02:40 a02:10", "00:40? 00:10?"),
    ],
)
@pytest.mark.parametrize("block_characters", [70, 5_000])
def test_the_order_settles_a_repeated_hour(plant, monkeypatch, block_characters, readings, utc):
    monkeypatch.setattr(blocks, "BLOCK_CHARACTERS", block_characters)
    assert [night(plant, readings) for _ in range(2)] == [utc, utc]


def test_a_payloads_repeated_hour(plant):
    plant.load('{"Time":"2024-10-27T02:30:00","a":1}', time_zone="Europe/Berlin")
    assert plant.rows("_time", "quality") == [("2024-10-27 00:30:00", "ambiguous_time")]


def test_a_table_without_an_ingest_remembers_the_plants_calendar(plant):
    words = ("ingest", "--file", plant.file(f"time,a\n{LOCAL},1\n"), "--table=plant", "--topic=t")
    done = plant.command(*words, "--time-zone=Europe/Berlin", "--shifts=Early=06:00")
    assert done.exit_code == 0, done.output
    plant.load(f"time,b\n{LOCAL},1\n", time_zone="Asia/Tokyo")
    properties = plant.lake.existing("plant").metadata().configuration
    assert PlantCalendar.of(properties, "plant") == ("Europe/Berlin", ((360, "Early"),))
