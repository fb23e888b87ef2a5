"""`orderwire lake sql`."""

import csv
import io
import json
import os
import pty
import subprocess
import sys
from contextlib import nullcontext
from decimal import Decimal

import pyarrow as pa
import pytest
from click.testing import CliRunner
from deltalake import write_deltalake

from orderwire.cli.lake import formats
from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.spark import session

pytestmark = pytest.mark.spark
TABLES = ["Imu", "image.raw", "imu", "imu.data", "imu.data_dead_letters", "left-arm.a.b"]


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    """Each table has its name in the column `data`. Opening one of 500 others would fail."""
    root = tmp_path_factory.mktemp("lake")
    for name in TABLES:
        write_deltalake(root / name, pa.table({"n": [1], "data": [name]}))
    for number in range(500):
        (log := root / f"t{number}/_delta_log").mkdir(parents=True)
        (log / f"{0:020}.json").write_text("corrupt")
    return root


@pytest.fixture
def sql(spark, lake, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))

    def run(query, *options, status=0, stdin=None):
        line = ["lake", "sql", query, f"--lake={lake}", *options]
        result = CliRunner().invoke(main, line, stdin, catch_exceptions=False)
        assert result.exit_code == status, result.output
        assert not (status and result.stdout)
        return result.stderr if status else result.stdout_bytes.decode()

    yield run
    spark.sparkContext.setLogLevel("ERROR")


def test_tables_are_found_by_name_anywhere_in_a_query(sql):
    query = """
        WITH named AS (SELECT '🤖 imu.data.n ${x}' AS text, imu.data FROM imu) -- it's FROM t1
        SELECT named.*, imu.data.data, (SELECT max(data) FROM `left-arm`.a.b arm) AS data
        FROM imu.data, named WHERE imu.data.n IN (SELECT n FROM IMU.data_dead_letters);
    """
    row = {"text": "🤖 imu.data.n ${x}", "data": "imu", "data_2": "imu.data", "data_3": TABLES[-1]}
    printed = sql("-", "--json", stdin=query.encode("utf-8-sig"))
    assert json.loads(printed) == {"columns": list(row), "rows": [row]}


VALUES = {
    "timestamp'2026-03-29 02:30:00.000001+02:00'": "2026-03-29T00:30:00.000001Z",
    "timestamp'0001-01-01'": "0001-01-01T00:00:00.000000Z",
    "timestamp_ntz'2026-03-29 02:30:00'": "2026-03-29T02:30:00.000000",
    "date'1582-10-10'": "1582-10-10",
    "12345678901234567890.123456789012345678": Decimal("12345678901234567890.123456789012345678"),
    "9223372036854775807": 2**63 - 1,
    "float(0.1)": Decimal("0.1"),
    "array(double('nan'), double('-inf'), null)": ["NaN", "-Infinity", None],
    "x'00ff'": "AP8=",
    "null": None,
    "interval 90 seconds": "INTERVAL '90' SECOND",
    "parse_json('[1, {}]')": [1, {}],
    "named_struct('a', null, 'b', map(date'2026-01-01', 1))": {"a": None, "b": {"2026-01-01": 1}},
}


def test_values_are_exact(sql):
    printed = sql(f"SELECT {', '.join(VALUES)}", "--format=jsonl")
    assert list(json.loads(printed, parse_float=Decimal).values()) == list(VALUES.values())


def test_a_large_result_arrives_whole_and_in_order(sql):
    printed = sql("SELECT id, 0.00000001 AS d FROM range(3000) ORDER BY id DESC", "--format=csv")
    assert printed.split() == ["id,d", *(f"{n},0.00000001" for n in reversed(range(3_000)))]


def test_formats_keep_text(monkeypatch):
    monkeypatch.setattr(formats, "MEASURED_ROWS", 2)
    texts = ["温度", None, "", 'a,"b"\r\n\x1b[2J\x9b\t[red]', "null"]
    rows = [[json.dumps(text), "1"] for text in texts]
    assert list(formats.table_lines(["a", "\a"], rows)) == [
        "a    | \\u0007",
        "-----+-------",
        "温度 | 1",
        "NULL | 1",
        "     | 1",
        r'a,"b"\r\n\u001b[2J\u009b\t[red] | 1',
        "null | 1",
        "(5 rows)",
    ]
    lines = list(formats.csv_lines(["a", "b"], rows))
    assert lines[2:4] == [",1", '"",1']
    read = csv.DictReader(io.StringIO("\n".join(lines), newline=""))
    assert [row["a"] for row in read] == [text or "" for text in texts]
    assert json.loads("".join(formats.json_lines(["a"], []))) == {"columns": ["a"], "rows": []}


def test_an_invalid_statement_is_explained_and_changes_nothing(sql, lake, tmp_path):
    for query, message in {
        " ": "empty",
        "SELEC 1": "Syntax error at or near 'SELEC'",
        "SELECT 1; SELECT 2": "Syntax error",
        "SELECT * FROM imus": "no table 'imus'. Similar names: imu",
        "SELECT * FROM image.rwa": "Similar names: image.raw",
        "SELECT dta FROM image.raw": "`dta` cannot be resolved",
        "SELECT * FROM imu, Imu": "differ only in case",
        "INSERT OVERWRITE imu SELECT 2, 'x'": "read-only",
        "FROM imu INSERT OVERWRITE imu SELECT 2, 'x'": "read-only",
        f"FROM imu INSERT OVERWRITE DIRECTORY '{tmp_path}' USING csv SELECT n": "read-only",
        "DROP TABLE imu": "read-only",
    }.items():
        assert message in sql(query, status=2).splitlines()[-1]
    assert "has no tables" in sql("SELECT 1", f"--lake={tmp_path}", status=2)
    assert "cannot be opened" in sql("SELECT * FROM t1", status=1)
    assert Lake(lake).read_arrow("imu")["n"].to_pylist() == [1]


def test_tables_and_columns_are_listed(sql):
    names = sql("show tables;", "--format=csv").split()
    assert (names[1:7], len(names)) == (TABLES, 507)
    assert sql("DESCRIBE `imu.data`", "--format=csv") == "column,type\nn,bigint\ndata,string\n"
    assert sql("FROM Imu SELECT data WHERE n = 0") == "data\n----\n(0 rows)\n"


def started(lake, query, stdout=subprocess.PIPE):
    line = [sys.executable, "-m", "orderwire", "lake", "sql", f"--lake={lake}", "--format=csv"]
    environment = os.environ | {"TZ": "Asia/Tokyo"}
    return subprocess.Popen([*line, query], stdout=stdout, stderr=subprocess.PIPE, env=environment)


def test_a_failing_query_prints_one_line(lake):
    with started(lake, "SELECT 1 / (id - 9) FROM range(10)") as process:
        printed, errors = process.communicate()
    assert (process.returncode, printed) == (1, b"")
    assert b"DIVIDE_BY_ZERO" in errors.splitlines()[-1]
    assert b"org.apache" not in errors


def test_a_terminal_gets_no_control_characters(lake):
    screen, terminal = pty.openpty()
    with open(screen, "rb") as shown, open(terminal, "wb") as stdout:
        with started(lake, "SELECT chr(27) || chr(155), timestamp_seconds(0)", stdout) as process:
            process.communicate()
        assert process.returncode == 0
        shown.readline()
        assert shown.readline() == b"\\u001b\\u009b,1970-01-01T00:00:00.000000Z\r\n"


def test_a_result_may_exceed_the_heap_and_its_reader_may_leave(lake):
    with started(lake, "SELECT id, repeat('x', 1000000) x FROM range(0, 1000, 1, 1)") as process:
        assert process.stdout.readline() == b"id,x\n", process.stderr.read()
        for number in range(100):
            assert process.stdout.readline() == b"%d,%s\n" % (number, b"x" * 1_000_000)
        process.stdout.close()
        errors = process.stderr.read().decode()
    assert not any(word in errors for word in ("failed", "Error", "Exception")), errors


def test_listing_the_tables_starts_no_spark(sql, monkeypatch):
    monkeypatch.delattr(session, "spark_session")
    assert sql("SHOW TABLES", "--format=csv").split()[:3] == ["table", *TABLES[:2]]


def test_versions_plans_and_time_zones(sql, tmp_path):
    for n in (1, 2):
        write_deltalake(tmp_path / "big", pa.table({"n": [n]}), mode="overwrite")
    options = f"--lake={tmp_path}", "--format=csv", "--time-zone=Asia/Kolkata"
    query = """SELECT big.n, old.n, (SELECT max(n) FROM lake.big), timestamp_seconds(0)
        FROM big VERSION AS OF 0 old, big"""
    assert sql(query, *options).splitlines()[1] == "2,1,2,1970-01-01T05:30:00.000000+05:30"
    assert "GreaterThan(n,1)" in sql("EXPLAIN FORMATTED SELECT * FROM big WHERE n > 1", *options)
    assert "no version 2" in sql("FROM big VERSION AS OF 2", *options, status=2)
    assert "give VERSION AS OF" in sql("FROM big TIMESTAMP AS OF '2026'", *options, status=2)
    assert "unknown time zone" in sql("SELECT 1", "--time-zone=Berlin", status=2)
