"""The time that the console's Tables page waits for a month of rows, through its HTTP route.

The table has 10 million rows of 20 devices in 30 files, with the columns and the Parquet settings
of an ingest. Each view requests two columns, one of them nested.

all      one series of all devices
eight    a series for each of eight devices
day      the same for one day
devices  the list of devices

`first` is the first request of `eight` to a new console, which includes loading its libraries.

Another new console then lists the tags of a year: the table of `sql_service.py`, with 2.4 billion
rows. All but its last two days are hard links of one file, which saves ten minutes. A further tag
has a single reading before all others.

active    from the first request until the list has the other 2,000 tags
complete  until it has all, with the page's pause of a second between requests
refresh   a later request
chart     one tag's last day
"""

import json
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import sql_service
from harness import arguments, report

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.storage.encodings import COMPRESSION
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.parts import ROW_GROUP_ROWS

ROWS, DAYS, DAY_MS, START_MS = 10_000_000, 30, 86_400_000, 1_767_225_600_000
DEVICES = [f"plant/hall{number % 2 + 1}/boiler{number:02}" for number in range(20)]
YEAR_FILES = 730
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def day_of_rows(day: int, count: int) -> pa.Table:
    random = np.random.default_rng(day)
    offsets = np.arange(count)
    times_ms = START_MS + day * DAY_MS + offsets * DAY_MS // count
    devices = offsets % len(DEVICES)
    cycle = np.sin(2 * np.pi * times_ms / DAY_MS + devices)
    columns = {
        "celsius": (55 + devices + 8 * cycle + random.normal(0, 1, count)).round(2),
        "motor": pa.StructArray.from_arrays([random.integers(1_400, 1_500, count)], ["rpm"]),
        "_topic_name": pa.array(DEVICES).take(devices),
        "_offset": day * count + offsets,
        "_timestamp_ms": times_ms,
        "_time": pa.array(times_ms * 1_000, pa.timestamp("us", "UTC")),
    }
    return pa.table(columns)


def fill(lake: Lake, rows: int) -> None:
    lake.declare("plant")
    for day in range(DAYS):
        table = day_of_rows(day, -(-rows // DAYS))

        def write(folder: Any, table: pa.Table = table) -> list[Path]:
            folder.mkdir(parents=True)
            file = folder / "part.parquet"
            pq.write_table(table, file, row_group_size=ROW_GROUP_ROWS, compression=COMPRESSION)
            return [file]

        lake.append_files("plant", table.schema, write, "benchmark", day)


def fill_year(lake: Lake, readings: int) -> None:
    def write(folder: Any) -> list[Path]:
        newest = range(YEAR_FILES - 4, YEAR_FILES)
        files = [
            file for at in (0, *newest) for file in sql_service.write_file(at, readings, folder)
        ]
        for number in range(YEAR_FILES - len(files)):
            files.append(folder / f"link-{number}.parquet")
            files[-1].hardlink_to(files[0])
        silent = {"_time": START_MS * 1_000 - 1, "topic": "old", "tag": "silent", "number": 1}
        pq.write_table(pa.Table.from_pylist([silent], STORED), folder / "silent.parquet")
        return [*files, folder / "silent.parquet"]

    lake.append_files("year", STORED, write, "benchmark", 0)


@contextmanager
def console(lake: str) -> Iterator[tuple[str, psutil.Process]]:
    command = [sys.executable, "-m", "orderwire", "web", "--listen=127.0.0.1:0", "--json"]
    with subprocess.Popen([*command, f"--lake={lake}"], stdout=subprocess.PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())["url"], psutil.Process(process.pid)
        finally:
            process.terminate()


def timed(url: str, route: str, **view: Any) -> tuple[float, dict[str, Any]]:
    began = time.perf_counter()
    with _OPENER.open(f"{url}api/tables/{route}?{urlencode(view, doseq=True)}") as response:
        found = json.load(response)
    return time.perf_counter() - began, found


def measure(lake: str, rows: int, repeats: int) -> dict[str, float]:
    month = {"lake": lake, "table": "plant", "start": START_MS, "end": START_MS + DAYS * DAY_MS}
    month |= {"column": ["celsius", "motor.rpm"]}
    eight = month | {"device": DEVICES[:8]}
    views = {"all": month, "eight": eight, "day": eight | {"end": START_MS + DAY_MS}}
    with console(lake) as (url, process):
        results = {"idle_mb": process.memory_info().rss / 1e6}
        results["first_s"], _ = timed(url, "history", **eight)
        assert timed(url, "history", **month)[1]["rows"] >= rows
        for name, view in (*views.items(), ("devices", month)):
            route = "devices" if name == "devices" else "history"
            times = [timed(url, route, **view)[0] for _ in range(repeats)]
            results[f"{name}_s"] = statistics.median(times)
        results["used_mb"] = process.memory_info().rss / 1e6
        results["cpu_s"] = sum(process.cpu_times()[:2])
    return results


def measure_year(lake: str, repeats: int) -> dict[str, float]:
    year = {"lake": lake, "table": "year"}
    end_ms = START_MS + YEAR_FILES * DAY_MS // 2
    day = {"topic": sql_service.TOPICS[77], "tag": sql_service.TAGS[3]}
    day |= {"start": end_ms - DAY_MS, "end": end_ms}
    with console(lake) as (url, process):
        began = time.perf_counter()
        results = {}
        while True:
            _, found = timed(url, "tags", **year)
            if found["total"] >= sql_service.SERIES:
                results.setdefault("active_s", time.perf_counter() - began)
            if not found["unread_files"]:
                break
            time.sleep(1)
        results["complete_s"] = time.perf_counter() - began
        assert (found["total"], found["rows"][0]["tag"]) == (sql_service.SERIES + 1, "silent")
        for name, route, view in ("refresh", "tags", year), ("chart", "history", year | day):
            times = [timed(url, route, **view)[0] for _ in range(repeats)]
            results[f"{name}_s"] = statistics.median(times)
        results["year_mb"] = process.memory_info().rss / 1e6
    return results


def main() -> None:
    given = arguments(__doc__, repeats=5).parse_args()
    rows = ROWS // 100 if given.quick else ROWS
    with tempfile.TemporaryDirectory() as lake:
        fill(Lake(lake), rows)
        results = measure(lake, rows, given.repeats)
        fill_year(Lake(lake), 16 if given.quick else 1_667)
        results |= measure_year(lake, given.repeats)
    report(
        "tables_page",
        ours={name: round(value, 3) for name, value in results.items()},
        rivals={},
        ratios={},
        repeats=given.repeats,
        as_json=given.json,
        rows=rows,
    )


if __name__ == "__main__":
    main()
