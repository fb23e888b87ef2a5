"""Enrolled robots keep their logins, ACLs, topics and spools. See `capture_fleet.py`."""

import contextlib
import time

import pytest
import released
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.cluster_client import delivery_error
from broker_harness.status import source_when
from confluent_kafka import KafkaError, Producer
from lake_harness.recorders import totals
from polling import DEADLINE_S
from release_harness import fleet
from view_cluster import until

from orderwire.pipeline import Lake, find_gaps

pytestmark = pytest.mark.network


@pytest.fixture(scope="module", params=released.releases_with("enrolled"))
def deployment(request, tmp_path_factory):
    folder = fleet.unpack_enrolled(tmp_path_factory.mktemp("enrolled"), request.param)
    with contextlib.chdir(folder):
        broker = fleet.start_secured_broker()
    with broker:
        yield folder, broker.address


@pytest.fixture
def brokers(deployment, monkeypatch):
    monkeypatch.chdir(deployment[0])
    return deployment[1]


def producer_of(name, brokers, **settings):
    login = fleet.read_properties(f"{name}.properties")
    return Producer({"bootstrap.servers": brokers, "log_level": 0, **login, **settings})


def test_a_robot_uploads_its_backlog_and_its_table_continues(brokers):
    fleet.drive_enrolled(brokers, "r1", [])
    fleet.ingest_enrolled(brokers)  # before any write, which would store the schema again
    assert Lake("lake").rows("text") == 9
    fleet.drive_enrolled(brokers, "r1", [6])
    fleet.ingest_enrolled(brokers)
    rows = Lake("lake").read_arrow("text").to_pylist()
    assert sorted((row["_robot"], row["_topic_name"], int(row["data"])) for row in rows) == [
        (robot, f"{robot}/text", number)
        for robot, count in (("fleet/r1", 7), ("fleet/r2", 3))
        for number in range(count)
    ]
    report = find_gaps(Lake("lake"))
    assert (totals(report), [*report.gaps]) == ((10, 0, 0, 0), [])
    assert all(each.has_status for each in report.coverage)


@pytest.mark.parametrize("kind", ["orderwire_source", "_orderwire_status", "_orderwire_schemas"])
def test_a_robot_cannot_write_to_the_topics_of_another(kind, brokers):
    producer, topic = producer_of("r1", brokers), f"{kind}.fleet.r2"
    error = delivery_error(producer, topic, DEADLINE_S, key="k", value="x", partition=0)
    assert error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED


def test_a_revoked_robot_stays_revoked(brokers):
    errors = []
    producer = producer_of("r2", brokers, error_cb=lambda error: errors.append(error.code()))
    until(lambda: producer.poll(0.1) >= 0 and KafkaError._AUTHENTICATION in errors)
    operator = ("--bootstrap", brokers, fleet.ADMIN)
    assert released.run("fleet", "revoke", "fleet/r2", *operator)[0]["had_login"] is False


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("deployment", ["0.5.0"], indirect=True)  # later enrolments grant it
def test_a_robot_gets_the_right_to_read_its_requests_with_the_first_fetch(brokers, tmp_path):
    options = ["--prefix=fleet/r1", "--kafka-topic=orderwire_source.fleet.r1", "--keep=camera"]
    options += [f"--brokers={brokers}", "--client-config=r1.properties", "--durability=persistent"]
    with contextlib.ExitStack() as stack:
        server = Mosquitto(stack, tmp_path)
        options += [f"--url={server.url}", f"--spool={tmp_path / 'spool'}"]
        bridge = Bridge(stack, tmp_path, "mqtt", *options, env={"XDG_STATE_HOME": str(tmp_path)})
        bridge.wait_for("connected to").wait_for("needs this bridge to have Read")
        server.publish("camera", lines=range(3))
        until(lambda: bridge.count("in", "kept") == 3)
        admin = fleet.read_properties(fleet.ADMIN.partition("=")[2])
        source_when(brokers, "fleet/r1", lambda source: source.runs[-1].ring, admin)
        window = "--start=0", f"--end={time.time_ns() // 10**6 + 1}", "--wait"
        (result,) = released.run(
            "fleet", "fetch", "fleet/r1", *window, "--bootstrap", brokers, fleet.ADMIN
        )
    assert (result["samples"], result["complete"]) == (3, True)
