"""The SQL service with PyMySQL, pandas, the mariadb client, Grafana's driver, JDBC and ODBC."""

import math
import os
import shutil
import subprocess
from contextlib import ExitStack
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pandas as pd
import pyarrow as pa
import pytest
from certificates import Authority
from deltalake import write_deltalake
from lake_harness.go_mysql import go_client
from lake_harness.sql_service import fetch, refusal, serving
from maven import jdbc_jars
from snippets import ROOT, section, snippets
from web_harness.lakes import tag_rows

from orderwire.net.renewal import TlsFiles
from orderwire.server.console.logins import Logins
from orderwire.server.sql.handshake import SqlAccess

START = datetime(2026, 10, 25, 0, 30, tzinfo=UTC)
"""Berlin's clocks show 02:30 at this time, and again an hour later."""
START_S = int(START.timestamp())
TIME_FILTER = f"_time BETWEEN FROM_UNIXTIME({START_S}) AND FROM_UNIXTIME({START_S + 3_600})"
TIME_GROUP = 'UNIX_TIMESTAMP(_time) DIV 300 * 300 AS "time"'
TEXT = "🤖 ' \" \\ \\' ? `\n\x0012 \\u0041 ${java.home} -- \\"
VALUES = [  # each stored value, with what PyMySQL returns, and the type and value in Go
    ([0.1 + 0.2], 0.1 + 0.2, "DOUBLE", "0.30000000000000004"),
    ([5e-324], 5e-324, "DOUBLE", "5e-324"),
    ([-math.inf], -math.inf, "DOUBLE", "-Inf"),
    ([math.nan], math.nan, "DOUBLE", "NaN"),
    (pa.array([0.1], pa.float32()), 0.1, "FLOAT", "0.1"),
    (pa.array([-128], pa.int8()), -128, "BIGINT", "-128"),
    (pa.array([-5], pa.int16()), -5, "BIGINT", "-5"),
    ([True], 1, "TINYINT", "1"),
    ([2**63 - 1], 2**63 - 1, "BIGINT", "9223372036854775807"),
    ([Decimal("1.0e-20")], Decimal("1.0e-20"), "DECIMAL", "0.000000000000000000010"),
    (
        [datetime(1, 1, 2, 3, 4, 5, 6, UTC)],
        *(datetime(1, 1, 2, 3, 4, 5, 6), "DATETIME", "0001-01-02T03:04:05.000006Z"),
    ),
    ([date(1582, 10, 10)], date(1582, 10, 10), "DATE", "1582-10-10T00:00:00Z"),
    ([b"\x00\xff"], b"\x00\xff", "BLOB", "00ff"),
    (["null🤖"], "null🤖", "VARCHAR", "null🤖"),
    ([""], "", "VARCHAR", ""),
    (pa.array([None], pa.int32()), None, "BIGINT", None),
    ([{"a": [1, None]}], '{"a": [1, null]}', "JSON", '{"a": [1, null]}'),
]
SELECT_VALUES = "SELECT * FROM typed"


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("certificates"), "plant")


@pytest.fixture(scope="module")
def service(authority, tmp_path_factory):
    root = tmp_path_factory.mktemp("lake")
    times = [START + timedelta(minutes=minutes) for minutes in (0, 4, 60)]
    rows = {"_time": times, "topic": ["plant/boiler"] * 3, "tag": ["celsius"] * 3}
    write_deltalake(root / "plant", pa.table(rows | {"number": [1.0, 2.0, 4.0]}))
    write_deltalake(root / "imu.data", pa.table({"n": [1]}))
    tls = TlsFiles(*authority.issue("sql")).server
    access = SqlAccess(Logins({"ana": "secret"}, (), {}), tls, requires_tls=True)
    with serving(root, access) as service:
        yield service


@pytest.fixture
def store(service):
    """Yield a function that adds a table for this test."""
    with ExitStack() as stack:

        def store(name, **columns):
            write_deltalake(service.engine.lake.root / name, pa.table(columns))
            stack.callback(shutil.rmtree, service.engine.lake.root / name)

        yield store


@pytest.fixture
def typed(store):
    store("typed", **{f"c{at}": stored for at, (stored, *_) in enumerate(VALUES)})


@pytest.fixture
def client(service, authority):
    with service.connect(password="secret", ssl={"ca": authority.ca}, database="lake") as client:
        yield client


@pytest.fixture(scope="module")
def go_program(tmp_path_factory):
    return go_client(tmp_path_factory.mktemp("go"))


@pytest.fixture
def go(service, go_program):
    grafana = "collation=utf8mb4_unicode_ci&parseTime=true&loc=UTC&allowNativePasswords=true"
    address = f"ana:secret@tcp(127.0.0.1:{service.port})/lake?{grafana}&tls=skip-verify"
    return lambda *statements, options="": go_program(address + options, statements)


def test_values_and_types_are_exact(client, typed):
    with client.cursor() as cursor:
        cursor.execute(SELECT_VALUES)
        assert repr(cursor.fetchall()) == repr((tuple(each[1] for each in VALUES),))
        described = cursor.description
        assert cursor.execute(f"{SELECT_VALUES} WHERE false") == 0
        assert cursor.description == described
    given = (TEXT, b"\xff'\0\\", -3)
    assert fetch(client, "SELECT %s, %s, 1-%s", *given) == [(*given[:2], 4)]


def test_a_long_result_keeps_each_value_in_its_row(client, store):
    """Escapes, long texts and nulls each occur in only some parts of the result."""
    unusual = {3_000: '"', 6_000: " " * 251, 9_000: None}
    ids = range(10_000)
    times = pa.array(ids, pa.timestamp("us", "UTC"))
    store("mixed", id=ids, text=[unusual.get(n, "null") for n in ids], time=times)
    query = "SELECT id, text, nullif(id % 3, 0) = 1, time FROM mixed ORDER BY id"
    assert fetch(client, query) == [
        (n, unusual.get(n, "null"), (None, 1, 0)[n % 3], datetime(1970, 1, 1, microsecond=n))
        for n in range(10_000)
    ]


def test_a_row_may_fill_a_packet(client, store):
    size = 0xFFFFFF - 4
    store("large", n=[0, 1], text=["x" * size, "x" * (size + 1)])
    rows = fetch(client, "SELECT text FROM large ORDER BY n")
    assert [len(text) for (text,) in rows] == [size, size + 1]


@pytest.mark.needs("go")
def test_go_gets_the_same_values_in_both_protocols(go, typed):
    long = "é" * 1_000  # the driver sends it ahead, in parts
    text, prepared, echoed = go(
        [SELECT_VALUES],
        [f"{SELECT_VALUES} WHERE ? = 1", True],
        ["SELECT '?', ?, /* ? */ ?, 1-?, ?", TEXT, None, -0.1, long],
        options="&maxAllowedPacket=1024",
    )
    _, _, types, values = map(list, zip(*VALUES, strict=True))
    assert text == prepared == {"types": types, "rows": [values]}
    assert echoed["rows"] == [["?", TEXT, None, "1.1", long]]


@pytest.mark.needs("go")
def test_the_statements_of_grafana(go):
    # Both ends of the filter are 02:30, and MySQL compares local times.
    means = [[str(START_S), "celsius", "1"], [str(START_S + 3_600), "celsius", "4"]]
    seconds = [f"{START_S + each}.000000" for each in (0, 3_600)]
    series = f'tag AS metric, AVG(number) AS "mean" FROM lake.plant WHERE {TIME_FILTER} GROUP BY'
    expected = {
        # The query builder.
        "SELECT DISTINCT TABLE_SCHEMA from information_schema.TABLES "
        "where TABLE_TYPE != 'SYSTEM VIEW' ORDER BY TABLE_SCHEMA": [["lake"]],
        "SELECT table_name FROM information_schema.tables WHERE table_schema = database() "
        "ORDER BY table_name": [["imu.data"], ["plant"]],
        "SELECT column_name, data_type FROM information_schema.columns WHERE table_schema = 'lake' "
        "AND table_name = 'plant' ORDER BY column_name": [
            *(["_time", "datetime"], ["number", "double"]),
            *(["tag", "longtext"], ["topic", "longtext"]),
        ],
        "SELECT n FROM lake.`imu.data` LIMIT 50 ": [["1"]],
        # $__timeGroupAlias as Grafana expands it, and $__timeGroup as its manual does.
        f"SELECT {TIME_GROUP}, {series} 1, 2 ORDER BY UNIX_TIMESTAMP(_time) DIV 300 * 300": means,
        "SELECT cast(cast(UNIX_TIMESTAMP(_time)/(300) as signed)*300 as signed) AS time, "
        f"{series} time, metric ORDER BY time": means,
        # $__time, $__timeFrom, a variable's query, and $__timeFilter from before 1970.
        "SELECT UNIX_TIMESTAMP(_time) as time_sec, FROM_UNIXTIME(0), tag AS __text FROM plant "
        "WHERE _time BETWEEN DATE_ADD(FROM_UNIXTIME(0), INTERVAL -86400 SECOND) AND "
        f"FROM_UNIXTIME({START_S})": [[at, "1970-01-01T01:00:00Z", "celsius"] for at in seconds],
    }
    results = go(*([each] for each in expected), options="&time_zone='Europe%2FBerlin'")
    assert [each["rows"] for each in results] == list(expected.values())


@pytest.mark.needs("mariadb")
def test_the_mariadb_client(service, authority):
    assert shutil.which("mariadb"), "mariadb is missing: install mariadb-client"
    command = ["mariadb", "--no-defaults", "-h127.0.0.1", f"-P{service.port}", "-uana", "-psecret"]
    command += [f"--ssl-ca={authority.ca}", "--default-auth=caching_sha2_password", "-N"]
    script = (
        "USE lake; SHOW TABLES LIKE 'p%'; DESC imu.data; SELECT sum(number), '温🤖' FROM plant;"
    )
    printed = subprocess.check_output(command, input=script.encode()).decode()
    assert printed.splitlines() == ["plant", "n\tbigint\tYES\t\tNULL\t", "7\t温🤖"]


@pytest.mark.needs("maven")
def test_jdbc_drivers_describe_and_read_the_tables(service):
    address = f"127.0.0.1:{service.port}/lake"
    urls = [f"jdbc:mysql://{address}?sslMode=REQUIRED", f"jdbc:mariadb://{address}?sslMode=trust"]
    java = ["java", "-XX:TieredStopAtLevel=1", "-cp", os.pathsep.join(jdbc_jars())]
    printed = subprocess.check_output(
        [*java, ROOT / "tests/broker/interop/clients/JdbcClient.java", *urls]
    )
    columns = ["_time DATETIME 1", "topic LONGTEXT 1", "tag LONGTEXT 1", "number DOUBLE 1"]
    assert printed.decode().splitlines() == ["imu.data", "plant", *columns, "4.0"] * len(urls)


@pytest.mark.needs("mariadb")
def test_an_odbc_driver_describes_and_reads_the_tables(service, authority):
    assert shutil.which("isql"), "isql is missing: install unixodbc and odbc-mariadb"
    source = f"Driver={{MariaDB Unicode}};Server=127.0.0.1;Port={service.port};Database=lake"
    source += f";User=ana;Password=secret;SSLCA={authority.ca}"
    script = "help\nhelp plant\nSELECT number FROM plant WHERE _time > {ts '2026-10-25 01:00:00'}\n"
    printed = subprocess.check_output(
        ["isql", "-3", "-k", "-b", "-v", "-d|", source], input=script.encode()
    )
    *described, value = (line.split("|") for line in printed.decode().splitlines())
    assert [each[2:6] for each in described] == [
        ["imu.data", "TABLE", ""],
        ["plant", "TABLE", ""],
        ["plant", "_time", "93", "DATETIME"],
        ["plant", "topic", "-10", "LONGTEXT"],
        ["plant", "tag", "-10", "LONGTEXT"],
        ["plant", "number", "8", "DOUBLE"],
    ]
    assert value == ["4"]


def test_the_catalog_follows_the_rules_of_mysql(client):
    tables = "FROM information_schema.tables"
    for statement, rows in {
        f"SELECT table_name {tables} WHERE 1 AND table_name = BINARY 'plant'": [("plant",)],
        f"SELECT length(table_name) AS n {tables} HAVING n > 5": [(8,)],
        f"SELECT count(*) AS n {tables} HAVING n > 1": [(2,)],
        f"SELECT @n := 2 AS a, @n * 3 {tables} WHERE table_name = 'PLANT'": [(2, 6)],
        "SELECT CONVERT('7', SIGNED), CONVERT(7 USING utf8mb4), {d '2026-10-25'}": [
            (7, "7", START.date())
        ],
        "SELECT count(*) FROM plant WHERE tag = 'CELSIUS'": [(0,)],
    }.items():
        assert fetch(client, statement) == rows, statement
    assert [row[0] for row in fetch(client, "SHOW TABLE STATUS LIKE 'p%'")] == ["plant"]
    doubling = ", ".join(f"@v{n + 1} := @v{n} + @v{n}" for n in range(100))
    refused = refusal(fetch, client, f"SELECT @v0 := 1, {doubling} {tables}")
    any_case = "SELECT count(*) FROM plant WHERE tag COLLATE utf8mb4_general_ci = 'CELSIUS'"
    assert refused.startswith("1064")
    assert "LOWER ignores case" in refusal(fetch, client, any_case)


@pytest.mark.filterwarnings("ignore:pandas only supports SQLAlchemy")
def test_pandas_in_a_time_zone(client):
    fetch(client, "SET time_zone = '-5:00'")
    query = "SELECT _time, number, DATE_FORMAT(_time, '%m/%d at %H:%i') AS 'at' FROM plant"
    frame = pd.read_sql(f"{query} ORDER BY 1 LIMIT 1, 1", client)
    assert frame.values.tolist() == [[pd.Timestamp("2026-10-24 19:34"), 2.0, "10/24 at 19:34"]]
    assert fetch(client, "SELECT TIMEDIFF(NOW(), UTC_TIMESTAMP())") == [(timedelta(hours=-5),)]
    assert "unknown time zone 'Berlin'" in refusal(fetch, client, "SET TIME ZONE 'Berlin'")


@pytest.mark.filterwarnings("ignore:pandas only supports SQLAlchemy")
def test_the_examples_of_the_guide(service, authority, client, store):
    numbers = [(0, 1), (1, 0, "BadSensorFailure"), (4, 2), (60, 4)]
    rows = tag_rows(
        [((START_S + 60 * at) * 1_000, "plant/boiler", "celsius", *it) for at, *it in numbers]
    )
    store("tags", **{name: rows[name] for name in rows.column_names})
    [panel], [program] = (snippets(section("docs/guides/sql.md", h)) for h in ("Grafana", "pandas"))
    query = panel.code.replace("$__timeFilter(_time)", TIME_FILTER).replace("plant_", "tags_")
    query = query.replace("$__timeGroupAlias(_time, '5m')", TIME_GROUP)
    assert fetch(client, query) == [(START_S, 1.5), (START_S + 3_600, 4.0)]
    names = {"login": {"user": "ana", "password": "secret", "ssl": {"ca": authority.ca}}}
    exec(program.code.replace("3307", f"{service.port}, **login"), names)
    assert names["days"].values.tolist() == [[START.date(), 4.0]]


def test_what_drivers_send_when_they_connect(client):
    for statement, rows in {
        "set autocommit=1, sql_mode = concat(@@sql_mode,',STRICT_TRANS_TABLES')": [],
        "SET character_set_results=NULL": [],
        "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED": [],
        "START TRANSACTION READ ONLY": [],
        "/* a driver */ SELECT @@session.autocommit AS a, @@time_zone, user()": [(1, "UTC", "ana")],
        "SHOW VARIABLES LIKE 'time\\_zone'": [("time_zone", "UTC")],
        "SHOW DATABASES": [("lake",)],
        "SHOW WARNINGS": [],
        "SET SQL_SELECT_LIMIT=1": [],
        "SHOW FULL TABLES FROM `lake` WHERE Table_type != 'VIEW'": [("imu.data", "BASE TABLE")],
    }.items():
        assert fetch(client, statement) == rows, statement
    ((_, definition),) = fetch(client, "SHOW CREATE TABLE plant")
    assert "`_time` datetime(6)," in definition
    assert definition.endswith("COLLATE=utf8mb4_bin")
    assert "use utf8mb4" in refusal(fetch, client, "SET NAMES latin1")
    assert refusal(client.select_db, "plant") == "1049 unknown database 'plant'; use 'lake'"
