"""`orderwire web` over HTTP: its guards, and what it reads from a real broker."""

import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from certificates import Authority
from click.testing import CliRunner
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S
from view_cluster import until
from web_harness.console import Api, console

from orderwire.cli.main import main
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.clients.connection import KafkaConnection
from orderwire.kafka.clients.groups import fetch_commits
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.offset_fetch import (
    OffsetFetchResponse,
    OffsetFetchResponsePartition,
    OffsetFetchResponseTopic,
)
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.logins import FAILURES_MAX

pytestmark = pytest.mark.network
HUGE = bytes(range(256)) * 3_000
BEGAN_MS = time.time_ns() // 1_000_000


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("broker")) as process:
        admin = AdminClient({"bootstrap.servers": process.address})
        admin.create_topics([NewTopic("t", 3)])["t"].result(DEADLINE_S)
        producer = Producer({"bootstrap.servers": process.address})
        for number in range(60):
            producer.produce("t", b"%d" % number, partition=0, timestamp=BEGAN_MS + 10 * number)
        producer.produce("t", HUGE, b"\xff", 1, headers=[("a", "é"), ("a", None)])
        producer.produce("t", None, b"gone", 1)
        producer.produce("t", "x" + "é" * 20_000, None, 1)
        assert producer.flush(DEADLINE_S) == 0
        yield process.address


@pytest.fixture(scope="module")
def api(broker):
    with console(f"--brokers={broker}", "--allow-host=proxy.example") as served:
        yield served


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--listen=0.0.0.0:0", "requires TLS and a login"),
        ("--listen=0.0.0.0:0 --insecure --users=FILE", "requires TLS and a login"),
        ("--listen=0.0.0.0:0 --https-cert=FILE --https-key=FILE", "requires TLS and a login"),
        ("--listen=0.0.0.0:0 --https-cert=FILE --https-key=FILE --users=FILE", "--allow-host"),
        ("--listen=127.0.0.1:0 --https-cert=FILE --https-key=FILE", "PEM format"),
        ("--https-cert=FILE", "together"),
        ("--allow-host=name:80", "without scheme or port"),
        ("--member=ana", "NAME=HOST:PORT"),
    ],
)
def test_unsafe_or_invalid_options_are_refused(tmp_path, options, message):
    (users := tmp_path / "users").touch(0o600)
    users.write_text("ana=secret\n")
    result = CliRunner().invoke(main, ["web", *options.replace("FILE", str(users)).split()])
    assert (result.exit_code, message in result.stderr) == (2, True), result.output


def test_foreign_hosts_sites_and_writes_are_refused(api):
    for host, status in {
        "localhost:1": 200,
        "proxy.example": 200,
        "evil.example": 421,
        "[": 421,
    }.items():
        assert api.request("", {"Host": host})[0] == status
    assert api.request("api/live", {"Sec-Fetch-Site": "cross-site"})[0] == 403
    assert api.request("api/live", method="POST")[0] == 405
    for path in ("", "plotly.js", "static/console.js", "missing"):
        policy = api.request(path)[1]["Content-Security-Policy"]
        assert policy.startswith("default-src 'none'; script-src 'self';")
        assert "unsafe" not in policy
    assert "invalid request" in api.get("audit", source=__file__)["error"]


def test_tls_login_and_throttling(tmp_path):
    cert, key = (ca := Authority(tmp_path, "web")).issue("web")
    (users := tmp_path / "users").touch(0o600)
    users.write_text("ana=sé:cret\n")
    tls = ssl.create_default_context(cafile=ca.ca)
    with console(f"--https-cert={cert}", f"--https-key={key}", f"--users={users}") as served:

        def status(login):
            return Api(served.url, login, tls).request("api/audit/sources")[0]

        assert served.url.startswith("https://")
        assert [status(each) for each in (None, "ana:sé:cret", "ben:")] == [401, 200, 401]
        assert 429 in [status("ana:wrong") for _ in range(2 * FAILURES_MAX + 1)]


def test_tables_are_filtered_sorted_and_paged(api):
    rows = api.rows("cluster/partitions", topic="t", sort="-end")
    assert [(r["partition"], r["end"], r["state"]) for r in rows] == [
        (0, 60, "in sync"),
        (1, 3, "in sync"),
        (2, 0, "in sync"),
    ]
    page = api.get("cluster/partitions", topic="t", size=2, page=9)
    assert (page["total"], page["page"], len(page["rows"])) == (3, 1, 1)
    assert api.get("cluster/partitions", q="nothing")["total"] == 0
    assert api.get("cluster/partitions", problems="true")["total"] == 0
    assert "size" in api.get("cluster/partitions", size=0)["error"]


def test_messages_by_position_leave_no_group_or_topic(api, broker):
    def offsets(**query):
        return [row["offset"] for row in api.get("messages", topic="t", **query)["rows"]]

    assert offsets() == list(range(35, 60))
    assert offsets(start="earliest") == list(range(25))
    assert offsets(start="before", at=3) == [0, 1, 2]
    assert offsets(start="offset", at=58) == offsets(start="time", at=BEGAN_MS + 571) == [58, 59]
    assert offsets(start="offset", at=99) == offsets(partition=2) == []
    assert "no partition 3" in api.get("messages", topic="t", partition=3)["error"]
    assert "Unknown topic" in api.get("messages", topic="absent")["error"]
    admin = AdminClient({"bootstrap.servers": broker})
    assert "absent" not in admin.list_topics(timeout=DEADLINE_S).topics
    groups = admin.list_consumer_groups().result(DEADLINE_S).valid
    assert "orderwire-console" not in [group.group_id for group in groups]


def test_binary_huge_and_null_payloads(api):
    huge, tombstone, text = api.get("messages", topic="t", partition=1)["rows"]
    assert huge["value"] == {"size": len(HUGE), "shown": 16_384, "hex": HUGE[:16_384].hex()}
    assert (huge["key"]["hex"], huge["headers"][0][1]["text"]) == ("ff", "é")
    assert huge["headers"][1] == ["a", None]
    assert (tombstone["key"]["text"], tombstone["value"]) == ("gone", None)
    assert text["value"]["text"] == "x" + "é" * 8_191  # cut inside a character
    _, headers, body = api.request("api/messages/value", topic="t", partition=1, at=0)
    assert (body, headers["Content-Disposition"]) == (HUGE, "attachment")


def test_offsets_are_requested_in_a_pipeline_and_refused_groups_are_marked():
    def serve(peer):
        with peer, peer.makefile("rb") as requests:
            while frame := requests.read(int.from_bytes(requests.read(4))):
                number = int(api.decode_request(memoryview(frame), 10, 2)[0].group_id)
                topics = [OffsetFetchResponseTopic("t", [OffsetFetchResponsePartition(0, number)])]
                error = ErrorCode.NOT_COORDINATOR if number % 2 else ErrorCode.NONE
                body = bytes(4) + api.encode_response(OffsetFetchResponse(0, topics, error), 2)
                peer.sendall(len(body).to_bytes(4) + body)

    api = API_BY_KEY[ApiKey.OFFSET_FETCH]
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: serve(server.accept()[0]))
        with closing(KafkaConnection({}, *server.getsockname())) as connection:
            responses = list(fetch_commits(connection, [str(each) for each in range(120)]))
    found = {
        group: {partition: commit.offset for partition, commit in commits.items()}
        for group, error_code, commits in responses
        if not error_code
    }
    assert found == {str(each): {("t", 0): each} for each in range(0, 120, 2)}


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_consumer_lag(api, broker, protocol):
    settings = {"group.id": protocol, "group.protocol": protocol, "enable.auto.commit": False}
    with Consumer({"bootstrap.servers": broker, "client.id": "c1", **settings}) as consumer:
        consumer.subscribe(["t"])
        until(lambda: [consumer.poll(0.1), consumer.assignment()][1])
        consumer.commit(offsets=[TopicPartition("t", 0, 45)], asynchronous=False)
        (group,) = api.rows("cluster/groups", lambda rows: rows and rows[0]["lag"], group=protocol)
        assert (group["protocol"], group["members"], group["lag"]) == (protocol, 1, 15)
        rows = api.rows("cluster/positions", lambda rows: len(rows) == 3, group=protocol)
        assert [(r["lag"], r["member"][:2]) for r in rows] == [
            (15, "c1"),
            (None, "c1"),
            (None, "c1"),
        ]
