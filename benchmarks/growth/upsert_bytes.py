"""The bytes that ten updates of random keys add to an upserted table, at two sizes of the table.

All new files count: rows, the key index, commit records and the Delta log.
"""

import json
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import pyarrow.compute as pc
from confluent_kafka import Producer

from orderwire.pipeline import Lake, TopicSource, ingest_table, spark_session
from orderwire.server.broker import BrokerProcess

sys.path.insert(1, str(Path(__file__).parents[1]))
from harness import arguments, at_least, machine

UPDATES = 10


def produce(address, topic, keys, revision, rng):
    producer = Producer({"bootstrap.servers": address, "linger.ms": 50})
    for count, key in enumerate(keys, 1):
        value = f'{{"id":{key},"revision":{revision},"level":{rng.random()}}}'
        producer.produce(topic, value, f"device-{key}")
        if count % 50_000 == 0:
            producer.flush()
    producer.flush()


def sizes(folder):
    return {file: file.stat().st_size for file in folder.rglob("*") if file.is_file()}


def measure(spark, address, folder, rows, repeats):
    rng, lake, topic = random.Random(1), Lake(folder), f"devices-{rows}"

    def ingest():
        source = TopicSource(bootstrap=address)
        ingest_table(spark, source, lake, topics=topic, table="t", upsert=True)

    produce(address, topic, range(rows), 0, rng)
    ingest()
    written, seconds = [], []
    for revision in range(1, repeats + 1):
        keys = rng.sample(range(rows), UPDATES)
        produce(address, topic, keys, revision, rng)
        before, start = sizes(folder), time.perf_counter()
        ingest()
        seconds.append(time.perf_counter() - start)
        written.append(sum(size for file, size in sizes(folder).items() if file not in before))
        stored = lake.read_arrow("t", columns=["id", "revision"])
        updated = stored.filter(pc.field("revision") == revision)["id"].to_pylist()
        assert (len(stored), sorted(updated)) == (rows, sorted(keys))
    return {
        "rows": rows,
        "files": len(lake.files("t")),
        "bytes": round(statistics.mean(written)),
        "wall_s": round(statistics.median(seconds), 2),
    }


def main():
    parser = arguments(__doc__, repeats=3)
    parser.add_argument("--rows", type=at_least(1_000), default=200_000, help="the smaller size")
    options = parser.parse_args()
    rows = options.rows // (100 if options.quick else 1)
    with (
        tempfile.TemporaryDirectory() as folder,
        BrokerProcess.start(Path(folder, "broker")) as broker,
        spark_session() as spark,
    ):
        small, large = (
            measure(spark, broker.address, Path(folder, str(size)), size, options.repeats)
            for size in (rows, 10 * rows)
        )
    results = {"small": small, "large": large, "ratio": round(large["bytes"] / small["bytes"], 2)}
    print(json.dumps({"machine": machine(), **results}, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
