"""The console on a real log: names, merged partitions, filters, decoding, causes and effects."""

import json
import random
import time
from types import SimpleNamespace

import pytest
from broker_harness.persistent_topics import produce
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from google.protobuf.api_pb2 import Method
from order_harness.series import SimulatedBridge
from polling import DEADLINE_S
from web_harness.console import console

from orderwire import DeltaCausal, Fifo, Persistent, Topic
from orderwire.records.records import HEADER, Cause, RecordHeader, encode_header
from orderwire.server.broker import BrokerProcess
from orderwire.server.console import messages
from orderwire.server.console.causality import CauseSearch, read_causality
from orderwire.server.console.messages import MessageSelection, read_page
from orderwire.sync import Participant

pytestmark = pytest.mark.network
CAUSAL = DeltaCausal(lifetime_ms=60_000)
ORDERS = Topic("plant/orders", CAUSAL, durability=Persistent())
VALVES = Topic("plant/line_1", CAUSAL, durability=Persistent(), type=Method)
LEDGER = Topic("büro/ledger", CAUSAL, durability=Persistent(kafka_topic="ledger"))
BEGAN_MS = time.time_ns() // 10**6 - 100_000


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("broker")) as broker:
        settings = {"bootstrap.servers": broker.address, "log_level": 0}
        admin = AdminClient(settings)
        wide = NewTopic("wide", 20, config={"retention.ms": "123456789"})
        admin.create_topics([wide])["wide"].result(DEADLINE_S)
        producer, rng = Producer(settings), random.Random(1)
        for number in range(400):
            partition = rng.choice([0, rng.randrange(19)])
            value = json.dumps({"n": number, "big": 2**70, "unit": "°C" if number % 50 else "Öl"})
            key = f"k{number % 12}"
            producer.produce("wide", value, key, partition, timestamp=BEGAN_MS + number)
        assert producer.flush(DEADLINE_S) == 0
        options = {"brokers": broker.address, "restarted": False}
        with Participant("ana", **options) as ana, Participant("ben", **options) as ben:
            orders, at_ben = ana.writer(ORDERS), ben.reader(ORDERS, start="earliest")
            at_ana = ana.reader(VALVES, start="earliest")
            orders.write(b"open")
            at_ben.take(DEADLINE_S)
            ben.writer(VALVES).write(Method(name="opened"))
            at_ana.take(DEADLINE_S)
            ana.writer(LEDGER).write_many([b"debit", b"credit"])
        with console(f"--brokers={broker.address}") as api:
            yield SimpleNamespace(api=api, producer=producer, settings=settings)


def numbers(page):
    return [json.loads(row["value"]["text"])["n"] for row in page["rows"]]


@pytest.mark.parametrize(
    ("name", "stored"),
    [(ORDERS.name, "plant.orders"), (VALVES.name, "plant.line--5f1"), (LEDGER.name, "ledger")],
)
def test_both_names_are_accepted_and_shown(system, name, stored):
    page = system.api.get("messages", topic=name)
    assert (page["topic"], page["names"]) == (stored, [name])
    assert page == system.api.get("messages", topic=stored)
    (row,) = system.api.rows("cluster/topics", q=name)
    assert (row["topic"], row["names"]) == (stored, [name])
    assert system.api.get("messages", topic=f"{name}/absent")["unknown_topic"]


def test_settings_and_sizes(system):
    first, *rest = system.api.get("cluster/settings", topic="wide")["rows"]
    assert first == {"name": "retention.ms", "value": "123456789", "source": "topic"}
    assert {"name": "cleanup.policy", "value": "delete", "source": "default"} in rest
    rows = system.api.rows("cluster/partitions", topic="wide")
    assert all(50 * row["size"] <= row["bytes"] <= 200 * row["size"] for row in rows)
    assert system.api.rows("cluster/topics", topic="wide")[0]["bytes"] == sum(
        r["bytes"] for r in rows
    )


@pytest.mark.parametrize(
    ("filters", "wanted", "search_s"),
    [
        ({}, range(400), 60),
        ({"key": "k1"}, range(1, 400, 12), 60),
        ({"q": "öL"}, range(0, 400, 50), 60),
        ({"q": "öL", "key": "k2"}, [50, 350], 0),
    ],
)
def test_pages_of_all_partitions_hold_each_match_once(
    system, monkeypatch, filters, wanted, search_s
):
    monkeypatch.setattr(messages, "SEARCH_S", search_s)
    for first, further, cursor, edge, limit in (
        ("earliest", "offset", "newer", "after", "end"),
        ("latest", "before", "older", "before", "start"),
    ):
        pages, position = [], {"start": first}
        while not pages or pages[-1][edge] != pages[-1][limit]:
            selection = MessageSelection(topic="wide", partition="all", **filters, **position)
            pages.append(read_page(system.settings, selection))
            position = {"start": further, "cursor": pages[-1][cursor]}
        found = [n for page in pages[:: 1 if first == "earliest" else -1] for n in numbers(page)]
        assert (found if search_s else sorted(found)) == list(wanted)
        assert pages[0]["timed_out"] == (not search_s)


def test_following_the_log_returns_only_the_latest_new_records(system):
    def follow(cursor):
        return system.api.get(
            "messages", topic="new", partition="all", start="follow", cursor=cursor
        )

    def produce(values):
        for number in values:
            system.producer.produce("new", json.dumps({"n": number}), partition=0)
        assert system.producer.flush(DEADLINE_S) == 0

    produce([0])
    cursor = system.api.get("messages", topic="new", partition="all")["newer"]
    assert follow(cursor)["rows"] == []
    produce([1, 2])
    page = follow(cursor)
    assert numbers(page) == [1, 2]
    produce(range(3, 103))
    page = follow(page["newer"])
    assert (numbers(page), page["before"] - page["at"]) == (list(range(78, 103)), 75)


def test_values_are_indented_or_decoded_and_headers_are_named(system):
    (row,) = system.api.get("messages", topic="wide", partition="all", q='"n": 399')["rows"]
    assert row["decoded"]["text"].startswith(f'{{\n  "n": 399,\n  "big": {2**70},\n')
    (row,) = system.api.get("messages", topic=VALVES.name, q='"NAME":"opened"')["rows"]
    assert row["decoded"]["schema"] == "google.protobuf.Method (protobuf)"
    assert json.loads(row["decoded"]["text"])["name"] == "opened"
    assert (row["sample"]["writer"], row["sample"]["sequence"]) == ("ben", 1)
    assert [(each["topic"], each["sequence"]) for each in row["sample"]["causes"]] == [
        (ORDERS.name, 1)
    ]


def diagram(system, topic, at, **query):
    found = system.api.get("messages/causality", topic=topic, at=at, **query)
    names = [f"{each['topic']}#{each['sequence']}" for each in found["events"]]
    return names, found["focus"], sorted(map(tuple, found["edges"])), found


def test_causes_and_effects_cross_topics(system):
    chain = ["plant/orders#1", "plant/line_1#1", "büro/ledger#1"]
    for focus, topic in enumerate((ORDERS, VALVES)):
        assert diagram(system, topic.name, 0)[:3] == (chain, focus, [(0, 1), (1, 2)])
    names, focus, edges, found = diagram(system, "ledger", 1)  # only a batch's first lists causes
    assert (names, focus, edges) == ([*chain, "büro/ledger#2"], 3, [(0, 1), (1, 2), (2, 3)])
    assert [each["message"]["sample"]["writer"] for each in found["events"]] == [
        "ana",
        "ben",
        "ana",
        "ana",
    ]
    assert "plain Kafka record" in system.api.get("messages/causality", topic="wide", at=0)["error"]


def test_a_bridges_series_has_the_diagram_of_its_full_causes(tmp_path):
    def diagram_of(headers, folder):
        records = [
            {"headers": {HEADER: encode_header(each)}, "timestamp": each.stamp // 10**6}
            for each in headers
        ]
        with BrokerProcess.start(folder, tied=True) as broker:
            produce(broker.address, "log", records)
            settings = {"bootstrap.servers": broker.address}
            found = read_causality(settings, CauseSearch(topic="log", at=200), lambda *_: None)
        events = [(each["stream"], each["sequence"]) for each in found["events"]]
        return events, found["focus"], found["edges"]

    bridge = SimulatedBridge(random.Random(1), fault_ratio=0)
    full = bridge.with_all_causes()
    assert bridge.log[200] != full[200]
    assert diagram_of(bridge.log, tmp_path / "a") == diagram_of(full, tmp_path / "b")


def test_a_stream_is_traced_across_its_partitions(system):
    spread, notes = (
        Topic(f"spread/{n}", Fifo(), durability=Persistent(partitions=4)) for n in "ab"
    )
    with Participant("cy", brokers=system.settings["bootstrap.servers"]) as cy:
        writer, other = cy.writer(spread), cy.writer(notes)
        other.write(b"before", key="x")
        writer.write_many([b"%d" % n for n in range(1, 41)], keys=[f"k{n}" for n in range(1, 41)])
        other.write(b"after", key="y")
    rows = [system.api.get("messages", topic=spread.name, partition=p)["rows"] for p in range(4)]
    for row in (each[at] for each in rows for at in (0, -1)):
        n = row["sample"]["sequence"]
        names, *_ = diagram(system, spread.name, row["offset"], partition=row["partition"])
        own = [f"spread/a#{each}" for each in (n - 1, n, n + 1) if 1 <= each <= 40]
        assert sorted(names) == sorted(["spread/b#1", *own, "spread/b#2"])
        assert (names[0], names[-1]) == ("spread/b#1", "spread/b#2")


def test_a_distant_effect_is_found_without_reading_the_whole_log(system):
    def append(topic, stream, sequence, time_ms, *causes):
        stamp = (BEGAN_MS + time_ms) * 10**6
        header = RecordHeader(1, stream, sequence, topic, topic, topic, stamp, causes)
        headers = [(HEADER, encode_header(header))]
        system.producer.produce(topic, b"", None, 0, timestamp=BEGAN_MS + time_ms, headers=headers)
        return Cause(stream, sequence, topic, stamp)

    deleted = Cause(9, 5, "gone", BEGAN_MS * 10**6)
    earlier, focus = append("asked", 1, 1, 1), append("asked", 1, 2, 2, deleted)
    for sequence in range(1, 30_000):
        append("answered", 2, sequence, sequence, focus if sequence >= 21_007 else earlier)
    assert system.producer.flush(DEADLINE_S) == 0
    names, _, _, found = diagram(system, "asked", 1, seconds=0)
    assert names == ["gone#5", "asked#1", "asked#2", "answered#21007"]
    assert (found["events"][0]["message"], found["unread"] > 29_000) == (None, True)
    names, *_ = diagram(system, "answered", 21_006, seconds=0)
    assert names == ["asked#2", "answered#21006", "answered#21007", "answered#21008"]
