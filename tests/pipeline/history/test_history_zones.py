"""The zones of an ingest's file apply to its topics, to its next run and to imports."""

from confluent_kafka import Producer
from polling import DEADLINE_S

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
