"""The SQL service as a process of `orderwire up`, and the options of both commands."""

import json
import socket
import subprocess
import sys

import psutil
import pyarrow as pa
import pymysql
import pytest
from broker_harness.monitoring import Scrape
from certificates import Authority
from click.testing import CliRunner
from confluent_kafka import admin
from deltalake import write_deltalake
from lake_harness.sql_service import fetch, refusal
from polling import Poller

from orderwire.cli.main import main

until = Poller(interval_s=0.2).blocking


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("lake serve --listen=0.0.0.0:0", "requires TLS and a login"),
        ("lake serve --table-user=ana", "--users does not list 'ana'"),
        ("lake serve --listen=3306", "HOST:PORT"),
        ("up --sql=0.0.0.0:0 --insecure", "requires TLS and a login"),
        ("up --sql=127.0.0.1:0", "add --sql-option=--lake=LAKE"),
        ("up --sql=127.0.0.1:0 --sql-option=--max-rows=0", "--max-rows"),
        ("up --sql-option=--max-rows=5", "needs --sql"),
    ],
)
def test_a_mistake_is_found_before_anything_starts(line, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, line.split())
    assert (result.exit_code, message in result.stderr) == (2, True), result.output
    assert not list(tmp_path.iterdir())


def revoke(user, address, ca):
    settings = {"bootstrap.servers": address, "ssl.ca.location": str(ca)}
    settings |= {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-256"}
    client = admin.AdminClient(settings | {"sasl.username": "admin", "sasl.password": "word"})
    deletion = admin.UserScramCredentialDeletion(user, admin.ScramMechanism.SCRAM_SHA_256)
    client.alter_user_scram_credentials([deletion])[user].result()


def is_refused(client):
    try:
        fetch(client, "SHOW TABLES")
    except pymysql.OperationalError as error:
        return error.args == (1045, "the brokers do not accept this login")
    return False


def is_listening(host, port):
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def test_up_serves_with_the_logins_of_the_console_and_restarts_a_dead_service(tmp_path):
    authority, lake = Authority(tmp_path, "plant"), tmp_path / "lake"
    cert, key = authority.issue("server")
    (tmp_path / "users").touch(0o600)
    (tmp_path / "users").write_text("admin=word\nana=word\nrobot=word\n")
    (tmp_path / "up.toml").write_text('sql = "127.0.0.1:0"\nsql-option = ["--lake=lake"]\n')
    line = [sys.executable, "-m", "orderwire", "up", "--config=up.toml", "--listen=127.0.0.1:0"]
    line += [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={authority.ca}", "--users=users"]
    line += ["--authorize", "--web-option=--table-user=ana", "--no-web", "--http=127.0.0.1:0"]
    line += ["--json", "--end-with-input"]
    with subprocess.Popen(line, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as up:
        ready = json.loads(up.stdout.readline())
        host, port = ready["sql"].split(":")
        login = {"host": host, "port": int(port), "password": "word", "ssl": {"ca": authority.ca}}
        write_deltalake(lake / "t", pa.table({"n": [1]}))
        assert "may not read tables" in refusal(pymysql.connect, user="robot", **login)
        with pymysql.connect(user="ana", **login) as client:
            assert fetch(client, "SELECT n FROM t") == [(1,)]
            revoke("ana", ready["address"], authority.ca)
            until(lambda: is_refused(client))
        assert "do not accept" in refusal(pymysql.connect, user="ana", **login)
        until(lambda: Scrape(ready["http"])("sql_queries_total", outcome="ok"))

        [service] = [p for p in psutil.Process(up.pid).children() if "serve" in p.cmdline()]
        service.kill()
        log = tmp_path / "orderwire-data/sql.log"
        until(lambda: log.read_text().count("serving metrics") == 2)
        until(lambda: is_listening(host, int(port)))
        with pymysql.connect(user="admin", **login) as client:
            assert fetch(client, "SELECT n FROM t") == [(1,)]
        assert "Traceback" not in log.read_text()
    assert up.returncode == 0
