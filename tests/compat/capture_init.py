"""The parts of `capture.py` for the folders of `orderwire init`, whose settings are unedited."""

import contextlib

from confluent_kafka import admin
from namespaces import network
from polling import DEADLINE_S
from process_harness.set_ups import orderwire
from release_harness import fleet, init_folders
from release_harness.init_folders import running_up, until, wait_for_rows
from released import remove_logs, results


def init_plant(folder):
    """A plant whose table has the readings 70 and 95 of `plant/boiler`, and its spool 80."""
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        mosquitto = init_folders.start_mosquitto(stack, folder.parent)
        orderwire("init", "plant", folder, "--url", init_folders.MQTT_URL)
        with running_up(host, folder):
            init_folders.publish_celsius(mosquitto, 70, 95)
            wait_for_rows(folder, "plant", 2)
            _keep_records()
        bridge = init_folders.start_bridge(stack, folder)
        init_folders.publish_celsius(mosquitto, 80)
        until(lambda: bridge.count("in") == 1 and bridge.metric("unstored_messages") == 0)
        assert bridge.stop() == 0
    remove_logs(folder / "data")
    return {}


def init_fleet(folder):
    """A server, its robot `fleet/r1`, and the unused enrolment of `fleet/r2`.

    The tables have the messages 1 and 2 of `/text` and 1 of `/alarm`. The spool has 3 of `/text`.
    """
    server = folder / "server"
    folder.mkdir()
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        orderwire("init", "server", server, "--host=127.0.0.1")
        with running_up(host, server):
            used = folder.parent / "r1.enrolment"
            orderwire("fleet", "enrol", "fleet/r1", used, "--server", server)
            orderwire("fleet", "enrol", "fleet/r2", folder / "r2.enrolment", "--server", server)
            orderwire("init", "robot", folder / "robot", "--enrolment", used)
            robot = init_folders.Robot(stack, host, folder / "robot")
            for name, number in ("text", 1), ("text", 2), ("alarm", 1):
                robot.publish(name, number)
            wait_for_rows(server, "text", 2)
            wait_for_rows(server, "alarm", 1)
            _keep_records(**fleet.read_properties(server / "admin.properties"))
        robot.publish("text", 3)
        assert robot.bridge.stop() == 0
    remove_logs(server / "data")
    return {}


def _keep_records(**login):
    """Otherwise the log's records would expire a week after the capture."""
    client = admin.AdminClient({"bootstrap.servers": "127.0.0.1:9092", **login})
    entry = admin.ConfigEntry(
        "retention.ms", "-1", incremental_operation=admin.AlterConfigOpType.SET
    )
    topics = [name for name in client.list_topics(timeout=DEADLINE_S).topics if name[0] != "_"]
    changes = [admin.ConfigResource("TOPIC", name, incremental_configs=[entry]) for name in topics]
    results(client.incremental_alter_configs(changes))


PARTS = (init_plant, init_fleet)
