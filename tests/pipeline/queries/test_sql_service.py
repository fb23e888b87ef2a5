"""What the SQL service refuses, and its limits."""

import asyncio
import shutil
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from certificates import Authority
from deltalake import write_deltalake
from lake_harness.sql_service import fetch, refusal, serving
from polling import Poller

from orderwire.aio.net.renewal import TlsFiles
from orderwire.pipeline import Lake
from orderwire.pipeline.queries.rows import Rows
from orderwire.sql import allowed, engine, server
from orderwire.sql.errors import SqlError
from orderwire.sql.handshake import CAPABILITIES, Access
from orderwire.sql.limits import STATEMENT_BYTES_MAX, Limits
from orderwire.sql.spark_backend import SparkBackend
from orderwire.web.logins import FAILURES_MAX, Logins

pytestmark = pytest.mark.spark
until = Poller(interval_s=0.05).blocking
ENDLESS = "SELECT max(id % 7) FROM range(0, 1000000000000000, 1, 1)"
USERS = {"ana": "secret", "robot": "other"}


@pytest.fixture(scope="module")
def service(spark, tmp_path_factory):
    root = tmp_path_factory.mktemp("served") / "lake"
    with serving(spark, root, rows=10, mib=1, queries=1) as service:
        with service.connect() as client:
            assert fetch(client, "SHOW TABLES") == []
        write_deltalake(root / "t", pa.table({"n": [1]}))
        yield service


@pytest.fixture
def client(service):
    with service.connect() as client:
        yield client


def test_rows_and_tables_appear_and_disappear(service, client):
    folder, query = service.engine.lake.root / "new", "SELECT sum(n) FROM new"
    for total in (1, 2):
        write_deltalake(folder, pa.table({"n": [1]}), mode="append")
        assert fetch(client, query) == [(total,)]
    shutil.rmtree(folder)
    assert refusal(fetch, client, query).startswith("1146 the lake has no table 'new'")
    write_deltalake(folder, pa.table({"n": [7]}))
    assert fetch(client, query) == [(7,)]


def test_no_part_of_a_query_calls_java(spark, client):
    arguments = "('java.lang.System', 'setProperty', 'orderwire.called', 'yes')"
    call = f"reflect{arguments}"
    names = ["JAVA_METHOD", "try_reflect", "`reflect`", "system.builtin.reflect"]
    names += ["IDENTIFIER('reflect')", "IDENTIFIER('ref' || 'lect')"]
    for query in [
        *(f"SELECT {name}{arguments}" for name in names),
        f"SELECT 1 FROM t WHERE EXISTS (SELECT 1 WHERE 'a' IN (SELECT {call}))",
        f"WITH unused AS (SELECT {call}) SELECT 2",
        f"VALUES ({call})",
        f"SELECT * FROM range(length({call}))",
        f"SELECT * FROM IDENTIFIER({call})",
        f"SELECT * FROM t TIMESTAMP AS OF {call}",
        f"SELECT * FROM t LIMIT length({call})",
        f"SELECT * FROM t LATERAL VIEW {call} v",
        f"SELECT * FROM t PIVOT (count(*) FOR n IN ({call}))",
        f"SELECT sum(n) OVER w FROM t WINDOW w AS (ORDER BY {call})",
        f"SELECT transform(array(1), x -> {call})",
        f"SELECT /*+ REPARTITION({call}) */ n FROM t",
        f"FROM t |> SET n = {call}",
        f"EXPLAIN SELECT {call}",
        f"SHOW TABLES WHERE {call} = ''",
        f"SELECT {call} FROM information_schema.tables",
        f"SELECT from_json('[]', \"a string DEFAULT {call}\")",
        """SELECT from_json('1', '{"type": "udt", "class": "java.lang.Object"}')""",
        "SELECT from_json('1', 'in' || 't')",
    ]:
        assert "1064 the SQL service does not allow" in refusal(fetch, client, query), query
    assert spark._jvm.System.getProperty("orderwire.called") is None


def test_files_scripts_and_settings_are_out_of_reach(service, client, tmp_path):
    write_deltalake(outside := service.engine.lake.root.parent / "outside", pa.table({"n": [1]}))
    for query, message in {
        f"SELECT (SELECT max(n) FROM parquet.`{outside}`)": "no table",
        f"SELECT * FROM IDENTIFIER('parquet.`{outside}`')": "no table",
        f"SELECT * FROM IDENTIFIER('parquet.' || '`{outside}`')": "not allow IDENTIFIER",
        f"WITH `text.{outside}` AS (SELECT 1) SELECT * FROM text.`{outside}`": "no table",
        "SELECT * FROM `../outside`": "no table",
        "DESCRIBE `../outside`": "no table",
        f"SELECT * FROM t WITH ('path' = '{outside}')": "not allow WITH (options)",
        "SELECT * FROM python_worker_logs()": "not allow a function",
        f"SELECT TRANSFORM(n) USING 'touch {tmp_path}/ran' FROM t": "not allow TRANSFORM",
        f"FROM t INSERT OVERWRITE DIRECTORY '{tmp_path}' USING csv SELECT n": "read-only",
        "EXECUTE IMMEDIATE 'SELECT 1'": "read-only",
        "BEGIN SELECT 1; END": "read-only",
        "EXPLAIN DROP TABLE t": "read-only",
        "CACHE TABLE t": "read-only",
        "SELECT 1; DROP TABLE t": "Syntax error",
        "SET spark.sql.runSQLOnFiles = true": "Unknown variable",
        "SET GLOBAL time_zone = 'UTC'": "Cannot SET",
        "SET time_zone = concat('U', 'TC')": "not supported",
        "SET -v": "not support",
    }.items():
        assert message in refusal(fetch, client, query), query
    assert not list(tmp_path.iterdir())


def test_the_syntax_of_queries_is_allowed(spark, client):
    """Spark reports the unknown column only after the check."""
    for query in [
        "WITH RECURSIVE r(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM r) SELECT x FROM r LIMIT ALL",
        "SELECT DISTINCT * EXCEPT (n), x[0].y, x::int, x LIKE ANY ('a'), x COLLATE UNICODE FROM t",
        "SELECT x FROM t GROUP BY ROLLUP (1) HAVING count(*) FILTER (WHERE x IS TRUE) > 0 OFFSET 1",
        "SELECT lag(x) IGNORE NULLS OVER w FROM t WINDOW w AS (ORDER BY n) QUALIFY x ORDER BY ALL",
        "SELECT x FROM t, LATERAL explode(array(n)) a(b) JOIN (VALUES (1)) c(d) EXCEPT TABLE t",
        "SELECT timestampdiff(DAY, x, x), trim(x), substring(x FROM 1), x << 1, x:a, (x, x) FROM t",
        "SELECT posexplode(x) AS (a, b) FROM t TABLESAMPLE (5 PERCENT) UNPIVOT (v FOR k IN (n))",
        "FROM t |> WHERE x BETWEEN 1 AND 2 |> EXTEND 1 AS y |> AGGREGATE count(*) GROUP BY 1",
        "SELECT from_json(x, 'array<double>'), current_date, CASE x WHEN 1 THEN 2 END FROM DUAL",
    ]:
        assert "`x` cannot be resolved" in refusal(fetch, client, query), query
    known = {row.function for row in spark.sql("SHOW FUNCTIONS").collect()}
    assert allowed.FUNCTIONS - known == set()


def test_a_large_result_or_statement_is_an_error(spark, client):
    stored = set(spark._jsc.getPersistentRDDs())
    assert len(fetch(client, "SELECT * FROM range(0, 10, 1, 1)")) == 10
    for query, message in {
        "SELECT * FROM range(0, 11, 1, 2)": "1104 the result exceeds the limit of 10 rows",
        "SELECT * FROM range(1000000000000000)": "1104 the result exceeds the limit of 10 rows",
        "SELECT space(600000) FROM range(2)": "1104 the result exceeds the limit of 1 MiB",
        f"SELECT '{'x' * 17 * STATEMENT_BYTES_MAX}'": "1153 the statement exceeds",
        "SELECT " + "(" * 10_000: "1064 the query has over 200 levels",
        "SELECT 1 / (n - 1) FROM t": "1105 [DIVIDE_BY_ZERO]",
    }.items():
        assert refusal(fetch, client, query).startswith(message)
    assert set(spark._jsc.getPersistentRDDs()) <= stored


def test_a_query_ends_by_kill_by_a_closed_connection_and_by_time(spark, service, client):
    jobs = spark.sparkContext.statusTracker().getActiveJobsIds
    with service.connect() as other, ThreadPoolExecutor(1) as thread:
        kill = f"KILL QUERY {other.thread_id()}"
        with service.connect(user="ben") as ben:
            assert refusal(fetch, ben, kill).startswith("1094")
        for end, message in (
            (lambda: fetch(client, kill), "1317 KILL"),
            (lambda: other._sock.shutdown(socket.SHUT_RDWR), "2013 Lost connection"),
        ):
            running = thread.submit(refusal, fetch, other, ENDLESS)
            until(jobs)
            end()
            assert running.result().startswith(message)
            until(lambda: not jobs() and not service.engine.running)
    fetch(client, "SET max_execution_time = 200")
    assert "3024 the query exceeded the time limit of 0.2 s" in refusal(fetch, client, ENDLESS)
    until(lambda: not jobs() and not service.engine.running)


def test_queries_wait_and_connections_are_limited(service, client, monkeypatch):
    monkeypatch.setattr(engine, "WAITING_MAX", 1)
    with service.connect() as first, service.connect() as second, ThreadPoolExecutor(2) as threads:
        until(lambda: not service.engine.running)
        running = threads.submit(refusal, fetch, first, ENDLESS)
        until(lambda: service.engine.running)
        waiting = threads.submit(fetch, second, "TABLE t")
        until(lambda: service.engine.waiting)
        monkeypatch.setattr(server, "CONNECTIONS_MAX", 3)
        try:
            assert refusal(fetch, client, "TABLE t").startswith("1226 too many queries")
            assert refusal(service.connect).startswith("1040 too many connections")
            assert fetch(client, "SELECT 1") == [(1,)]
        finally:
            fetch(client, f"KILL {first.thread_id()}")
        assert running.result().startswith("2013")
        assert waiting.result() == [(1,)]


def test_a_login_needs_tls_a_password_and_permission(spark, tmp_path, monkeypatch):
    monkeypatch.setattr("orderwire.web.logins.FAILURE_WINDOW_S", 3_600)
    authority = Authority(tmp_path, "plant")
    tls = TlsFiles(*authority.issue("sql")).server
    access = Access(Logins(USERS, ["ana"], {}), tls, requires_tls=True)
    with serving(spark, tmp_path, access) as service:

        def refused(user, password):
            return refusal(service.connect, user=user, password=password, ssl={"ca": authority.ca})

        assert "requires TLS" in refusal(service.connect, password="secret", ssl_disabled=True)
        assert "1045 user 'robot' may not read tables" in refused("robot", "other")
        assert refused("ana", "other") == refused("ana", "") == refused("nobody", "")
        for _ in range(FAILURES_MAX - 3):
            assert "1045 access denied" in refused("ana", "wrong")
        assert "too many failed logins" in refused("ana", "secret")


LOGIN = struct.pack("<IIB23x", CAPABILITIES, 0, 45)


@pytest.mark.parametrize(
    "login", [LOGIN + b"ana\0\0\0\0", LOGIN + b"ana", LOGIN + b"ana\0\xff", LOGIN, b""], ids=len
)
def test_a_refused_or_incomplete_login_ends_the_connection(spark, tmp_path, login):
    with (
        serving(spark, tmp_path, Access(Logins(USERS, (), {}))) as service,
        socket.create_connection(("127.0.0.1", service.port)) as connection,
        connection.makefile("rb") as received,
    ):
        received.read(int.from_bytes(received.read(4)[:3], "little"))
        connection.sendall(len(login).to_bytes(3, "little") + b"\1" + login)
        assert received.read()[4] == 0xFF


def test_a_query_that_cannot_be_stopped_calls_for_a_restart(spark, tmp_path, monkeypatch):
    released = threading.Event()

    def stuck(*_):
        released.wait()
        return Rows.of([], [])

    monkeypatch.setattr(engine._Worker, "run", stuck)

    async def run():
        running = engine.Engine(SparkBackend(spark, Lake(tmp_path)), Limits())
        with monkeypatch.context() as patched:
            patched.setattr(engine, "CANCEL_S", 0)
            with pytest.raises(SqlError, match="time limit"):
                await running.run(engine.Query("", limits=Limits(seconds=0.01)))
        try:
            return await running.failure()
        finally:
            released.set()
            await running.close()

    assert "a cancelled query has not stopped" in asyncio.run(run())
