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
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

from bridge_harness import traced_robot
from lake_harness.bridged_rows import STAGES, delete_files_without, fill_pipeline
from lake_harness.inline_spark import inline_spark
from namespaces import network
from pyspark.sql import functions as F

from orderwire.pipeline import Lake, TopicSource, causes, ingest_fleet, spark_session
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.pipeline.queries.causality.query import EFFECTS_MAX
from orderwire.server.broker import BrokerProcess

ALARMS = 250
FILES, FILE_ROWS = 100, 25_000


def _position(name: str) -> tuple[int, ...]:
    return tuple(map(int, name.split(":")[1:]))


def _topic(name: str) -> str:
    return name.partition(":")[0]


def accuracy(folder: Path) -> dict[str, Any]:
    """Count the links that name the input that their node used, a later or an earlier message."""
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
                miss = "later" if _position(named) > _position(used) else "earlier"
                counts[f"{_topic(named)} → {_topic(reader)}"][
                    "same" if used == named else miss
                ] += 1
    return {edge: dict(count) for edge, count in sorted(counts.items())}


def files(folder: Path) -> dict[str, Any]:
    """Query a lake from which the files outside the window have been deleted."""
    lake = Lake(folder)
    fill_pipeline(lake, FILES, FILE_ROWS)
    number = (FILES + 1) * FILE_ROWS // 2
    remaining, total = delete_files_without(lake, number), len(STAGES) * FILES
    result: dict[str, Any] = {"rows": total * FILE_ROWS, "files": total, "readable": remaining}
    with spark_session() as spark:
        for every in (False, True):
            began = time.monotonic()
            found = causes(spark, lake, "alarm", f"n = {number}", all=every).collect()
            seconds = round(time.monotonic() - began, 1)
            result["all" if every else "chain"] = {"causes": len(found), "seconds": seconds}
    return result


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["accuracy", "files"])
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    given = parser.parse_args()
    measure = accuracy if given.what == "accuracy" else files
    with tempfile.TemporaryDirectory() as temporary, redirect_stdout(sys.stderr):
        figures = measure(Path(temporary))
    print(json.dumps(figures, indent=None if given.json else 2, ensure_ascii=False))
