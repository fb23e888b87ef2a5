"""One reading from each of 1,000 device topics, against 1,000 readings in one topic.

command  `orderwire ingest --topic PATTERN --table`, from the start of the process to its end
batch    one poll of a following ingest_table, which finds and commits the readings
idle     one poll that finds nothing

Each layout has its own broker. Times are medians of the wall clock.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from threading import Event

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from harness import arguments, report
from pyspark.sql import SparkSession

from orderwire.pipeline import Lake, Progress, TopicSource, ingest_table, spark_session
from orderwire.server.broker import BrokerProcess

READINGS, QUICK_READINGS = 1_000, 50


def devices(servers: str, count: int, readings: int) -> Callable[[], None]:
    """Create topics, and return a function that spreads the readings over them."""
    settings = {"bootstrap.servers": servers, "log_level": 0}
    topics = [f"plant.device{number}.heat" for number in range(count)]
    admin, producer = AdminClient(settings), Producer(settings)
    for created in admin.create_topics([NewTopic(topic, 1, 1) for topic in topics]).values():
        created.result()

    def publish() -> None:
        for number in range(readings):
            producer.produce(topics[number % count], b'{"celsius": %d.5}' % number)
        assert producer.flush(120) == 0

    return publish


def command_s(servers: str, folder: Path, readings: int) -> float:
    options = [f"--address={servers}", f"--lake={folder}", "--topic=plant/#", "--table=plant"]
    began = time.perf_counter()
    subprocess.run(
        [sys.executable, "-m", "orderwire", "ingest", *options], check=True, capture_output=True
    )
    seconds = time.perf_counter() - began
    assert (Lake(folder).rows("plant"), Lake(folder).version("plant")) == (readings, 1)
    return seconds


def polls_s(
    spark: SparkSession, servers: str, folder: Path, publish: Callable[[], None], repeats: int
) -> dict[str, float]:
    times: dict[str, list[float]] = defaultdict(list)
    stop, began, batches = Event(), time.perf_counter(), 0

    def after_poll(progress: Progress) -> None:
        nonlocal began, batches
        is_idle, batches = progress.batches == batches, progress.batches
        times["idle_s" if is_idle else "batch_s"].append(time.perf_counter() - began)
        if is_idle and batches > repeats:
            stop.set()
        elif is_idle:
            publish()
        began = time.perf_counter()

    options = {"topics": "plant/#", "table": "plant", "interval_s": 1e-6, "stop": stop}
    ingest_table(
        spark, TopicSource(bootstrap=servers), Lake(folder), on_progress=after_poll, **options
    )
    return {name: statistics.median(each[1:]) for name, each in times.items()}


def main() -> None:
    given = arguments(__doc__, repeats=3).parse_args()
    readings, costs = QUICK_READINGS if given.quick else READINGS, {}
    with spark_session() as spark:
        for count in (1, readings):
            with (
                tempfile.TemporaryDirectory() as scratch,
                BrokerProcess.start(Path(scratch, "log")) as broker,
            ):
                servers, lakes = broker.address, Path(scratch)
                publish = devices(servers, count, readings)
                publish()
                runs = [command_s(servers, lakes / str(n), readings) for n in range(given.repeats)]
                costs[count] = polls_s(spark, servers, lakes / "follow", publish, 5 * given.repeats)
                costs[count]["command_s"] = statistics.median(runs)
    report(
        "ingest_topics",
        ours={f"{readings} topics": costs[readings]},
        rivals={"one topic": costs[1]},
        ratios={name: round(costs[readings][name] / costs[1][name], 2) for name in costs[1]},
        repeats=given.repeats,
        as_json=given.json,
    )


if __name__ == "__main__":
    main()
