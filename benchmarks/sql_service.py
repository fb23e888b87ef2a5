"""The time of a query for one tag over a month, through the port of `orderwire lake serve`.

The tag table has 200 million rows: 2,000 tags of 200 topics, in two files per day that are sorted
and encoded as by a merge. Each query selects another tag, and the client is PyMySQL. DuckDB reads
the same files in this process, and must return the same rows.

means      hourly means, as Grafana's macros request them
committed  the same directly after a commit, as beside a running ingest
readings   all 100,000 readings of the tag
day        the means of one day

These queries name no tag, and cover the whole table:

newest     the ten newest readings
topics     the distinct topics, as for a dashboard's variable
last       each tag's last value, from the view plant_last

`first` is the first query of a new service. Five more warm it up, and the others are medians.
The maxima show what a query takes before the service has summarised the files.
"""

import json
import statistics
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import psutil
import pyarrow as pa
import pymysql
from harness import arguments, report

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import ROW_GROUP_ROWS, PartWriter

ROWS, FILES, WARM_UPS = 200_000_000, 60, 5
START_S, DAY_S, MONTH_S = 1_767_225_600, 86_400, 30 * 86_400
TOPICS = [f"plant/hall{number // 50}/meter{number:03}" for number in range(200)]
TAGS = [f"ENERGY.Phase{number}" for number in range(10)]
SERIES = len(TOPICS) * len(TAGS)
MEANS = (
    'SELECT UNIX_TIMESTAMP(_time) DIV 3600 * 3600 AS "time", avg(number) FROM plant '
    "WHERE {} GROUP BY 1 ORDER BY 1"
)
READINGS = "SELECT unix_micros(_time), number FROM plant WHERE {} ORDER BY _time"
NEWEST = "SELECT unix_micros(_time), number FROM plant ORDER BY _time DESC, topic, tag LIMIT 10"
TOPIC_LIST = "SELECT DISTINCT topic FROM plant ORDER BY 1"
LAST_VALUES = (
    "SELECT unix_micros(latest._time), latest.number FROM (SELECT topic, tag, "
    "max(struct(_time, _offset, number, text, quality)) AS latest FROM plant GROUP BY topic, tag) "
    "ORDER BY topic, tag"
)
AS_DUCKDB = {
    "max(struct(": "arg_max(struct_pack(",
    "quality))": "quality), _time)",
    "UNIX_TIMESTAMP(_time) DIV 3600": "epoch_ms(_time) // 3600000",
    "FROM_UNIXTIME": "to_timestamp",
    "unix_micros": "epoch_us",
}


def write_file(number: int, readings: int, folder: Any) -> list[Path]:
    """Write half a day with this many readings of each tag."""
    random = np.random.default_rng(number)
    span_ms = MONTH_S * 1_000 // FILES
    start_ms = START_S * 1_000 + number * span_ms
    delays_ms = random.integers(0, 500, (len(TOPICS), readings))
    day = datetime.fromtimestamp(start_ms / 1_000, UTC).date()
    writer = PartWriter(folder, prefix=f"day-{day}", compact=True)
    for first in range(0, SERIES * readings, ROW_GROUP_ROWS):
        rows = np.arange(first, min(first + ROW_GROUP_ROWS, SERIES * readings))
        series, message = np.divmod(rows, readings)
        topic, tag = np.divmod(series.astype(np.int32), len(TAGS))
        times_ms = start_ms + message * span_ms // readings + delays_ms[topic, message]
        offsets = (number * readings + message) * len(TOPICS) + topic
        given = {
            "_time": pa.array(times_ms * 1_000, STORED.field("_time").type),
            "topic": pa.DictionaryArray.from_arrays(topic, TOPICS),
            "tag": pa.DictionaryArray.from_arrays(tag, TAGS),
            "number": (series + random.normal(0, 3, len(rows))).round(1),
            "_offset": offsets,
            "_timestamp_ms": times_ms,
        }
        writer.write(pa.table({f.name: pa.nulls(len(rows), f.type) for f in STORED} | given))
    return [folder / name for name in writer.close()]


def fill(lake: Lake, rows: int) -> None:
    """Write the files that the table does not have yet."""
    for number in range(FILES):
        write = partial(write_file, number, -(-rows // (FILES * SERIES)))
        lake.append_files("plant", STORED, write, "benchmark", number)


def commit(lake: Lake) -> None:
    """Add a version without rows, so that the table stays the same for the next run."""
    lake.append_files("plant", STORED, lambda _: [], "commits", lake.version("plant"))


def in_mysql(query: str) -> str:
    if query == LAST_VALUES:
        query = "SELECT unix_micros(_time), number FROM plant_last ORDER BY topic, tag"
    return query.replace("unix_micros(_time)", "CAST(UNIX_TIMESTAMP(_time) * 1000000 AS SIGNED)")


def timed(cursor: Any, query: str) -> tuple[float, Any]:
    began = time.perf_counter()
    cursor.execute(query)
    rows = cursor.fetchall()
    return time.perf_counter() - began, rows


def measure(lake: Lake, ours: Any, repeats: int) -> tuple[dict[str, float], dict[str, float]]:
    random, peer = np.random.default_rng(0), duckdb.connect()
    peer.read_parquet(lake.files("plant")).create_view("plant")

    def run(select: str, span_s: int = MONTH_S, after_commit: bool = False) -> tuple[float, ...]:
        if after_commit:
            commit(lake)
        query = select.format(
            f"topic = '{random.choice(TOPICS)}' AND tag = '{random.choice(TAGS)}' AND _time "
            f"BETWEEN FROM_UNIXTIME({START_S}) AND FROM_UNIXTIME({START_S + span_s})"
        )
        our_s, found = timed(ours, in_mysql(query))
        for spelling, theirs in AS_DUCKDB.items():
            query = query.replace(spelling, theirs)
        their_s, expected = timed(peer, query)
        assert found
        if list(found) != expected:  # sums depend on the order of their terms
            np.testing.assert_allclose(found, expected, rtol=1e-13, atol=1e-9)
        return our_s, their_s

    results, peers = {"first_s": run(MEANS)[0]}, {}
    for _ in range(WARM_UPS):
        run(MEANS)
    for name, case in {
        "means": partial(run, MEANS),
        "committed": partial(run, MEANS, after_commit=True),
        "readings": partial(run, READINGS),
        "day": partial(run, MEANS, DAY_S),
        "newest": partial(run, NEWEST),
        "topics": partial(run, TOPIC_LIST),
        "last": partial(run, LAST_VALUES),
    }.items():
        times = [case() for _ in range(repeats)]
        medians = map(statistics.median, zip(*times, strict=True))
        results[f"{name}_max_s"] = max(own for own, _ in times)
        results[f"{name}_s"], peers[f"{name}_s"] = medians
    return results, peers


def serve_and_measure(lake: Lake, repeats: int) -> tuple[dict[str, float], dict[str, float]]:
    command = [sys.executable, "-m", "orderwire", "lake", "serve", "--listen=127.0.0.1:0", "--json"]
    command.append(f"--lake={lake.root}")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as service:
        try:
            host, port = json.loads(service.stdout.readline())["listen"].split(":")
            parent = psutil.Process(service.pid)
            with pymysql.connect(host=host, port=int(port)) as client:
                results, peers = measure(lake, client.cursor(), repeats)
            processes = [parent, *parent.children(recursive=True)]
            results["memory_mb"] = sum(each.memory_full_info().pss for each in processes) / 1e6
        finally:
            service.terminate()
    return results, peers


def main() -> None:
    parser = arguments(__doc__, repeats=9)
    parser.add_argument("--lake", help="keep the generated table in this folder, and reuse it")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        lake = Lake(given.lake or scratch)
        if "plant" in lake.tables() and lake.recorded("plant", "benchmark") is None:
            parser.error(f"{lake.root} has another table named plant; choose an empty folder")
        fill(lake, ROWS // 100 if given.quick else ROWS)
        results, peers = serve_and_measure(lake, given.repeats)
        rows = lake.rows("plant")
    report(
        "sql_service",
        ours={name: round(value, 3) for name, value in results.items()},
        rivals={"duckdb": {name: round(value, 3) for name, value in peers.items()}},
        ratios={name: round(results[name] / value, 2) for name, value in peers.items()},
        repeats=given.repeats,
        as_json=given.json,
        rows=rows,
    )


if __name__ == "__main__":
    main()
