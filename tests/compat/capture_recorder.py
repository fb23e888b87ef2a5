"""The parts of `capture.py` for the path from a robot to its table. Some need root."""

import asyncio
import contextlib
import json
import multiprocessing
import os
import shutil
import signal
import time
from unittest import mock

import released
from bridge_harness import released_robots as robots
from bridge_harness.released_robots import start_broker
from broker_harness.corruption import flip
from broker_harness.persistent_topics import answer_requests, consume
from confluent_kafka import Producer
from lake_harness.inline_spark import inline_spark
from namespaces import network
from polling import DEADLINE_S
from process_harness.local_hosts import ADDRESS, LocalHosts
from public_interface import json_keys
from released import lake_digests, run, run_inline
from view_cluster import until

from orderwire import DeltaCausal, Fifo, Position, sync
from orderwire.pipeline import Lake, TopicSource, ingest_fleet
from orderwire.pipeline.ingestion.fleet.table import FleetTable


def _record_through_an_outage(folder, early_copy):
    broker = start_broker(folder / "broker")
    with sync.Participant("robot", brokers=broker.address, spool=folder / "spool") as robot:
        writers = robots.spool_writers(robot)
        robots.write_rounds(writers, range(5))
        robot.flush(DEADLINE_S)
        broker.stop()
        for number in range(5, 20):
            robots.write_rounds(writers, [number])
            robot.flush_spool(DEADLINE_S)
            if number == 7:
                time.sleep(1)
                shutil.copytree(folder / "spool", early_copy)
        if folder.name == "killed":
            os.kill(os.getpid(), signal.SIGKILL)


def _upload(spool, data):
    """Upload a spool, and return the records of the log."""
    with start_broker(data) as broker:
        with sync.Participant("robot", brokers=broker.address, spool=spool) as robot:
            robot.flush(DEADLINE_S)
        return released.log_content(broker.address)


def spool(folder):
    """The spool and the log of a participant that was `closed`, and of one that was `killed`.

    Each spool has the rounds 5 to 19. Its log has 0 to 7, as if three acknowledgements were lost.
    The result has the records of each log after this release's own upload.
    """
    logs = {}
    for ending in ("closed", "killed"):
        stored, scratch = folder / ending, folder.parent / ending
        robot = multiprocessing.get_context("spawn").Process(
            target=_record_through_an_outage, args=(stored, scratch / "early")
        )
        robot.start()
        robot.join()
        assert robot.exitcode == (0 if ending == "closed" else -signal.SIGKILL)
        _upload(scratch / "early", stored / "broker")
        shutil.copytree(stored, scratch, dirs_exist_ok=True)
        logs[ending] = _upload(scratch / "spool", scratch / "broker")
    return logs


def dds_spool(folder):
    """The spool of a killed ROS 2 bridge that never reached a log, and missed samples 4 and 5."""
    progress = folder / "dds-writers.json"
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        bridge = robots.bridge_ros2(stack, host, folder, "127.0.0.1:9092", [1, 2, 3, 6, 7])
        until(lambda: [*json.loads(progress.read_text())["writers"].values()] == [["rt/text", 7]])
        bridge.kill()
    return {}


def shared(folder):
    """Two robots' topics in one Kafka topic, and a position after four of `fleet/r1/status`."""
    with start_broker(folder) as broker:
        for name in ("r1", "r2"):
            robots.drive(broker.address, name, range(6))
        with sync.Participant("ana", brokers=broker.address) as ana:
            reader = ana.reader("fleet/r1/status", order=Fifo(), start=Position("status"))
            for _ in range(4):
                reader.take(DEADLINE_S)
            reader.commit()
    return {}


def fleet(folder):
    """A log with the numbers 0 to 5 of two robots, and two lakes.

    `lake` has all of them, from two batches. In `interrupted`, the second batch ended after its
    first commit.
    """
    spark = inline_spark()
    append, commits = FleetTable.append, []

    def append_once(*arguments, **options):
        if commits:
            raise KeyboardInterrupt
        commits.append(append(*arguments, **options))

    with start_broker(folder / "broker") as broker:
        source = ("--bootstrap", broker.address)
        for name in ("r1", "r2"):
            robots.drive(broker.address, name, range(3))
        log = TopicSource(bootstrap=broker.address)
        ingest_fleet(spark, log, Lake(folder / "lake"), topics="fleet/**")
        shutil.copytree(folder / "lake", folder / "interrupted")
        for name in ("r1", "r2"):
            robots.drive(broker.address, name, range(3, 6))
        with (
            mock.patch.object(FleetTable, "append", append_once),
            contextlib.suppress(KeyboardInterrupt),
        ):
            ingest_fleet(spark, log, Lake(folder / "interrupted"), topics="fleet/**")
        printed = run_inline("ingest", *source, "--lake", folder / "lake", *robots.FLEET_INGEST)
    return {"lake": lake_digests(Lake(folder / "lake")), "ingest": sorted(json_keys(printed))}


def migrated(folder):
    """The fixture `fleet` of 0.4.0, whose interrupted batch this release has finished."""
    old = released.unpack("fleet", folder.parent, "0.4.0")
    folder.mkdir()
    (old / "broker").rename(folder / "broker")
    lake = (old / "interrupted").rename(folder / "lake")
    with start_broker(folder / "broker") as broker:
        options = ("--bootstrap", broker.address, "--lake", lake, *robots.FLEET_INGEST)
        printed = run_inline("ingest", *options)
    return {"lake": lake_digests(Lake(lake)), "ingest": sorted(json_keys(printed))}


def upserts(folder):
    """Two upserted tables, whose next records only their indexes can rank.

    In `stock`, partition 0 has written the keys `a` and `c` and deleted `b`, at time 2,000. `jobs`
    has an answer whose request has not reached the log; the result has that record.
    """
    with start_broker(folder.parent / "complete") as broker:
        asyncio.run(answer_requests(broker.address, "jobs", DeltaCausal(lifetime_ms=60_000)))
        answer, request = sorted(consume(broker.address, "jobs"), key=lambda each: each.value())
    printed = []
    with start_broker(folder / "broker") as broker, released.spark_commands() as run_on_spark:
        source = ("--bootstrap", broker.address)
        run("topic", "create", "stock", "--partitions=2", *source)
        producer = Producer({"bootstrap.servers": broker.address})
        producer.produce("jobs", **released.fields(answer))
        for key, value in [*((key, '{"count": 1}') for key in "abc"), ("b", None)]:
            producer.produce("stock", value, key, 0, timestamp=2_000)
        assert producer.flush(DEADLINE_S) == 0
        for name in ("stock", "jobs"):
            target = ("--lake", folder / "lake", f"--topic={name}", f"--table={name}")
            printed += run_on_spark("ingest", *source, *target, "--upsert", "--rows-max=3")
    return {
        "lake": lake_digests(Lake(folder / "lake")),
        "ingest": sorted(json_keys(printed)),
        "request": repr(released.fields(request)),
    }


def repaired(folder):
    """Five records per topic. Offset 2 was corrupt: only `skipped` has accepted that loss."""
    with start_broker(folder) as broker:
        for topic in ("skipped", "lost"):
            for number in range(5):
                released.produce_json(broker.address, topic, (None, f"{topic} {number}"))
    for segment in folder.glob("topics/*/0/*.log"):
        if (position := segment.read_bytes().find(b' 2"')) >= 0:
            flip(segment, position)
    printed = run("log", "repair", "--data", folder, "--topic=skipped")
    with start_broker(folder) as broker:
        consume(broker.address, "lost")  # the broker finds the corruption when it reads
        until(lambda: len([*folder.glob("topics/*/0/holes")]) == 2)
    return {"log repair": sorted(json_keys(printed))}


def _write_log(deployment, address, messages):
    for message in messages:
        deployment.run("pub", "log", message, "--me=ana", "--durability=persistent", address)


def _stop_hosts(deployment, servers, folder):
    status = json.loads(deployment.run("cluster", "status", "--data=0", "--json"))
    deployment.stop(servers)
    for pattern in ("*/*.log", "*/*/zookeeper.*", "*/internal/cluster.json"):
        for path in folder.glob(pattern):  # they name local paths, and each start writes them
            path.unlink()
    for broker in status["brokers"]:  # their keys are whatever has happened since the start
        broker["events"] = broker["links_ended"] = {}
    return {"cluster status": sorted(json_keys(status))}


def hosts(folder):
    """The directories of three hosts, with three samples of the persistent topic `log`.

    Since 0.6.0, the hosts have also rotated their credentials.
    """
    folder.mkdir()
    with network(1) as [machine]:
        deployment = LocalHosts(machine, folder)
        servers = deployment.serve(range(3))
        options = ("--replication=3", "--config=retention.ms=-1", ADDRESS)
        deployment.run("topic", "create", "log", *options)
        _write_log(deployment, ADDRESS, "123")
        rotation = deployment.start("cluster", "rotate-credentials", "--data=0")
        assert rotation.wait(DEADLINE_S) == 0
        return _stop_hosts(deployment, servers, folder)


def grown(folder):
    """Like `hosts`, but host 1 was a single host for the first two samples."""
    folder.mkdir()
    with network(1) as [machine]:
        deployment, address = LocalHosts(machine, folder), "--address=127.0.0.1:9092"
        single = deployment.start("up", "--data=1", "--replicas=1", "--no-web", "--json")
        assert single.stdout.readline()
        deployment.run("topic", "create", "log", "--config=retention.ms=-1", address)
        _write_log(deployment, address, "12")
        deployment.stop([single])
        servers = deployment.serve(range(3), "--change-hosts")
        deployment.run("cluster", "rebalance", "--data=0")
        _write_log(deployment, ADDRESS, "3")
        return _stop_hosts(deployment, servers, folder)


PARTS = (spool, dds_spool, shared, fleet, migrated, upserts, repaired, hosts, grown)
