"""The time of one tag's day from each view, against a plain panel, through the SQL port.

The table has a merged file per day, and the account of an ingest whose bridge had 100 gaps. Ten
tags have a reading every 10 s, and 500 have one every 10 minutes. One changes every five days.
Days are those of Berlin, with three shifts.

A query selects another tag and day each time, so nothing is remembered of its rows. With
`committed`, a commit precedes each query, and with `status` a new file of the account, so a view
reads the account again. `refreshed` repeats one query, as a dashboard does. Ratios compare medians
of queries that took turns.
"""

import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from statistics import median

import footprint
import harness
import pyarrow as pa
import pyarrow.compute as pc
import pymysql
from lake_harness.plant import Plant
from lake_harness.recorders import EPOCH, Recorder
from lake_harness.sql_service import fetch
from plant_dashboard import history, write_day
from plant_harness.dashboard import DAY_S, means

from orderwire.pipeline import Lake
from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.server.broker import BrokerProcess

END_S = EPOCH // 10**9 // DAY_S * DAY_S
FAST = [(f"tele/meter{number}/SENSOR", "ENERGY.Total") for number in range(10)]
SLOW = [(f"zigbee2mqtt/room{number // 5}", f"value{number % 5}") for number in range(500)]
RARE = [("stat/valve/POWER", "value")]
DAILY = {
    "held": "day, sum(number * seconds) / sum(seconds) FROM plant_held",
    "increases": "day, sum(increase), count(doubt) FROM plant_increases",
}


def fill(lake, days, servers):
    """Write the history, in which every tag counts, and then ingest a recording with gaps."""
    for day in range(days):
        start_s = END_S - (days - day) * DAY_S
        periods_s = dict.fromkeys(FAST, 10) | dict.fromkeys(SLOW, 600)
        periods_s |= dict.fromkeys(RARE * (day % 5 == 0), DAY_S)
        rows = history(periods_s, start_s, start_s + DAY_S)
        counts = pc.divide(rows["_timestamp_ms"], 1_000).cast(pa.float64())
        rows = rows.set_column(rows.column_names.index("number"), "number", counts)
        write = partial(write_day, rows, datetime.fromtimestamp(start_s, UTC).date())
        lake.append_files("plant", STORED, write, "history", day)
    with closing(Plant(servers, lake.root, "typed")) as plant:
        recorder = Recorder(plant)
        recorder.write(*range(1, 202, 2))
        recorder.announce(201, 201)
        shifts = "06:00", "14:00", "22:00"
        plant.ingest(payload_format="tags", time_zone="Europe/Berlin", shifts=shifts)


def statements(series, end_s):
    named = "WHERE topic = '{}' AND tag = '{}'".format(*series)
    day = f"_time BETWEEN FROM_UNIXTIME({end_s - DAY_S}) AND FROM_UNIXTIME({end_s})"
    return {
        "plain": means(series, end_s),
        "readings": means(series, end_s, "plant_readings"),
        **{kind: f"SELECT {it} {named} AND {day} GROUP BY day" for kind, it in DAILY.items()},
        "last": f"SELECT _time, number FROM plant_last {named}",
        "gaps": f"SELECT count(*) FROM plant_gaps WHERE {day}",
    }


def measure(lake, client, days, repeats):
    """Return the median milliseconds of each case and view."""
    random, medians = Random(0), {}
    cases = {"10_s": FAST, "10_min": SLOW, "rare": RARE, "refreshed": RARE}
    cases |= {"status": FAST, "committed": FAST}
    for case, choices in cases.items():
        times = {}
        for _ in range(repeats):
            for kind in statements(FAST[0], 0):
                ago_s = DAY_S * 2 if case == "refreshed" else random.randrange((days - 1) * DAY_S)
                statement = statements(random.choice(choices), END_S - ago_s)[kind]
                if case == "status":
                    file = max(lake.root.glob("plant/_account/status/*/*.bin"))
                    file.rename(file.with_stem(f"{file.stem[:16]}-{random.getrandbits(128):032x}"))
                if case == "committed":
                    lake.append_files("plant", STORED, lambda _: [], "idle", lake.version("plant"))
                began = time.perf_counter()
                if not fetch(client, statement) and choices is not RARE:
                    raise SystemExit(f"no rows: {statement}")
                times.setdefault(kind, []).append(time.perf_counter() - began)
        medians[case] = {kind: round(1_000 * median(each), 1) for kind, each in times.items()}
    return medians


def connect(stack, lake):
    command = [*footprint.ORDERWIRE, "lake", "serve", f"--lake={lake.root}", "--listen=127.0.0.1:0"]
    service = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(service.terminate)
    port = service.stdout.readline().partition(",")[0].rpartition(":")[2]
    return stack.enter_context(pymysql.connect(host="127.0.0.1", port=int(port)))


def main():
    given = harness.arguments(__doc__, repeats=15).parse_args()
    ours, ratios = {}, {}
    for days in (7,) if given.quick else (7, 365):
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            with BrokerProcess.start(folder / "log") as broker:
                fill(lake := Lake(folder / "lake"), days, broker.address)
            medians = measure(lake, connect(stack, lake), days, given.repeats)
            print(f"{lake.rows('plant'):,} rows, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
        for case, each in medians.items():
            ours[name := f"{days}_days_{case}_ms"] = each
            ratios[name.removesuffix("_ms")] = {
                kind: round(ms / each["plain"], 1) for kind, ms in each.items() if kind != "plain"
            }
    harness.report(
        "plant_views",
        ours=ours,
        rivals={},
        ratios=ratios,
        repeats=given.repeats,
        as_json=given.json,
    )


if __name__ == "__main__":
    main()
