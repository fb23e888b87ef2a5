"""How often `lake causes` names the very input, and what it reads of a large lake.

python benchmarks/order/causes.py accuracy    # needs root, for a network namespace
python benchmarks/order/causes.py files
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

from bridge_harness import traced_robot
from lake_harness.bridged_rows import STAGES, delete_files_without, fill_pipeline
from lake_harness.inline_spark import inline_spark
from namespaces import network
from pyspark.sql import functions as F

from orderwire.aio.launch.broker import BrokerProcess
from orderwire.pipeline import Lake, TopicSource, causes, ingest_fleet, spark_session
from orderwire.pipeline.causality.query import EFFECTS_MAX
from orderwire.pipeline.source.kafka_client import CLIENTS

ALARMS = 250
FILES, FILE_ROWS = 100, 25_000


def _position(name: str) -> tuple[int, ...]:
    return tuple(map(int, name.split(":")[1:]))


def _topic(name: str) -> str:
    return name.partition(":")[0]


def accuracy(folder: Path) -> None:
    """Compare each distinct link of the alarms' chains with the input that its node used."""
    lake = Lake(folder / "lake")
    os.environ["XDG_STATE_HOME"] = str(folder)
    with ExitStack() as stack:
        [host] = stack.enter_context(network(1))
        stack.enter_context(host.entered())
        log = stack.enter_context(BrokerProcess.start(folder / "log", tied=True)).address
        stack.callback(CLIENTS.sweep, 0)
        written = traced_robot.record(stack, folder, log, ALARMS)
        ingest_fleet(inline_spark(), TopicSource(bootstrap=log), lake, topics="**")
    names = {
        f"{row['_topic']}/{row['_partition']}/{row['_offset']}": json.loads(row["data"])["id"]
        for table in lake.tables()
        for row in lake.read_arrow(table).to_pylist()
    }
    alarms = [name for name, it in written.items() if _topic(name) == "alarm" and it["run"]]
    links = set()
    with spark_session() as spark:
        for at in range(0, 2 * ALARMS, EFFECTS_MAX):
            where = F.get_json_object("data", "$.id").isin(alarms[at : at + EFFECTS_MAX])
            for row in causes(spark, lake, "alarm", where).collect():
                links.update((names[row.id], names[reader]) for reader in row.input_of)
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for named, reader in links:
        for used in written[reader]["inputs"]:
            if _topic(used) == _topic(named):
                miss = "earlier" if _position(used) < _position(named) else "later"
                counts[f"{_topic(named)} → {_topic(reader)}"][
                    "same" if used == named else miss
                ] += 1
    for edge, count in sorted(counts.items()):
        print(f"{edge}: the true input was {dict(count)}")


def files(folder: Path) -> None:
    """Query a lake from which the files outside the window have been deleted."""
    lake = Lake(folder)
    fill_pipeline(lake, FILES, FILE_ROWS)
    number = (FILES + 1) * FILE_ROWS // 2
    remaining, total = delete_files_without(lake, number), len(STAGES) * FILES
    print(f"{total * FILE_ROWS:,} rows; {remaining} of {total} files can be opened")
    with spark_session() as spark:
        for every in (False, True):
            began = time.monotonic()
            found = causes(spark, lake, "alarm", f"n = {number}", all=every).collect()
            print(f"all={every}: {len(found):,} causes in {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["accuracy", "files"])
    measure = accuracy if parser.parse_args().what == "accuracy" else files
    with tempfile.TemporaryDirectory() as temporary:
        measure(Path(temporary))
