"""The SQL service's logins, its limits on connections and statements, and its failures."""

import asyncio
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

from orderwire.net.renewal import TlsFiles
from orderwire.pipeline import Lake
from orderwire.pipeline.queries.rows import Rows
from orderwire.server.console.logins import FAILURES_MAX, Logins
from orderwire.server.sql import engine, jobs, server
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.handshake import CAPABILITIES, SqlAccess
from orderwire.server.sql.limits import STATEMENT_BYTES_MAX, Limits

until = Poller(interval_s=0.05).blocking
ENDLESS = "SELECT max(a.n % 7 + b.n % 5 - c.n % 3) FROM many a, many b, many c"
USERS = {"ana": "secret", "robot": "other"}


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    root = tmp_path_factory.mktemp("served") / "lake"
    with serving(root, rows=10, mib=1, queries=1) as service:
        with service.connect() as client:
            assert fetch(client, "SHOW TABLES") == []
        write_deltalake(root / "t", pa.table({"n": [1]}))
        write_deltalake(root / "many", pa.table({"n": range(20_000)}))
        yield service


@pytest.fixture
def client(service):
    with service.connect() as client:
        yield client


def test_a_large_or_deep_statement_is_an_error(client):
    for query, message in {
        f"SELECT '{'x' * 17 * STATEMENT_BYTES_MAX}'": "1153 the statement exceeds",
        "SELECT " + "(" * 10_000 + "1" + ")" * 10_000: "1064 syntax error",
    }.items():
        assert refusal(fetch, client, query).startswith(message)


def test_the_error_for_spark_sql_names_the_command_that_runs_it(client):
    for query in (
        "SELECT percentile_approx(n, 0.5) FROM t",
        "SELECT explode(array(1, 2))",
        "SELECT n FROM t LATERAL VIEW explode(array(1)) e AS m",
        "SELECT transform(array(1), x -> x + 1)",
    ):
        assert "`orderwire lake sql` runs Spark SQL" in refusal(fetch, client, query), query


def test_a_user_cannot_kill_the_query_of_another(service, client):
    with service.connect(user="ben") as ben:
        assert refusal(fetch, ben, f"KILL QUERY {client.thread_id()}").startswith("1094")


def test_an_unexpected_error_is_logged(client, monkeypatch, caplog):
    def broken(*_):
        raise RuntimeError("a bug in the translation")

    with monkeypatch.context() as patched:
        patched.setattr(jobs, "translate", broken)
        assert "unexpected error; the log has the cause" in refusal(fetch, client, "SELECT 2")
    assert fetch(client, "SELECT 2") == [(2,)]
    assert "a bug in the translation" in caplog.text


def test_queries_wait_and_connections_are_limited(service, client, monkeypatch):
    monkeypatch.setattr(engine, "WAITING_MAX", 1)
    with service.connect() as first, service.connect() as second, ThreadPoolExecutor(2) as threads:
        until(lambda: not service.engine.running)
        running = threads.submit(refusal, fetch, first, ENDLESS)
        until(lambda: service.engine.running)
        waiting = threads.submit(fetch, second, "SELECT n FROM t")
        until(lambda: service.engine.waiting)
        monkeypatch.setattr(server, "CONNECTIONS_MAX", 3)
        try:
            assert refusal(fetch, client, "SELECT n FROM t").startswith("1226 too many queries")
            assert refusal(service.connect).startswith("1040 too many connections")
            assert fetch(client, "SELECT 1") == [(1,)]
        finally:
            fetch(client, f"KILL {first.thread_id()}")
        assert running.result().startswith("2013")
        assert waiting.result() == [(1,)]


def test_a_login_needs_tls_a_password_and_permission(tmp_path, monkeypatch):
    monkeypatch.setattr("orderwire.server.console.logins.FAILURE_WINDOW_S", 3_600)
    authority = Authority(tmp_path, "plant")
    tls = TlsFiles(*authority.issue("sql")).server
    access = SqlAccess(Logins(USERS, ["ana"], {}), tls, requires_tls=True)
    with serving(tmp_path, access) as service:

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
def test_a_refused_or_incomplete_login_ends_the_connection(tmp_path, login):
    with (
        serving(tmp_path, SqlAccess(Logins(USERS, (), {}))) as service,
        socket.create_connection(("127.0.0.1", service.port)) as connection,
        connection.makefile("rb") as received,
    ):
        received.read(int.from_bytes(received.read(4)[:3], "little"))
        connection.sendall(len(login).to_bytes(3, "little") + b"\1" + login)
        assert received.read()[4] == 0xFF


def test_a_query_that_cannot_be_stopped_calls_for_a_restart(tmp_path, monkeypatch):
    released = threading.Event()

    def stuck(*_):
        released.wait()
        return Rows.of([], [])

    monkeypatch.setattr(jobs.Job, "run", stuck)

    async def run():
        running = engine.SqlEngine(Lake(tmp_path), Limits())
        with monkeypatch.context() as patched:
            patched.setattr(engine, "CANCEL_S", 0)
            with pytest.raises(SqlError, match="time limit"):
                await running.run(jobs.Query(None, limits=Limits(seconds=0.01)))
        try:
            return await running.failure()
        finally:
            released.set()
            await running.close()

    assert "a cancelled query has not stopped" in asyncio.run(run())
