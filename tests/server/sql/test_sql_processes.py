"""`orderwire lake serve` as a process: its first queries, its folders and its readiness."""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import psutil
import pyarrow as pa
import pymysql
import pytest
from broker_harness.monitoring import Scrape, get
from click.testing import CliRunner
from deltalake import write_deltalake
from lake_harness.sql_service import fetch, refusal
from polling import DEADLINE_S, Poller

from orderwire.cli.main import main

until = Poller(interval_s=0.05).blocking
START = datetime(2026, 3, 1, tzinfo=UTC)
PANELS = 20
LARGE = "SELECT a.number, b.topic FROM plant a, plant b WHERE a.topic = 'm1'"
"""Its result does not stay in memory."""
WITHOUT_JAVA = {"PATH": "", "JAVA_HOME": ""}


@pytest.fixture
def home(tmp_path):
    pairs = [(minute, machine) for minute in range(60) for machine in range(PANELS)]
    rows = {
        "_time": [START + timedelta(minutes=minute) for minute, _ in pairs],
        "topic": [f"m{machine}" for _, machine in pairs],
        "number": [float(machine) for _, machine in pairs],
    }
    write_deltalake(tmp_path / "lake/plant", pa.table(rows))
    (tmp_path / "t").mkdir()
    return tmp_path


@contextmanager
def started(home, *words, **variables):
    """Yield a server's process and its addresses."""
    line = [sys.executable, "-m", "orderwire", *words, "--listen=127.0.0.1:0", "--json"]
    line += ["--http=127.0.0.1:0", "--end-with-input"]
    variables |= {"TMPDIR": str(home / "t"), "STATE_DIRECTORY": str(home / "state")}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        (home / "log").open("w") as log,
        subprocess.Popen(line, cwd=home, env=os.environ | variables, stderr=log, **pipes) as server,
    ):
        ready = server.stdout.readline()
        assert ready, (home / "log").read_text()
        yield server, json.loads(ready)


def ask(address, query):
    host, port = address.split(":")
    with pymysql.connect(host=host, port=int(port)) as client:
        return fetch(client, query)


def check_dashboard(address):
    """Send the queries of all panels at once."""
    panel = (
        "SELECT UNIX_TIMESTAMP(_time) DIV 1800 * 1800 AS time, avg(number) FROM plant "
        "WHERE topic = 'm{}' GROUP BY 1 ORDER BY 1"
    )
    with ThreadPoolExecutor(PANELS) as panels:
        found = list(panels.map(lambda n: ask(address, panel.format(n)), range(PANELS)))
    times = (START.timestamp(), START.timestamp() + 1_800)
    assert found == [[(time, n) for time in times] for n in range(PANELS)]


def test_mysql_needs_no_java_no_pandas_and_no_shared_temporary_folder(home):
    variables = WITHOUT_JAVA | {"PYTHONPROFILEIMPORTTIME": "1"}
    with started(home, "lake", "serve", **variables) as (server, ready):
        address = ready["listen"]
        check_dashboard(address)
        assert len(ask(address, "DESCRIBE plant")) == 3
        assert len(ask(address, "SHOW COLUMNS FROM plant WHERE Field = 'TOPIC'")) == 1
        assert ask(address, "SELECT count(*) FROM information_schema.columns") == [(3,)]
        shutil.rmtree(home / "t")
        assert len(ask(address, LARGE)) == 60 * 60 * PANELS
        assert get(ready["http"], "/readyz") == (200, "ok\n")
        assert Scrape(ready["http"])("sql_queries_total", outcome="ok") == PANELS + 3
        assert not psutil.Process(server.pid).children()

        shutil.rmtree(home / "state")
        assert server.wait(DEADLINE_S) == 1
    log = (home / "log").read_text()
    assert "has been removed" in log
    assert " pyarrow.lib\n" in log
    assert " pyspark" not in log
    assert " pandas." not in log


def test_memory_is_bounded_and_a_running_query_does_not_delay_the_exit(home):
    with started(home, "lake", "serve", "--dialect=mysql", "--memory-mib=64") as (server, ready):
        cube = "FROM plant a, plant b, plant c"
        pairs = "a._time AS t, a.topic AS x, b._time AS u, b.topic AS y, c.number"
        distinct = f"SELECT DISTINCT {pairs} {cube} WHERE c.number < 3 AND c._time = '2026-03-01'"
        error = refusal(ask, ready["listen"], f"SELECT count(*) FROM ({distinct}) AS found")
        assert "raise the service's --memory-mib" in error  # the default would suffice
        check_dashboard(ready["listen"])
        endless = f"SELECT max(a.number * b.number - c.number * d.number) {cube}, plant d"
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(refusal, ask, ready["listen"], endless)
            until(lambda: Scrape(ready["http"])("sql_active_queries", state="running"))
            server.terminate()
            assert server.wait(DEADLINE_S) == 0
            assert running.result().startswith("2013")


def test_up_starts_with_the_dialect_that_an_earlier_init_wrote(home):
    settings = 'sql = "127.0.0.1:0"\nsql-dialect = "mysql"\nsql-option = ["--lake=lake"]\n'
    (home / "up.toml").write_text(settings)
    with started(home, "up", "--config=up.toml", "--no-web", **WITHOUT_JAVA) as (up, ready):
        assert ask(ready["sql"], "SELECT max(number) / 0 FROM plant") == [(None,)]
    assert up.returncode == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("lake sql --dialect=mysql --master=local[2] SELECT", "--master needs Spark"),
        ("lake sql --memory-mib=128 SELECT", "Spark needs at least 512"),
        ("lake serve --dialect=spark", "run Spark SQL with `orderwire lake sql`"),
        ("up --sql=127.0.0.1:0 --sql-dialect=spark", "run Spark SQL with `orderwire lake sql`"),
        ("up --config=up.toml", "--sql-dialect is set by the key 'sql-dialect' in up.toml"),
    ],
)
def test_an_option_of_the_other_dialect_is_refused(line, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "up.toml").write_text('sql-dialect = "spark"\n')
    result = CliRunner().invoke(main, line.split())
    assert (result.exit_code, message in result.stderr) == (2, True), result.output
