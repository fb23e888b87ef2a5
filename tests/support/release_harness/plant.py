"""The tag table of the fixture `plant`, and the streams of the fixture `checkpoints`."""

import json

import released
from confluent_kafka import Producer
from polling import DEADLINE_S

START_MS = 1_700_000_000_000
HISTORY = "Time;celsius;pump\n24/10/2023 08:15;61,5;ON\n03/11/2023 08:15;58;OFF\n"


def produce(brokers, topic, *payloads, first=0):
    """Write plain records, whose times are `first` and more seconds after `START_MS`."""
    producer = Producer({"bootstrap.servers": brokers, "log_level": 0})
    for second, payload in enumerate(payloads, first):
        producer.produce(topic, payload, partition=0, timestamp=START_MS + 1_000 * second)
    assert producer.flush(DEADLINE_S) == 0


def ingest(brokers, folder, *options):
    target = ("--lake", folder / "lake", "--topic=boiler", "--table=plant", "--format=tags")
    return released.run_inline("ingest", "--bootstrap", brokers, *target, *options)


def import_file(folder, *, zone="Europe/Berlin", status=0):
    target = ("--lake", folder / "lake", "--table=plant", "--topic=boiler")
    options = ("--file", folder / "boiler.csv", f"--time-zone={zone}", "--date-order=dmy")
    return released.run_inline("ingest", *target, *options, status=status)


def count_up(brokers, topic, numbers):
    produce(brokers, topic, *(json.dumps({"n": n}) for n in numbers), first=numbers[0])


def stream(spark, brokers, checkpoint, topics, **options):
    """Run a query until it has the present records, and return their topics and numbers."""
    rows = []
    reader = spark.readStream.format("orderwire").option("kafka.bootstrap.servers", brokers)
    source = reader.options(topics=topics, decode="json", **options).load()
    writer = source.writeStream.option("checkpointLocation", str(checkpoint))
    writer = writer.foreachBatch(lambda batch, _: rows.extend(batch.collect()))
    writer.trigger(availableNow=True).start().awaitTermination()
    return sorted((row["_topic"], row["n"]) for row in rows)


def stored_position(checkpoint):
    """Return the source's part of a checkpoint's newest offsets."""
    newest = max((checkpoint / "offsets").glob("[0-9]*"), key=lambda path: int(path.name))
    return json.loads(newest.read_text().splitlines()[-1])
