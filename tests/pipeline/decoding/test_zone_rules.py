"""Decoding, SQL and Spark all have the rules of the `tzdata` package, whatever the host has."""

import os
import pickle
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import cache
from importlib import resources
from itertools import pairwise
from zoneinfo import ZoneInfo

import duckdb
import numpy as np
import pyarrow as pa
import pytest
import tzdata
from click.testing import CliRunner
from deltalake import write_deltalake
from lake_harness.tag_rows import records_of
from pyspark.sql import types

from orderwire.base.timestamps import parse_moment, unix_us
from orderwire.base.zones import zone_named
from orderwire.cli.main import main
from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.decoding.local_times import to_local, to_utc
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.queries.statements import run_statement
from orderwire.pipeline.spark.zones import align_zones
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.sql.mysql.zones import Zone

PACKAGE = resources.files("tzdata")
YEAR = int(tzdata.IANA_VERSION[:4])
NOON = datetime(2026, 12, 15, 12)
NEWS = {
    "America/Havana": -4,  # 2026f
    "America/Winnipeg": -5,  # 2026e
    "America/Inuvik": -6,  # 2026d
    "America/Edmonton": -6,  # 2026c
    "Africa/Casablanca": 0,  # 2026c
    "America/Vancouver": -7,  # 2026b
    "America/Coyhaique": -3,  # 2025b
    "Asia/Almaty": 5,  # 2024a
}
"""The hours from UTC at `NOON`, from the file NEWS of these releases."""
UNUSUAL = ("Europe/Berlin", "Europe/Chisinau", "Europe/Dublin", "Australia/Lord_Howe", "Asia/Gaza")
HOUR, MICROSECOND = timedelta(hours=1), timedelta(microseconds=1)


@cache
def rules(name):
    with PACKAGE.joinpath("zoneinfo", name).open("rb") as file:
        return ZoneInfo.from_file(file)


def local_of(utc, name):
    return utc.replace(tzinfo=UTC).astimezone(rules(name)).replace(tzinfo=None)


def utc_of(local, name, fold=0):
    return local.replace(tzinfo=rules(name), fold=fold).astimezone(UTC).replace(tzinfo=None)


@cache
def changed_zones():
    """Return one name for each zone in which a recent year differs from the one before it."""

    def offsets(name, year):
        return [rules(name).utcoffset(datetime(year, month, 16)) for month in range(1, 13)]

    found = {}
    for name in PACKAGE.joinpath("zones").read_text().split():
        if any(
            offsets(name, each) != offsets(name, each + 1) for each in range(YEAR - 3, YEAR + 1)
        ):
            found[PACKAGE.joinpath("zoneinfo", name).read_bytes()] = name
    return sorted(found.values())


@cache
def probes(
    name, years=(1916, 1969, 1970, *range(YEAR - 3, YEAR + 2), 2039, 2040, 2396, 2800, 9998)
):
    """Return times throughout these years, and closely around each change in UTC and locally."""
    found = []
    for year in years:
        days = [datetime(year, 1, 1) + timedelta(each) for each in range(366)]
        found += days[::30]
        for first, last in pairwise(days):
            if local_of(last, name) - local_of(first, name) != last - first:
                halves = [first + each * HOUR / 2 for each in range(-24, 78)]
                found += [*halves, *(each - MICROSECOND for each in halves)]
    return found


def test_the_list_of_changed_zones_has_the_known_ones():
    def behaviour(name):
        return [rules(name).utcoffset(NOON - timedelta(days)) for days in range(0, 1_500, 10)]

    listed = list(map(behaviour, changed_zones()))
    assert all(behaviour(name) in listed for name in NEWS)
    assert behaviour("Europe/Berlin") not in listed


def test_arrays_and_sql_columns_are_converted_in_both_directions():
    database = duckdb.connect()
    for name in (*changed_zones(), *UNUSUAL, "Pacific/Apia", "Asia/Kolkata"):
        times = probes(name)
        micros = np.array(list(map(unix_us, times)))
        shown = [local_of(each, name) for each in times]
        assert to_local(micros, name).tolist() == list(map(unix_us, shown)), name
        for fold, found in enumerate(to_utc(micros, name)):
            assert found.tolist() == [unix_us(utc_of(each, name, fold)) for each in times], name

        database.register("times", pa.table({"t": [None, *times]}))
        zone = Zone(name, print)
        query = f"SELECT {zone.local('t')}, {zone.utc('t')} FROM times"
        nulls, *rows = database.execute(query).fetchall()
        assert nulls == (None, None)
        assert [local for local, _ in rows] == shown, name
        for time, (_, utc) in zip(times, rows, strict=True):
            if utc_of(time, name) <= utc_of(time, name, fold=1):
                assert utc == utc_of(time, name), (name, time)
            else:  # MySQL gives a skipped time the second of the change
                before = utc.replace(microsecond=0) - MICROSECOND
                assert local_of(before, name) < time < local_of(utc, name), (name, time)


def decoded(name, times, **options):
    chosen = PayloadOptions(time_zone=(name,), time_field=("ts",), **options)
    decoding = assembly.without_table(chosen, assembly.schema_sources(chosen, {}))
    records = records_of(
        [("a", f'{{"ts":"{each}","v":1}}') for each in times], recorded=NOON + 48 * HOUR
    )
    (table,) = RowMaker(decoding).decode(records)
    return table


def test_payloads_and_literals(tmp_path):
    times = [datetime(YEAR - 3, 1, 1, 12) + timedelta(days) for days in range(0, 1_500, 20)]
    times = [each for each in times if each < NOON] + [NOON]
    declared = types.StructType().add("ts", types.TimestampType()).add("v", types.LongType())
    for name in (*changed_zones(), *UNUSUAL):
        expected = [utc_of(each, name).replace(tzinfo=UTC) for each in times]
        assert decoded(name, times, schema=declared)["ts"].to_pylist() == expected, name
        assert decoded(name, times, payload_format="tags")["_time"].to_pylist() == expected, name
        assert [parse_moment(f"{each}", name).value for each in times] == expected, name
        assert [Zone(name, print).instants(each)[0] for each in times] == expected, name
        assert pickle.loads(pickle.dumps(zone_named(name))).utcoffset(NOON) == NOON - utc_of(
            NOON, name
        )


@pytest.fixture
def lake(tmp_path):
    hours = [NOON.replace(tzinfo=UTC) + each * HOUR for each in range(-48, 48)]
    write_deltalake(tmp_path / "t", pa.table({"at": hours}))
    return tmp_path


def test_a_host_with_other_rules_changes_nothing(tmp_path, lake):
    (host := tmp_path / "_host" / "America").mkdir(parents=True)
    (host / "Winnipeg").write_bytes(PACKAGE.joinpath("zoneinfo/America/Chicago").read_bytes())
    query = (
        "SELECT date(at), count(*), min(at), FROM_UNIXTIME(1797354000) FROM t "
        "WHERE at >= '2026-12-15' AND at < '2026-12-16' GROUP BY 1"
    )
    options = ["--dialect=mysql", "--time-zone=America/Winnipeg", "--format=csv", f"--lake={lake}"]
    printed = subprocess.check_output(
        [sys.executable, "-m", "orderwire", "lake", "sql", *options, query],
        env=os.environ | dict.fromkeys(("PYTHONTZPATH", "TZDIR"), str(host.parent)),
        text=True,
    )
    (row,) = printed.replace("T", " ").splitlines()[1:]
    day, count, first, literal = (each[:19] for each in row.split(","))
    assert (day, count, first, literal) == ("2026-12-15", "24", f"{day} 00:00:00", f"{NOON}")


def test_the_published_offsets_in_mysqls_dialect(lake):
    for name, hours in NEWS.items():
        query = f"SELECT UNIX_TIMESTAMP(at), hour(at) FROM t WHERE at = '{NOON}'"
        options = ["--dialect=mysql", f"--time-zone={name}", "--format=csv", f"--lake={lake}"]
        _, row = CliRunner().invoke(main, ["lake", "sql", *options, query]).stdout.splitlines()
        assert list(map(float, row.split(","))) == [unix_us(NOON - hours * HOUR) / 1e6, 12], name


@pytest.mark.spark
def test_spark_gets_the_same_rules(spark, lake):
    hours = ", ".join(f"hour(from_utc_timestamp(TIMESTAMP '{NOON}', '{each}'))" for each in NEWS)
    assert list(run_statement(spark, Lake(lake), f"SELECT {hours}", "UTC").first()) == [
        12 + each for each in NEWS.values()
    ]
    for name in changed_zones():
        times = probes(name, (YEAR - 2, YEAR - 1, YEAR, YEAR + 1, 2800))
        micros = ",".join(str(unix_us(each)) for each in times)
        texts = f"transform(split('{micros}', ','), t -> string(timestamp_micros(bigint(t))))"
        (found,) = run_statement(spark, Lake(lake), f"SELECT {texts}", name).first()
        assert list(map(datetime.fromisoformat, found)) == [local_of(t, name) for t in times], name


@pytest.mark.spark
def test_a_cluster_whose_java_disagrees_is_refused(spark, monkeypatch):
    from orderwire.pipeline.spark import zones

    monkeypatch.setattr(spark.sparkContext, "master", "spark://cluster:7077")
    align_zones(spark, "Asia/Tokyo Europe/Berlin")
    berlin = zones.clock_changes("Europe/Berlin")
    monkeypatch.setattr(zones, "clock_changes", lambda name: berlin)
    with pytest.raises(OptionError, match=f"Asia/Tokyo than .* {tzdata.IANA_VERSION}"):
        align_zones(spark, "Asia/Tokyo")


def test_doctor_prints_the_version():
    assert f"time zone database {tzdata.IANA_VERSION}" in CliRunner().invoke(main, "doctor").stdout
