"""Written statements get the answers of a real MySQL server, or errors."""

import pytest
from lake_harness.go_mysql import go_client
from mysql_harness import tools
from mysql_harness.comparison import Answer, outcome, written
from mysql_harness.expressions import SESSION_ZONES
from sweeps import swept

pytestmark = pytest.mark.needs("mysqld")
BERLIN = "Europe/Berlin"
in_zones = pytest.mark.parametrize("zone", sorted({BERLIN, *swept(SESSION_ZONES)}))


def others(both, statements, zone, *kinds):
    """Return the statements with any other kind of outcome."""
    outcomes = {each: both.compare(each, zone) for each in statements}
    assert outcomes
    return {each: found for each, found in outcomes.items() if found.kind not in kinds}


@in_zones
@pytest.mark.parametrize("tool", [tools.grafana, tools.superset, tools.metabase, tools.catalog])
def test_the_statements_of_tools_are_answered(both, tool, zone):
    assert others(both, tool(), zone, "same") == {}


@in_zones
def test_difficult_statements_are_answered(both, zone):
    assert others(both, written("answered"), zone, "same") == {}


def test_statements_without_a_translation_get_no_other_answer(both):
    assert others(both, written("unsupported"), BERLIN, "refused", "same") == {}


def test_statements_that_mysql_rejects_are_errors(both):
    assert others(both, written("invalid"), BERLIN, "invalid") == {}


def test_each_listed_difference_exists(both):
    """Otherwise the manual should lose it."""
    assert others(both, written("different"), BERLIN, "wrong") == {}


def test_every_character_has_the_cases_of_mysql(both):
    points = (each for each in range(0x80, 0x1F000) if not 0xD800 <= each < 0xE000)
    cased = "".join(each for each in map(chr, points) if each.upper() != each.lower())
    parts = [cased[at : at + 100] for at in range(0, len(cased), 100)]
    calls = ", ".join(f"{name}('{each}') AS v" for each in parts for name in ("UPPER", "LOWER"))
    assert others(both, [f"SELECT {calls}"], "UTC", "same") == {}


@pytest.mark.needs("go")
def test_prepared_statements_have_the_same_values(service, mysql, tmp_path):
    """The binary protocol has its own encoding of each type, also of the parameters."""
    times = "at, wall, day, DATE(at), CAST(wall AS DATETIME(3)), TIMEDIFF(at, wall), TIME(wall)"
    statements = [
        ["SELECT id, tiny, big, wide, price, exact, flag, word, pose FROM typed WHERE id >= ?", 0],
        [f"SELECT {times} FROM typed WHERE id < ?", 100],
        ["SELECT id FROM typed WHERE word = ? OR word LIKE ? OR wide = ?", "it's", "%\\%%", 0.1],
        ["SELECT id FROM typed WHERE flag = ? AND tiny <=> ? OR price = ?", True, None, "19.99"],
        [
            "SELECT UNIX_TIMESTAMP(_time) DIV 7200 * 7200, avg(number), count(*) FROM plant "
            "WHERE tag = ? AND _time BETWEEN ? AND FROM_UNIXTIME(?) GROUP BY 1 ORDER BY 1",
            *("celsius", "2026-10-24 22:00:00", 1_792_908_000),
        ],
    ]
    run = go_client(tmp_path)
    options = "lake?collation=utf8mb4_bin&time_zone='Europe%2FBerlin'"
    ours = run(f"ana@tcp(127.0.0.1:{service.port})/{options}", statements)
    theirs = run(f"root@unix({mysql.socket})/{options}", statements)
    assert all(each["rows"] for each in theirs)
    assert [each["rows"] for each in ours] == [each["rows"] for each in theirs]


@pytest.mark.parametrize(
    ("statement", "names", "family", "values"),
    [
        ("SELECT v", ["V"], "double", ["0.5", "2"]),
        ("SELECT v", ["v"], "decimal", ["0.5", "2"]),
        ("SELECT v", ["v"], "double", ["0.5"]),
        ("SELECT v", ["v"], "double", ["0.5", None]),
        ("SELECT v", ["v"], "double", ["0.5000000000000001", "2"]),
        ("SELECT sum(v)", ["v"], "double", ["0.5", "2.0"]),
        ("SELECT sum(v)", ["v"], "double", ["0.50000001", "2"]),
        ("SELECT v ORDER BY abs(v)", ["v"], "double", ["2", "0.5"]),
    ],
)
def test_the_comparison_notices_a_difference(statement, names, family, values):
    theirs = Answer(["v"], ["double"], [("0.5",), ("2",)])
    assert outcome(statement, theirs, theirs).kind == "same"
    assert outcome(statement, theirs, ValueError(1690)).kind == "wrong"
    ours = Answer(names, [family], [(each,) for each in values])
    assert outcome(statement, ours, theirs).kind == "wrong"
