"""The routes of the Tables page."""

import asyncio
import csv
import io
import json
import math
import random
import shutil
import subprocess
import sys
from collections import defaultdict
from contextlib import closing
from decimal import Decimal
from http.client import IncompleteRead
from threading import Event
from types import SimpleNamespace

import pyarrow as pa
import pytest
from deltalake import WriterProperties, write_deltalake
from lake_harness.plant import Plant
from lake_harness.recorders import EPOCH, Recorder
from polling import DEADLINE_S
from web_harness.console import Api, console
from web_harness.lakes import delete_by_vector, ingest_with_a_gap, times, write_tags

from orderwire.cli.up import _console_users
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.pipeline import Lake
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.app import ConsoleSettings
from orderwire.server.console.polling import UnavailableError
from orderwire.server.console.server import serving
from orderwire.server.console.tables import lakes, routes
from orderwire.server.console.tables.view import View

pytestmark = pytest.mark.network
START, HOUR = 1_740_000_000_000, 3_600_000
HOSTILE = "x'\"\\') OR 1=1; -- é.%"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    lake = tmp_path_factory.mktemp("lakes") / "lake"
    with console(f"--lake={lake}") as api:
        assert api.get("tables")["lakes"] == [{"lake": str(lake), "tables": []}]

        def get(reader, table, **view):
            return api.get(f"tables/{reader}", **{"lake": lake, "table": table} | view)

        yield SimpleNamespace(api=api, lake=lake, get=get)


def test_all_devices_together_have_the_minimum_mean_and_maximum_of_their_finite_values(site):
    rng = random.Random(1)
    stray = [None, math.nan, -math.nan, math.inf, -math.inf]
    rows = [
        (START + rng.randrange(-HOUR, 25 * HOUR), rng.choice("abc"), rng.choice([n - 999, *stray]))
        for n in range(9_000)
    ]
    rows += [(START, "a", 5.0), (START - 1, "a", 1e9), (START + 24 * HOUR, "a", 1e9)]
    at, devices, values = zip(*rows, strict=True)
    columns = {"_time": times(at), "_topic_name": devices, "m": [{"v": each} for each in values]}
    write_deltalake(site.lake / "random", pa.table(columns))
    found = site.get("history", "random", column="m.v", start=START, end=START + 24 * HOUR)
    assert found["interval_ms"] == 120_000
    slots = defaultdict(list)
    for time, _, value in sorted(rows, key=lambda row: row[0]):
        if START <= time < START + 24 * HOUR and value is not None and math.isfinite(value):
            slots[time - time % 120_000].append(value)
    assert found["charts"][0][0] == {
        "times_ms": list(slots),
        "min": list(map(min, slots.values())),
        "mean": pytest.approx([sum(each) / len(each) for each in slots.values()]),
        "max": list(map(max, slots.values())),
        "count": list(map(len, slots.values())),
    }


def test_names_that_devices_chose_stay_names(site):
    columns = {
        "_time": times([START, START, START + 1]),
        "_offset": [0, 1, 2],
        "_topic_name": [HOSTILE, "B", None],
        HOSTILE: [{HOSTILE: {"Deep": number}, "text": "a"} for number in (1, 2, 4)],
        "a.b": [Decimal("1.5")] * 3,
        "slot": [True, False, False],
        "unit": [7, 8, 8],
        "list": [[1]] * 3,
    }
    write_deltalake(site.lake / "names", pa.table(columns))
    offered = site.get("columns", "names")
    assert offered["columns"][1:] == ['["a.b"]', "slot", "unit"]
    assert (offered["time"], offered["groupings"][0]) == ("_time", "_topic_name")
    assert site.get("devices", "names")["devices"] == ["B", HOSTILE]
    assert site.get("devices", "names", q="') or 1=1; -- É")["devices"] == [HOSTILE]
    assert site.get("devices", "names", by="unit")["devices"] == ["7", "8"]

    def means(**view):
        found = site.get("history", "names", column=offered["columns"], end=START + 2, **view)
        charts = [series for (series,) in found["charts"]]
        return [it["mean"] or [state["text"] for state in it["states"]] for it in charts]

    assert means(device=HOSTILE) == [[1], [1.5], ["true"], [7]]
    assert means(device="8", by="unit") == [[pytest.approx(3)], [1.5], ["false"], [8]]


@pytest.mark.parametrize(
    ("view", "message"),
    [
        ({"column": "n) FROM t; --"}, "has no numeric column 'n) FROM t; --'"),
        ({"by": "1", "device": "a"}, "has no column of text or integers '1'"),
        ({"table": "../lake/checked"}, "has no table '../lake/checked'"),
        ({"lake": "another"}, "the console has no lake 'another'"),
        ({"start": 5, "end": 5}, "choose an end after its start"),
        ({"start": "1 OR 1"}, "invalid request"),
        ({"end": 10**30}, "invalid request"),
        ({"device": list("123456789")}, "length <= 8"),
        ({"tag": "a"}, "give one topic for each tag"),
        ({"topic": "a", "tag": "b"}, "table checked has no tags"),
    ],
)
def test_a_request_chooses_only_among_what_exists(site, view, message):
    rows = pa.table({"_time": times([START]), "n": [1]})
    write_deltalake(site.lake / "checked", rows, mode="ignore")
    view = {"lake": site.lake, "table": "checked", "column": "n"} | view
    for reader in ("history", "csv"):
        assert site.api.request(f"api/tables/{reader}", **view)[0] == 400
        assert message in site.api.get(f"tables/{reader}", **view)["error"]


def test_rows_that_a_deletion_vector_removed_are_nowhere(site):
    removed, numbers = [0, 2_500, 2_999], range(3_000)
    columns = {
        "_time": times([START + 1_000 * n for n in numbers]),
        "_topic": ["erased" if n in removed else "kept" for n in numbers],
        "n": [10**6 if n in removed else n for n in numbers],
    }
    groups = WriterProperties(max_row_group_size=500)
    write_deltalake(site.lake / "vector", pa.table(columns), writer_properties=groups)
    delete_by_vector(site.lake / "vector", removed)
    assert site.get("devices", "vector")["devices"] == ["kept"]
    assert site.get("extent", "vector") == {"start": START + 1_000, "end": START + 2_998_001}
    for first, rows in ((0, 2_997), (2_200, 798)):
        found = site.get("history", "vector", column="n", start=START + 1_000 * first)
        assert (found["rows"], max(found["charts"][0][0]["max"])) == (rows, 2_998)
    assert site.get("history", "vector", column="n", device="erased")["rows"] == 0


def test_rows_from_before_the_time_column_have_the_records_time(site):
    write_deltalake(site.lake / "older", pa.table({"n": [1], "_timestamp_ms": [START]}))
    assert site.get("extent", "older") == {"start": START, "end": START + 1}
    newer = {"n": [2], "_timestamp_ms": [0], "_time": times([5]), "__time": times([START + 7])}
    write_deltalake(site.lake / "older", pa.table(newer), mode="append", schema_mode="merge")
    found = site.get("history", "older", column="n", start=START, end=START + 10)
    assert found["charts"][0][0]["count"] == [1, 0, 0, 0, 0, 0, 0, 1, 0, 0]
    assert found["charts"][0][0]["times_ms"][0] == START


def test_tables_that_cannot_be_charted_give_the_reason(site):
    write_deltalake(site.lake / "timeless", pa.table({"n": [1]}))
    assert "has no column of type timestamp" in site.get("columns", "timeless")["error"]
    write_deltalake(site.lake / "broken", pa.table({"_time": times([START]), "n": [1]}))
    (file,) = (site.lake / "broken").glob("*.parquet")
    for spoil in (lambda: file.write_bytes(b"x" * file.stat().st_size), file.unlink):
        spoil()
        assert "cannot read table broken" in site.get("history", "broken", column="n")["error"]
    (site.lake / "broken/_delta_log" / f"{0:020}.json").write_text("{")
    assert "cannot read table broken" in site.get("columns", "broken")["error"]
    shutil.rmtree(site.lake / "broken")


def test_gaps_belong_to_their_table_devices_and_times(site, tmp_path):
    with BrokerProcess.start(tmp_path) as broker:
        topics = {
            table: ingest_with_a_gap(broker.address, site.lake, kind)
            for table, kind in (("plant", "typed"), ("heat", "fleet"))
        }
    began = EPOCH // 10**6
    for table, (lossy, whole) in topics.items():
        assert site.get("devices", table)["devices"] == [lossy, whole]
        view = {"start": began, "end": began + 15_000}
        assert site.get("history", table, column="n", **view)["rows"] == 10 + 14
        found = site.get("gaps", table, **view)
        assert [(gap["state"], gap["count"]) for gap in found["gaps"]] == [("lost", 9)]
        assert found["shades"] == [[began + 10_000, began + 15_000]]
        held = site.get("history", table, column="n", device=[lossy, whole], **view)["charts"][0]
        assert [sum(series["held_ms"]) for series in held] == [9_000, 14_000]
        assert site.get("gaps", table, device=lossy, **view) == found
        assert site.get("gaps", table, device=whole, **view)["shades"] == []
        assert site.get("gaps", table, start=began, end=began + 9_000)["shades"] == []
    write_deltalake(site.lake / "foreign", pa.table({"_time": times([began]), "n": [1]}))
    assert site.get("gaps", "foreign")["has_account"] is False
    write_deltalake(site.lake / "copy", Lake(site.lake).read_arrow("heat"))
    assert site.get("gaps", "copy")["has_account"] is False


def test_an_ingested_tag_from_an_array_is_listed_and_held_until_a_loss(tmp_path):
    lake, began = tmp_path / "lake", EPOCH // 10**6
    with (
        BrokerProcess.start(tmp_path / "broker") as broker,
        closing(Plant(broker.address, lake, "typed")) as plant,
    ):
        bridge = Recorder(plant, shared=True)
        reading = {"id": "Press.Force", "v": 7.5, "q": True, "t": began}
        bridge.write(1, sensor="Hall%201", value=json.dumps({"values": [reading]}))
        bridge.write(2, 3, 4, 9, 10)
        bridge.announce(10)
        plant.ingest(topics=[bridge.kafka_topic], payload_format="tags")
    CLIENTS.sweep(0)
    where = {"lake": str(lake), "table": "plant", "start": began, "end": began + 10_000}
    (tag,) = lakes.read([str(lake)], "tags", View(q="force", **where))["rows"]
    assert (tag["topic"], tag["number"]) == (f"{bridge.source}/Hall 1", 7.5)
    view = View(topic=(tag["topic"],), tag=(tag["tag"],), **where)
    ((series,),) = lakes.read([str(lake)], "history", view)["charts"]
    assert (set(series["mean"]), sum(series["held_ms"])) == ({7.5}, 4_000)


def downloaded(site, table, **view):
    status, headers, body = site.api.request("api/tables/csv", lake=site.lake, table=table, **view)
    assert (status, body[:3]) == (200, b"\xef\xbb\xbf"), body
    return headers, list(csv.reader(io.StringIO(body[3:].decode(), newline="")))


def test_a_download_has_local_times_and_keeps_text_as_text(site):
    topic, first = '=Küche"\r\nX-Added: 1/../', 1_792_888_200_000  # 02:30 comes twice in Berlin
    values = [-1.5, "=1+1", 'a,"b"\n' * 100, b"\xff\xd8"]
    readings = [(first + n * HOUR, topic, "@t", value) for n, value in enumerate(values)]
    readings += [(first, topic, "other", 1), (first - 1, topic, "@t", 1)]
    write_tags(site.lake / "saved", [(first + 4 * HOUR, topic, "@t", 7, "Bad"), *readings])
    view = {"topic": topic, "tag": "@t", "start": first}
    headers, (names, *rows) = downloaded(site, "saved", zone="Europe/Berlin", **view)
    assert headers["Content-Disposition"] == (
        'attachment; filename="saved-K_che-X-Added-1-t.csv"; '
        "filename*=UTF-8''saved-K%C3%BCche-X-Added-1-t.csv"
    )
    assert names == ["_time", "_local_time", "topic", "tag", "number", "text", "bytes", "quality"]
    assert [row[:4] for row in rows[:2]] == [
        [f"2026-10-25T02:30:00.000000{offset}", "2026-10-25 02:30:00", f"'{topic}", "'@t"]
        for offset in ("+02:00", "+01:00")
    ]
    assert [row[4:] for row in rows] == [
        ["-1.5", "", "", ""],
        ["", "'=1+1", "", ""],
        ["", values[2], "", ""],
        ["", "", "/9g=", ""],
        ["7", "", "", "Bad"],
    ]
    assert downloaded(site, "saved", topic="absent", tag="a")[1] == [names]
    for zone in ("Berlin", "Europe", "../UTC", "", "Mars/Base"):  # more than may run at a time
        assert "unknown time zone" in site.get("csv", "saved", zone=zone, **view)["error"]


def test_a_download_has_every_reading_exactly(site):
    numbers = range(20_000)
    columns = {
        "_time": times([START - n for n in numbers]),
        "_topic_name": ["ab"[n % 2] for n in numbers],
        "n": [2**60 + n if n else None for n in numbers],
    }
    write_deltalake(site.lake / "long", pa.table(columns))
    _, (names, *rows) = downloaded(site, "long", column="n")
    assert names[2:] == ["_topic_name", "n"]
    assert [row[2:] for row in rows] == [["ab"[n % 2], str(2**60 + n)] for n in numbers[:0:-1]]
    assert downloaded(site, "long", column="n", device="b")[1][1:] == rows[::2]


def test_a_download_writes_numbers_without_an_exponent_unless_they_are_extreme(site):
    written = ["123456789012", "-1234567890123.25", "0.00000012", "3.4028235e+38", "5e-324", "inf"]
    columns = {
        "_time": times([START + n for n in range(len(written))]),
        "double": list(map(float, written)),
        "single": pa.array([21.3, 1e10, *[None] * 4], pa.float32()),
    }
    write_deltalake(site.lake / "digits", pa.table(columns))
    _, (_, *rows) = downloaded(site, "digits", column=["double", "single"])
    assert [row[2] for row in rows] == written
    assert [row[3] for row in rows[:2]] == ["21.3", "10000000000"]


def test_a_download_that_fails_later_does_not_look_complete(monkeypatch):
    def failing(*_):
        yield b"first"
        raise UnavailableError("a file has vanished")

    async def fetch():
        settings = ConsoleSettings(discovery=DomainSettings(domain="unused"))
        async with serving(settings, "127.0.0.1:0", ["127.0.0.1"], None) as address:
            request = Api(f"http://{address}/").request
            with pytest.raises(IncompleteRead):
                await asyncio.to_thread(request, "api/tables/csv", lake="a", table="b")

    monkeypatch.setattr(routes.TableRoutes, "_csv", failing)
    asyncio.run(fetch())


def test_tables_need_a_login_and_do_not_bypass_acls(tmp_path):
    (users := tmp_path / "users").write_text("ana=a\nben=b\n")
    users.chmod(0o600)
    (client := tmp_path / "client").write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
    )
    write_deltalake(tmp_path / "t", pa.table({"_time": times([START]), "n": [1]}))
    with_acls = _console_users(users, ("--authorize", "--super-user=User:ben"))
    for options, ana, ben in (([], 403, 403), (with_acls, 403, 200)):
        given = f"--lake={tmp_path}", f"--users={users}", f"--client-config={client}"
        with console(*given, *options) as api:
            for login, status in ((None, 401), ("ana:a", ana), ("ben:b", ben)):
                for path in ("api/tables", "api/tables/history", "api/tables/csv"):
                    response = Api(api.url, login).request(
                        path, lake=tmp_path, table="t", column="n"
                    )
                    assert response[0] == status
            foreign = {"Sec-Fetch-Site": "cross-site"}
            assert Api(api.url, "ben:b").request("api/tables", foreign)[0] == 403
    assert _console_users(users, ()) == ["--table-user=*"]


def test_queries_are_limited_and_abandoned_ones_do_not_run(monkeypatch):
    def blocked(_):
        running.append(None)
        assert release.wait(DEADLINE_S)
        return {}

    async def crowd():
        def request(is_gone):
            return SimpleNamespace(user=None, is_disconnected=lambda: asyncio.sleep(0, is_gone))

        tables = routes.TableRoutes(["lake"], lambda _: True)
        gone = [False] * routes.QUERIES_MAX + [True] * routes.WAITING_MAX
        admitted = asyncio.gather(*(tables.listing(request(each)) for each in gone))
        await asyncio.sleep(0)
        with pytest.raises(UnavailableError, match="too many queries"):
            await tables.listing(request(False))
        release.set()
        await admitted
        await tables.listing(request(False))
        tables.close()

    running, release = [], Event()
    monkeypatch.setattr(routes.TableRoutes, "_listing", blocked)
    asyncio.run(crowd())
    assert len(running) == routes.QUERIES_MAX + 1


def test_an_idle_console_loads_no_table_library():
    check = "import sys, orderwire.cli.web; assert not {'pyarrow', 'deltalake'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", check], check=True)
