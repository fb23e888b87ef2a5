"""The console of `orderwire up`, and the console's files in the wheel."""

import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import psutil
from broker_harness.monitoring import Scrape
from certificates import Authority
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from polling import DEADLINE_S
from view_cluster import until
from web_harness.console import Api, serving

from orderwire import Fifo, Persistent, SelectiveTotal, Topic
from orderwire.server.console.app import STATIC
from orderwire.sync import Participant


def test_a_cluster_with_total_order_and_a_failed_broker(tmp_path):
    options = "--listen=127.0.0.1:0", "--web=127.0.0.1:0", "--replicas=2", f"--data={tmp_path}"
    with serving("up", *options) as up, Participant("ana", address=up["address"]) as ana:
        api, topic = Api(up["web"]), Topic("t", SelectiveTotal())
        reader, writer = ana.reader(topic), ana.writer(topic)
        writer.wait_matched(timeout_s=DEADLINE_S)
        api.get("messages/live", topic="t")
        until(lambda: writer._inner._tap)
        writer.write(b"one")
        writer.write_many([b"two", b"three"])
        assert reader.take(DEADLINE_S).data == b"one"
        api.rows("live/endpoints", lambda rows: [row["samples"] for row in rows] == [3, 3])
        api.rows("messages/live", lambda rows: len(rows) == 3, topic="t")

        admin = AdminClient({"bootstrap.servers": up["address"], "log_level": 0})
        admin.create_topics([NewTopic("log", 2, 2)])["log"].result(DEADLINE_S)
        del admin
        api.rows(
            "cluster/partitions", lambda rows: [len(r["isr"]) for r in rows] == [2, 2], topic="log"
        )
        running = psutil.process_iter(["cmdline"])  # which is None for a process that has ended
        data = f"--data={tmp_path}/broker-1"
        (broker,) = (each for each in running if data in (each.info["cmdline"] or ()))
        broker.suspend()
        try:
            api.rows("cluster/brokers", lambda rows: [r["state"] for r in rows] == ["up", "down"])
            rows = api.rows(
                "cluster/partitions", lambda rows: all(r["leader"] == 0 for r in rows), topic="log"
            )
            assert {(row["state"], *row["behind"]) for row in rows} == {("under-replicated", 1)}
        finally:
            broker.resume()


def test_a_secured_deployment_passes_each_login_to_the_brokers(tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    cert, key = (ca := Authority(tmp_path, "plant")).issue("up")
    (users := tmp_path / "users").touch(0o600)
    users.write_text("guest=two\nroot=one\n")
    options = [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca.ca}", f"--users={users}"]
    options += ["--broker-option=--authorize", "--broker-option=--super-user=User:root"]
    options += ["--listen=127.0.0.1:0", "--http=127.0.0.1:0", f"--data={tmp_path / 'data'}"]
    options += ["--web-option=--follow=root=**", "--web-option=--follow=kept/*"]
    with (
        socket.create_server(("127.0.0.1", 0)) as busy,
        serving("up", *options, f"--web=127.0.0.1:{busy.getsockname()[1]}") as up,
        Participant("ana", address=up["address"], credentials=ca.credentials("ana")) as ana,
    ):
        login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "root", "sasl.password": "one"}
        tls = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(ca.ca)}
        admin = AdminClient({"bootstrap.servers": up["address"], **login, **tls})
        admin.create_topics([NewTopic("private", 1)])["private"].result(DEADLINE_S)
        grants = [
            AclBinding(
                ResourceType.TOPIC,
                name,
                ResourcePatternType.LITERAL,
                "User:guest",
                "*",
                operation,
                AclPermissionType.ALLOW,
            )
            for name, operation in (
                ("kept.open", AclOperation.READ),
                ("kept.closed", AclOperation.DESCRIBE),
            )
        ]
        assert [each.result(DEADLINE_S) for each in admin.create_acls(grants).values()] == [
            None,
            None,
        ]
        del admin
        root, guest = Api(up["web"], "root:one"), Api(up["web"], "guest:two")
        assert Api(up["web"]).request("api/cluster")[0] == 401
        assert root.rows("cluster/topics", topic="private")
        assert root.get("messages", topic="private")["rows"] == []
        assert guest.get("cluster/topics", topic="private")["rows"] == []
        assert "authorization failed" in guest.get("messages", topic="private")["error"]
        assert "error" in guest.get("audit", source="private")
        ana.writer(Topic("t", Fifo())).write(b"x")
        root.rows("live/endpoints", lambda rows: [row["samples"] for row in rows] == [1])

        assert "--follow" in guest.get("messages/live", topic="t")["error"]
        assert "rows" in root.get("messages/live", topic="t")
        secured = {"credentials": ca.credentials("ben"), "broker_config": login | tls}
        with Participant("ben", address=up["address"], **secured) as ben:
            for name in ("kept/closed", "kept/open", "kept/closed"):
                ben.writer(Topic(name, Fifo(), durability=Persistent())).write(name.encode())
            until(lambda: guest.get("messages/live", topic="kept/*")["persistent"])
            assert guest.get("messages/live", topic="kept/*")["rows"] == []
            assert root.rows("fleet/sources", source="ben")
            assert guest.get("fleet/sources")["rows"] == []
            until(lambda: Scrape(up["http"])("fleet_source_up", source="ben") == 1)
        assert "authorization failed" in guest.get("messages", topic="kept/closed")["error"]
        for api, readable in ((root, [True, True, True]), (guest, [False, True])):
            events = api.get("messages/causality", topic="kept/open", at=0)["events"]
            assert [each["message"] is not None for each in events] == readable
        root.rows("cluster/topics", lambda rows: rows and rows[0]["bytes"], topic="kept.open")
        assert "Describe permission" in guest.get("cluster")["bytes_error"]


def test_up_continues_without_a_console_that_cannot_start(tmp_path, monkeypatch):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    options = "--listen=127.0.0.1:0", "--web=127.0.0.1:0", "--web-option=--member=invalid"
    with serving("up", *options, f"--data={tmp_path}") as up:
        assert up["web"] is None
        assert (
            AdminClient({"bootstrap.servers": up["address"]})
            .list_topics(timeout=DEADLINE_S)
            .brokers
        )


def test_the_wheel_ships_the_static_files(tmp_path):
    build = [
        sys.executable,
        "-m",
        "hatchling",
        "build",
        "-t",
        "wheel",
        "--no-hooks",
        "-d",
        tmp_path,
    ]
    subprocess.run(build, cwd=Path(__file__).parents[3], check=True, capture_output=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        shipped = {Path(name).name for name in wheel.namelist() if "/console/static/" in name}
    assert shipped == {path.name for path in STATIC.iterdir()}
