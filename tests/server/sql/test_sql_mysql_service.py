"""The guards, limits, settings and protocols of the SQL service in MySQL's dialect."""

import asyncio
import json
import shutil
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest
from click.testing import CliRunner
from deltalake import write_deltalake
from lake_filters import append
from lake_harness.sql_service import fetch, refusal, serving
from mysql_mimic.types import ColumnType
from polling import Poller

from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.queries import names
from orderwire.server.sql import engine
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.limits import Limits
from orderwire.server.sql.session import SqlSession

until = Poller(interval_s=0.01).blocking
ROWS = 20_000
ENDLESS = "SELECT max(a.n % 7 + b.n % 5 - c.n % 3) FROM many a, many b, many c"
TYPED = {
    "flag": ([True], "tinyint(1)"),
    "small": (pa.array([1], pa.int16()), "smallint"),
    "single": (pa.array([0.5], pa.float32()), "float"),
    "exact": ([Decimal("1.50")], "decimal(3,2)"),
    "day": ([date(2026, 7, 1)], "date"),
    "instant": ([datetime(2026, 7, 1, 8, tzinfo=UTC)], "datetime(6)"),
    "text": (['it\'s "é"'], "longtext"),
    "bytes": ([b"\0\xff"], "longblob"),
    "list": ([[1, 2]], "json"),
    "it's": ([{"a": 1}], "json"),
}


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    root = tmp_path_factory.mktemp("served") / "lake"
    with serving(root, rows=ROWS, mib=1, queries=1) as service:
        with service.connect() as client:
            assert fetch(client, "SHOW TABLES") == []
        write_deltalake(root / "t", pa.table({"n": [1]}))
        write_deltalake(root / "many", pa.table({"n": range(ROWS)}))
        write_deltalake(root / "imu.data", pa.table({k: v for k, (v, _) in TYPED.items()}))
        yield service


@pytest.fixture
def client(service):
    with service.connect() as client:
        yield client


def test_rows_and_tables_appear_and_disappear(service, client):
    folder, query = service.engine.lake.root / "new", "SELECT sum(n) FROM lake.new"
    for total in (1, 2):
        write_deltalake(folder, pa.table({"n": [1]}), mode="append")
        assert fetch(client, query) == [(total,)]
    shutil.rmtree(folder)
    assert refusal(fetch, client, query).startswith("1146 the lake has no table 'lake.new'")
    write_deltalake(folder, pa.table({"n": [7]}))
    assert fetch(client, query) == [(7,)]
    shutil.rmtree(folder)


def test_files_settings_and_extensions_are_out_of_reach(service, client, tmp_path):
    root = service.engine.lake.root
    write_deltalake(outside := root.parent / "outside", pa.table({"n": [1]}))
    [foreign], [own] = outside.glob("*.parquet"), (root / "t").glob("*.parquet")
    statements = [
        template.format(file)
        for file in (foreign, own)
        for template in (
            "SELECT * FROM '{}'",
            "SELECT * FROM `{}`",
            "SELECT * FROM read_parquet('{}')",
            "SELECT (SELECT size FROM read_blob('{}'))",
            "SELECT LOAD_FILE('{}')",
            "WITH `{0}` AS (SELECT * FROM `{0}`) SELECT * FROM `{0}`",
            "SHOW TABLES WHERE EXISTS (SELECT 1 FROM read_parquet('{}'))",
            "DESCRIBE `{}`",
        )
    ]
    for statement in [
        *statements,
        "SELECT * FROM `../outside`",
        "SELECT * FROM `t/../../outside`",
        f"SELECT * FROM glob('{root}/*')",
        "SELECT * FROM duckdb_settings()",
        "SELECT * FROM duckdb_settings",
        "SELECT * FROM system.main.duckdb_tables",
        "SELECT * FROM pg_catalog.pg_settings",
        "SELECT * FROM query('SELECT 1')",
        "SELECT current_setting('temp_directory')",
        "SELECT `current_setting`('temp_directory')",
        "SELECT getenv('HOME')",
        f"SELECT n FROM t INTO OUTFILE '{tmp_path}/out'",
        f"COPY t TO '{tmp_path}/out'",
        f"ATTACH '{tmp_path}/other.db'",
        "LOAD json",
        "PRAGMA version",
        "CREATE TABLE u (n INT)",
        "DELETE FROM t",
        "SELECT n FROM t; SELECT 2",
        "SET enable_external_access = true",
        "SET memory_limit = '1TB'",
    ]:
        code = refusal(fetch, client, statement).split()[0]
        assert code in ("1064", "1146", "1193"), statement
    assert not list(tmp_path.iterdir())
    assert fetch(client, "SELECT n FROM t") == [(1,)]


def test_a_result_is_complete_or_an_error(client):
    assert fetch(client, "SELECT n, nullif(n % 3, 0) FROM many ORDER BY n") == [
        (n, n % 3 or None) for n in range(ROWS)
    ]
    assert fetch(client, "SELECT n FROM t WHERE n > 1") == []
    for query, message in {
        "SELECT n FROM many UNION ALL SELECT 1": "20,000 rows",
        "SELECT a.n FROM many a, many b, many c": "20,000 rows",
        f"SELECT '{'x' * 60}' FROM many": "1 MiB",
    }.items():
        assert f"1104 the result exceeds the limit of {message}" in refusal(fetch, client, query)


@pytest.mark.parametrize("limit", [0, 3, ROWS - 1])
def test_sql_select_limit_applies_unless_the_query_has_a_limit(client, limit):
    fetch(client, f"SET sql_select_limit = {limit}")
    assert fetch(client, "SELECT n FROM many ORDER BY n") == [(n,) for n in range(limit)]
    assert len(fetch(client, "SELECT a.n FROM many a, many b, many c")) == limit
    assert len(fetch(client, "SELECT n FROM many LIMIT 5")) == 5


def test_a_query_ends_by_kill_by_a_closed_connection_and_by_time(service, client):
    with service.connect() as other, ThreadPoolExecutor(1) as thread:
        for end, message in (
            (lambda: fetch(client, f"KILL QUERY {other.thread_id()}"), "1317 KILL"),
            (lambda: other._sock.shutdown(socket.SHUT_RDWR), "2013 Lost connection"),
        ):
            until(lambda: not service.engine.running)
            running = thread.submit(refusal, fetch, other, ENDLESS)
            until(lambda: service.engine.running)
            end()
            assert running.result().startswith(message)
    for milliseconds in (1, 2, 5, 200):  # before and after DuckDB has started
        until(lambda: not service.engine.running)
        fetch(client, f"SET max_execution_time = {milliseconds}")
        assert refusal(fetch, client, ENDLESS).startswith("3024 the query exceeded the time limit")
    until(lambda: not service.engine.running)


def test_errors_show_neither_the_translation_nor_a_path(service, client, caplog):
    root = service.engine.lake.root
    write_deltalake(root / "corrupt", pa.table({"n": [1]}))
    [file] = (root / "corrupt").glob("*.parquet")
    file.write_bytes(bytes(file.stat().st_size))
    for query, expected in {
        "SELECT n, count(*) FROM many": "1064",
        "SELECT n FROM many WHERE max(n) > 1": "1064",
        "SELECT n * 9223372036854775807 FROM many": "1064",
        "SELECT (SELECT n FROM many) FROM t": "1064",
        "SELECT @@nothing FROM t": "1193",
        "SELECT * FROM corrupt": "1105",
    }.items():
        code, message = refusal(fetch, client, query).split(" ", 1)
        assert code == expected, message
        assert len(message) < 160, message
        assert not any(each in message for each in (str(root), "parquet", '"', "\n")), message
    assert file.name in caplog.text
    shutil.rmtree(root / "corrupt")


def test_a_setting_that_would_change_answers_is_an_error(client):
    for assignment in [
        "div_precision_increment = 8",
        "lc_time_names = 'de_DE'",
        "default_week_format = 1",
        "group_concat_max_len = 4",
        "timestamp = 1000",
        "collation_connection = 'utf8mb4_general_ci'",
        "NAMES binary",
        "sql_mode = ''",
        "sql_mode = ANSI",
        "sql_mode = 4",
        "sql_mode = concat(@@sql_mode, ',PIPES_', 'AS_CONCAT')",
        "sql_mode = replace(@@sql_mode, 'NO_ZERO_DATE', '')",
        "@@session.sql_mode = 'TRADITIONAL,high_not_precedence'",
        "SESSION sql_mode = 'TRADITIONAL,TIME_TRUNCATE_FRACTIONAL'",
        "GLOBAL sql_mode = 'TRADITIONAL'",
    ]:
        refusal(fetch, client, f"SET {assignment}")
        refusal(fetch, client, f"/*!40101 SET {assignment} */")


def test_what_drivers_send_when_they_connect(client):
    for statement, rows in {
        "set autocommit=1, sql_mode = concat(@@sql_mode,',STRICT_TRANS_TABLES')": [],
        "SET @@SESSION.sql_mode = CONCAT(CONCAT(@@sql_mode, ',STRICT_ALL_TABLES'), ',')": [],
        "SET sql_mode = TRADITIONAL, div_precision_increment = 4, SQL_AUTO_IS_NULL = 0": [],
        "SELECT @@sql_mode": [("TRADITIONAL",)],
        "SET sql_mode = DEFAULT": [],
        "SHOW schemas": [("lake",)],
        "DESCRIBE `lake`.`t`": [("n", "bigint", "YES", "", None, "")],
        "show collation where `Charset` = 'utf8mb4' and `Collation` = 'utf8mb4_bin'": [
            ("utf8mb4_bin", "utf8mb4", "46", None, None, None)
        ],
        "SET NAMES 'utf8mb4' COLLATE 'utf8mb4_0900_ai_ci'": [],
        "SET NAMES utf8": [],
        "SET CHARACTER SET utf8mb4": [],
        "SET character_set_results=NULL": [],
        "SET @@session.time_zone = 'Europe/Berlin'": [],
        "SELECT @@GLOBAL.time_zone, @@collation_connection": [("UTC", "utf8mb4_bin")],
        "SELECT instant FROM `imu.data`": [(datetime(2026, 7, 1, 10),)],
        "SHOW /*!50002 FULL*/ TABLES WHERE Tables_in_lake = 'T'": [("t", "BASE TABLE")],
        "SELECT n /*! + 1 */, '/*! x */' /* /*! + 1 */ FROM t # /*! x */": [(2, "/*! x */")],
    }.items():
        assert fetch(client, statement) == rows, statement
    assert "newer MySQL" in refusal(fetch, client, "SELECT 1 /*!90000 + 1 */")


def test_the_catalog_describes_each_type(client):
    expected = [(name, kind) for name, (_, kind) in TYPED.items()]
    assert [row[:2] for row in fetch(client, "DESCRIBE imu.data")] == expected
    query = "SELECT column_name, column_type FROM information_schema.columns WHERE table_name = "
    assert fetch(client, f"{query} 'IMU.data' ORDER BY ordinal_position") == expected
    assert fetch(client, "SELECT count(*) FROM information_schema.key_column_usage") == [(0,)]


def executed(client, kind, value, expression):
    """Return the bytes of a prepared statement's only value. PyMySQL has only the framing."""

    def exchange(command, payload, responses):
        client._execute_command(command, payload)
        return [client._read_packet().get_all_data() for _ in range(responses)]

    prepared, *_ = exchange(0x16, f"SELECT {expression}", 3)
    parameter = struct.pack("<BIBBBB", 0, 1, 0, 1, kind, 0) + value
    return exchange(0x17, prepared[1:5] + parameter, 5)[3][2:]


@pytest.mark.parametrize(
    ("kind", "value", "expression", "expected"),
    [
        (ColumnType.DOUBLE, struct.pack("<d", 1.0), "? / 3", struct.pack("<d", 1 / 3)),
        (ColumnType.DOUBLE, struct.pack("<d", -1e-7), "0-?", struct.pack("<d", 1e-7)),
        (ColumnType.NEWDECIMAL, b"\x061.1E-8", "?", b"\x0b0.000000011"),
        (ColumnType.TIME, struct.pack("<B?IBBBI", 12, True, 2, 3, 4, 5, 500_000), "?", None),
        (ColumnType.TIME, struct.pack("<B?IBBB", 8, False, 0, 3, 4, 5), "?", None),
        (
            ColumnType.DATETIME,
            struct.pack("<BHBBBBBI", 11, 2026, 1, 2, 3, 4, 5, 250_000),
            "CAST(? AS DATETIME(2))",
            None,
        ),
        (ColumnType.VAR_STRING, b"\x06\\%' --", "?", None),
    ],
)
def test_a_prepared_statement_keeps_its_parameter(client, kind, value, expression, expected):
    assert executed(client, kind, value, expression) == (expected or value)


def test_a_parameter_that_mysql_lacks_is_refused(client):
    for kind, value in (
        (ColumnType.DOUBLE, struct.pack("<d", float("inf"))),
        (ColumnType.NEWDECIMAL, b"\x0b1E999999999"),
    ):
        assert "MySQL has no number" in refusal(executed, client, kind, value, "?")


def test_the_command_prints_each_type(service):
    def run(*words):
        lake = f"--lake={service.engine.lake.root}"
        return CliRunner().invoke(main, ["lake", "sql", "--dialect=mysql", lake, *words])

    printed = run("SELECT *, NULL FROM `imu.data`", "--format=jsonl", "--time-zone=Asia/Tokyo")
    assert list(json.loads(printed.stdout).values()) == [
        *(1, 1, 0.5, 1.5, "2026-07-01", "2026-07-01 17:00:00.000000"),
        *('it\'s "é"', "AP8=", [1, 2], {"a": 1}, None),
    ]
    assert (
        len(run("SELECT a.n FROM many a, many b LIMIT 30000", "--format=csv").stdout.split())
        == 30_001
    )
    assert "instant" in run("DESCRIBE imu.data").stdout
    for statement in (
        "SELECT nothing FROM t",
        "SELECT * FROM u",
        "SET autocommit = 1",
        "SET a = 1",
    ):
        assert run(statement).exit_code == 2, statement


def test_a_broken_database_is_not_ready_and_calls_for_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "_CHECK_S", 0.01)
    monkeypatch.setattr(engine, "PROBE_S", 0.01)

    def broken(**_):
        raise RuntimeError("no thread can start")

    async def run():
        running = engine.SqlEngine(Lake(tmp_path), Limits())
        await running.probe()
        running._reader.close()
        monkeypatch.setattr("duckdb.connect", broken)
        try:
            return await running.failure(), running.unready
        finally:
            await running.close()

    reason, unready = asyncio.run(run())
    assert reason.startswith("no query can run")
    assert unready == [reason]


@pytest.mark.parametrize("outage", ["has not responded", "no longer has any table"])
def test_a_lake_that_hangs_or_vanishes_is_not_ready_until_it_returns(tmp_path, monkeypatch, outage):
    for name in "_CHECK_S", "PROBE_S", "LISTING_S":
        monkeypatch.setattr(engine, name, 0.01)
    root, responds, folders = tmp_path / "lake", threading.Event(), names._folders
    monkeypatch.setattr(names, "_folders", lambda lake: responds.wait() and folders(lake))
    append(Lake(root), "t", pa.table({"n": [1]}), 0)
    responds.set()

    async def run(running):
        failure, until = asyncio.create_task(running.failure()), Poller().until
        await until(lambda: running._had_tables)
        if outage == "has not responded":
            responds.clear()
            session = SqlSession(running, 1, kill=None)
            await session.execute("SET max_execution_time = 10")
            with pytest.raises(SqlError, match=r"0.01 s \(max_execution_time"):
                await session.execute("SHOW TABLES")
            await until(lambda: running.is_busy)
        else:
            root.rename(tmp_path / "unmounted")
        await until(lambda: outage in str(running.unready))
        responds.set()
        if not root.exists():
            (tmp_path / "unmounted").rename(root)
        await until(lambda: not running.unready)
        assert failure.cancel()
        await running.close()

    asyncio.run(run(engine.SqlEngine(Lake(root), Limits())))
