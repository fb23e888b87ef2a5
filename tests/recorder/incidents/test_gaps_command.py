"""`orderwire lake gaps`: its filters, exit status and timeline."""

import json

import pyarrow as pa
import pytest
from broker_harness.dated_log import DatedRun, iso, ns, window
from click.testing import CliRunner
from deltalake import write_deltalake
from lake_harness.inline_spark import inline_spark
from playwright.sync_api import expect
from polling import DEADLINE_S
from web_harness.console import chromium

from orderwire.audit.pages.timeline import timeline_page
from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.status.records import Drop
from orderwire.server.broker import BrokerProcess

MARKUP = "</script><img/src=x/onerror=alert(1)>\x1b[2J"
ONLINE = {"state": "running", "interval_ms": 10**12}


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gaps")
    with BrokerProcess.start(folder / "log", tied=True) as broker:

        def run(source, seconds=range(60), **options):
            return DatedRun(broker.address, source, f"{source}/imu", seconds, **options)

        run("fleet/whole").upload().report(0, 100, **ONLINE)
        drop = Drop("fleet/lossy/imu", MARKUP, ns(40), ns(41), 160)
        run("fleet/lossy").upload(without=[10, 11]).report(0, 100, drops=[drop], **ONLINE)
        run("fleet/spooling").upload(without=[59]).report(0, 100, spooled=1, **ONLINE)
        run("fleet/parked").upload().report(0, 70)
        run("fleet/new", [66]).upload().report(65, 100, **ONLINE)
        run("fleet/job", [22], kind="").upload().report(21, 23)
        source = TopicSource(bootstrap=broker.address)
        ingest_table(inline_spark(), source, Lake(folder / "lake"), topics="fleet/**", table="imu")
        CLIENTS.sweep(0)
    return folder / "lake"


def invoke(lake, *options):
    arguments = ["lake", "gaps", "--lake", str(lake), *options]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


LOST = [("fleet/lossy", "lost", 2, None), ("fleet/lossy", "lost", 160, MARKUP)]
PENDING = [("fleet/spooling", "pending", 1, "at_source")]
WHOLE = ("--source", "fleet/whole")


def unknown(source, reason):
    return [(source, "unknown", None, reason)]


@pytest.mark.parametrize(
    ("options", "status", "expected"),
    [
        ((), 1, LOST + unknown("fleet/parked", "after_account") + PENDING),
        (WHOLE, 0, []),
        (("--source", "*/sp*"), 0, PENDING),
        (("--topic", "fleet/lossy/#"), 1, LOST),
        (("--topic", "/imu", *window(5, 20)), 1, LOST[:1]),
        (window(20, 30), 0, []),
        (window(62, 68), 1, unknown("fleet/new", "before_account")),
        (window(80, 90), 1, unknown("fleet/parked", "after_account")),
        (window(-20, -10), 1, unknown("", "before_account")),
        ((*WHOLE, *window(80, 90)), 0, []),
        ((*WHOLE, "--start", iso(101)), 1, unknown("fleet/whole", "after_account")),
        ((*WHOLE, "--end", iso(-1)), 1, unknown("fleet/whole", "before_account")),
        (("--source", "fleet/job", *window(22, 90)), 0, []),
        (
            ("--source", "fleet/job", "--end", "2200-01-01"),
            1,
            unknown("fleet/job", "after_account"),
        ),
        ((*WHOLE, "--source", "typo"), 1, unknown("typo", "no_account")),
        ((*WHOLE, "--source", "*/new", *window(1, 2)), 1, unknown("fleet/new", "before_account")),
        (("--topic", "typo"), 1, unknown("", "no_account")),
    ],
)
def test_selection(lake, options, status, expected):
    result = invoke(lake, "--json", *options)
    report = json.loads(result.stdout)
    assert [(g["source"], g["state"], g["count"], g["reason"]) for g in report["gaps"]] == expected
    assert (result.exit_code, report["complete"]) == (status, not expected)


def test_printed_times_are_accepted(lake):
    _, first, second, _, _, summary, _assumption = invoke(lake).stdout.splitlines()
    source, topic, start, end, *_ = first.split()
    assert (source, topic, start) == ("fleet/lossy", "fleet/lossy/imu", iso(9))
    assert r"\u001b[2J" in second
    assert summary.startswith(
        "Incomplete (lost samples: 162, unknown intervals: 1, pending samples: 1)."
    )
    assert "(lost samples: 2)" in invoke(lake, "--start", start, "--end", end).stdout
    *_, start, _, end = invoke(lake, *WHOLE).stdout.splitlines()[0].rstrip(".").split()
    covered = invoke(lake, *WHOLE, "--start", start, "--end", end)
    assert covered.stdout.startswith("No gaps are known, but that rests on assumptions.")


def test_one_table_does_not_vouch_for_another(servers, tmp_path):
    for name, seconds in [("long", [0, 100]), ("short", [40, 60])]:
        topic = f"vouch/{name}"
        DatedRun(servers, name, topic, seconds).upload().report(*seconds, **ONLINE)
        source = TopicSource(bootstrap=servers)
        ingest_table(inline_spark(), source, Lake(tmp_path), topics=topic, table=name)
    gaps = json.loads(invoke(tmp_path, "--json", *window(30, 70)).stdout)["gaps"]
    assert [(gap["table"], gap["reason"]) for gap in gaps] == [
        ("short", "before_account"),
        ("short", "after_account"),
    ]


def test_a_lake_without_an_account_is_not_complete(tmp_path):
    assert invoke(tmp_path).exit_code == 2
    write_deltalake(tmp_path / "foreign", pa.table({"a": [1]}))
    result = invoke(tmp_path)
    assert result.exit_code == 1
    assert "no_account" in result.stdout


@pytest.mark.needs("chromium")
def test_timeline(lake, tmp_path):
    small, large = tmp_path / "small.html", tmp_path / "large.html"
    report = json.loads(invoke(lake, "--json", "--html", str(small)).stdout)
    like = report["coverage"][0]
    report["coverage"] += [
        like | {"source": f"r{robot}", "topic": f"{MARKUP}{topic}"}
        for robot in range(1_000)
        for topic in range(10)
    ]
    report["gaps"].append(report["gaps"][0] | {"source": "r998", "topic": "**"})
    large.write_text(timeline_page(report), encoding="utf-8")
    with chromium() as browser:
        page, requests = browser.new_page(), []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(small.as_uri())
        worst = page.locator(".topic").first
        assert worst.locator("summary").text_content() == "fleet/lossy/imu162 lost"
        lefts = worst.locator(".lost").evaluate_all("all => all.map(i => parseFloat(i.style.left))")
        assert lefts == pytest.approx([9 / 1.04, 40 / 1.04], abs=0.1)  # an open gap adds a margin
        worst.click()
        expect(worst.locator("table")).to_contain_text(MARKUP, timeout=1_000 * DEADLINE_S)
        page.goto(large.as_uri())
        page.get_by_text("Show more (906 left)").click()
        assert page.locator(".source").count() == 200
        page.get_by_role("searchbox").fill("r999")
        names = page.locator(".name").all_text_contents()
        assert names == ["r999", *(f"{MARKUP}{topic}" for topic in range(10))]
        page.get_by_role("searchbox").fill("r998")
        assert page.locator(".totals").last.text_content() == "may be affected by gaps of **"
        assert requests == [small.as_uri(), large.as_uri()]
