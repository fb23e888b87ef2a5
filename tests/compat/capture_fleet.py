"""The parts of `capture.py` for accounts, device payloads, enrolment, bridges and definitions."""

import contextlib
import json
from pathlib import Path

from bridge_harness import released_bridges
from bridge_harness.released_robots import publish_dds, start_broker
from confluent_kafka import Producer
from lake_harness.recorders import at
from lake_harness.robots import Robots
from loopback import free_members
from namespaces import network
from polling import DEADLINE_S
from release_harness import fleet
from released import lake_digests, run, spark_commands
from view_cluster import until

from orderwire import Schema
from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.records.schemas.verification import definition_hash
from orderwire.records.status.records import Drop


def account(folder):
    """A log with status records, and a lake of each kind with the account of `plant/r1`.

    Of its samples 1 to 205, the even ones below 200 are lost, 200 is not JSON, and 202 to 205 are
    pending. It has dropped 7 more. No lake has seen `plant/r2`, which has lost two of its four.
    """
    with start_broker(folder / "broker") as broker:
        first = fleet.recorder(broker.address, "r1", 1)
        first.write(*range(1, 200, 2))  # too many holes for the commit record, so they get a file
        for name in fleet.ACCOUNT_LAKES:
            fleet.ingest_account(broker.address, folder, name)
        first.write(200, value="{")
        first.write(201)
        first.announce(205, 201, drops=[Drop("", "queue", at(0), at(1), 7)])
        for name in fleet.ACCOUNT_LAKES:
            fleet.ingest_account(broker.address, folder, name)
        second = fleet.recorder(broker.address, "r2", 2)
        second.write(1, 2)
        second.announce(4, state="stopped", drops=[Drop("", "queue", at(2), at(3), 5)])
    return {name: fleet.reported_gaps(folder / name) for name in fleet.ACCOUNT_LAKES}


def devices(folder):
    """A table that remembers a decimal comma, a character set, a time zone and `--bad-fields`."""
    record = '{"id": 1, "heat": "1.234,5", "at": "2026-07-01T12:00:00", "unit": "°C"}'
    options = ("--lake", folder / "lake", "--topic=devices", "--table=devices")
    options += ("--schema=id long, heat double, at timestamp", "--decimal-comma")
    options += ("--charset=cp1252", "--time-zone=Europe/Berlin", "--bad-fields=null")
    with start_broker(folder / "broker") as broker, spark_commands() as run_on_spark:
        producer = Producer({"bootstrap.servers": broker.address})
        producer.produce("devices", record.encode("cp1252"))
        assert producer.flush(DEADLINE_S) == 0
        run_on_spark("ingest", "--bootstrap", broker.address, *options)
    return {"lake": lake_digests(Lake(folder / "lake"))}


def enrolled(folder):
    """A broker with TLS and ACLs, a lake, and the logins and spools of two enrolled robots.

    The lake has the samples 0 to 2 of both. The log also has 3 of `fleet/r1`, and its spool has 4
    and 5. `fleet/r2` is revoked.
    """
    users = folder.parent / "users"
    users.touch(0o600)
    users.write_text("admin=admin-password\n")
    folder.mkdir()
    with contextlib.chdir(folder):
        main(["certs", "keys", "server"], standalone_mode=False)
        Path("admin.properties").touch(0o600)
        Path("admin.properties").write_text(
            "security.protocol=SASL_SSL\nssl.ca.location=keys/ca.pem\n"
            "sasl.mechanism=SCRAM-SHA-256\nsasl.username=admin\nsasl.password=admin-password\n"
        )
        with fleet.start_secured_broker(f"--users={users}") as broker:
            operator = ("--bootstrap", broker.address, fleet.ADMIN)
            for name in ("r1", "r2"):
                run("fleet", "enrol", f"fleet/{name}", f"{name}.properties", *operator)
                fleet.drive_enrolled(broker.address, name, range(3))
            fleet.ingest_enrolled(broker.address)
            fleet.drive_enrolled(broker.address, "r1", [3])
            run("fleet", "revoke", "fleet/r2", *operator)
        with fleet.enrolled_robot(free_members("away")["away"], "r1", [4, 5]) as robot:
            robot.flush_spool(DEADLINE_S)
    return {"lake": lake_digests(Lake(folder / "lake"))}


def bridges(folder):
    """The state directories of two bridges that never reached a log, and stopped in order.

    `ros2` has the samples 1 to 3, 6 and 7 of a DDS writer. `mqtt` has the messages 0, 1 and 4 of a
    Sparkplug node. The result has each bridge's name, and the id of the MQTT session.
    """
    folder.mkdir()
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        ros2 = released_bridges.start_ros2(stack, folder.parent / "ros2")
        publish_dds(stack, host, ros2, [1, 2, 3, 6, 7])
        server, mqtt = released_bridges.start_mqtt(stack, folder.parent / "mqtt")
        released_bridges.publish_sparkplug(server, mqtt, folder.parent, [0, 1, 4])
        for bridge in (ros2, mqtt):
            until(lambda bridge=bridge: bridge.metric("dropped_messages_total") == 2)
            assert bridge.stop() == 1
    found = {}
    for kind in ("ros2", "mqtt"):
        (name,) = (folder.parent / kind).rename(folder / kind).glob("names/*")
        found[kind] = name.read_text()
    (session,) = folder.glob("mqtt/mqtt-sessions/*.json")
    return found | {"session": json.loads(session.read_text())["client_id"]}


def definitions(folder):
    """A lake with two dead letters, whose samples a bridge stored before it had their definition.

    The log has since got the definition for the first, which names it by its hash. The second has
    a ticket that is still open. The result has the robots' Kafka topics.
    """
    schema, undefined = fleet.LATE_SCHEMA, Schema(fleet.LATE_SCHEMA.name, "cdr")
    with start_broker(folder / "broker") as broker:
        robots = Robots(broker.address, folder / "lake")
        for heat, identity in (60, definition_hash(schema)), (70, fleet.LATE_TICKET):
            robots.log("r1", undefined, schema.encode({"heat": heat}), identity)
        assert robots.ingest() == {"state_dead_letters": 2}
        topic = robots.topics["r1"]
        fleet.define_late(broker.address, topic, definition_hash(schema))
    return {"topics": [*robots.topics.values()]}


PARTS = (account, devices, enrolled, bridges, definitions)
