"""The parts of `capture.py` for kept topics, amended lakes and restored brokers."""

import contextlib
import json
import shutil
import time
from dataclasses import dataclass

import released
from bag_harness import write_mcap
from bridge_harness import ros_types
from bridge_harness.released_bridges import BROKERS
from bridge_harness.released_robots import start_broker
from broker_harness.status import source_when
from confluent_kafka import Producer
from cyclonedds import domain, idl, pub, qos, sub, topic
from lake_harness.gap_commands import window
from lake_harness.recorders import at
from namespaces import network
from polling import DEADLINE_S
from release_harness import black_box, fleet
from released import lake_digests, run
from view_cluster import until

from orderwire import Schema
from orderwire.pipeline import Lake


@dataclass
class Int32(idl.IdlStruct, typename="std_msgs::msg::dds_::Int32_"):
    data: idl.types.int32


def ring(folder):
    """A robot's spool with the frames 1 to 8 in its ring, and a log that has none of them.

    An alarm's window of the frames 1 to 3 waits in the spool, and a request for 6 and 7 in the log.
    The result has the times of the frames 4 and 5.

    Capture it in another boot and in the past, as `capture.py` describes. Within one boot, a step
    of the clock moves the frames' times, but not those of the request.
    """
    folder.mkdir()
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        with start_broker(folder / "broker", listen=BROKERS):
            robot = black_box.Robot(stack, host, folder / "spool")
            robot.film(1, 2, 3)
            source_when(BROKERS, black_box.NAME, lambda source: source.runs[-1].ring)
        robot.raise_alarm(1)
        unrequested = robot.film(4, 5)
        requested = robot.film(6, 7)
        robot.film(8)
        assert robot.bridge.stop() == 0
        with start_broker(folder / "broker", listen=BROKERS):
            run(*black_box.fetch_command(*requested), "--no-wait")
    return {"unrequested": unrequested}


def latched(folder):
    """A robot's spool whose ring has overwritten all but the latched sample 7 of a segment.

    The ring also has the frames 1 to 3, whose times are the result. The log has the numbers 0 to 5
    of `text` and `count` in turn, from a node that reads the calibration.
    """
    folder.mkdir()
    with network(1) as [host], host.entered(), contextlib.ExitStack() as stack:
        stack.enter_context(start_broker(folder / "broker", listen=BROKERS))
        robot = black_box.Robot(stack, host, folder / "spool", options=black_box.LATCHED)
        stack.callback(domain.Domain(0).__del__)
        driver, node = domain.DomainParticipant(0), domain.DomainParticipant(0)
        reliable = qos.Qos(qos.Policy.Reliability.Reliable(DEADLINE_S * 10**9))
        durable = qos.Qos(qos.Policy.Durability.TransientLocal, base=reliable)

        def endpoint(kind, owner, name, policies=reliable, data_type=ros_types.String):
            return kind(owner, topic.Topic(owner, f"rt/{name}", data_type), policies)

        def publish(writer, message, event):
            until(lambda: writer.get_publication_matched_status().current_count)
            before = robot.bridge.count("in", event)
            writer.write(message)
            until(lambda: robot.bridge.count("in", event) > before)

        calibration = endpoint(pub.DataWriter, driver, "calibration", durable)
        publish(calibration, ros_types.String("7"), "kept")
        _input = endpoint(sub.DataReader, node, "calibration", durable)
        camera = endpoint(pub.DataWriter, driver, "camera")
        publish(camera, ros_types.String("0"), "kept")  # in the segment of the calibration
        for _ in range(30):  # more than the ring holds
            publish(camera, ros_types.String("0" * 50_000), "kept")
        text = endpoint(pub.DataWriter, node, "text")
        count = endpoint(pub.DataWriter, node, "count", data_type=Int32)
        for number in range(6):
            publish(text, ros_types.String(str(number)), "forwarded")
            publish(count, Int32(number), "forwarded")
        start_ns = time.time_ns()
        for number in 1, 2, 3:
            publish(camera, ros_types.String(str(number)), "kept")
        frames = start_ns, time.time_ns()
        assert robot.bridge.stop() == 0
    return {"frames": frames}


def amended(folder):
    """A log with the samples 1 to 16 of `plant/r1`, and the lake `fleet` after an operator's work.

    A bag has supplied the lost samples 4 to 6. The loss of 9 to 11 is explained, and that of 15 is
    not. Sample 13 is in a stray column, 1 has expired, and 5 is erased.
    """
    lake = ("--lake", folder / "fleet")
    with start_broker(folder / "broker") as broker:
        robot = fleet.recorder(broker.address, "r1", 1)
        robot.write(1, 2, 3, 7, 8, 12)
        fleet.ingest_account(broker.address, folder, "fleet")
        robot.write(13, value='{"n": "overheated"}')
        robot.write(14, 16)
        robot.announce(16)
        fleet.ingest_account(broker.address, folder, "fleet")
    schema = Schema("reading", "json", "jsonschema", b"{}")
    messages = [("/heat", schema, at(n), json.dumps({"n": n}).encode()) for n in range(2, 9)]
    (folder / "bags").mkdir()
    bag = write_mcap(folder / "bags/r1.mcap", messages)
    released.run_inline("ingest", *lake, "--file", bag, "--robot=plant/r1")
    run("lake", "explain", *lake, "--source=plant/r1", *window(8, 12), "--reason=battery swap")
    run("lake", "erase", *lake, f"--before={at(1.5) // 10**6}")
    run("lake", "erase", *lake, "--match=n=5")
    return {
        "lake": lake_digests(Lake(folder / "fleet")),
        "gaps": fleet.reported_gaps(folder / "fleet"),
    }


def restored(folder):
    """The fixture `enrolled`, whose broker was restored and has then refused `fleet/r7`."""
    release = released.releases_with("enrolled")[0]
    fleet.unpack_enrolled(folder.parent, release).rename(folder)
    for unused in ("lake", "r1-spool", "r2-spool"):
        shutil.rmtree(folder / unused)
    with contextlib.chdir(folder):
        with fleet.start_secured_broker() as broker:
            errors = []
            login = fleet.read_properties("r1.properties") | {"sasl.username": "fleet/r7"}
            robot = Producer({"bootstrap.servers": broker.address, **login}, error_cb=errors.append)
            until(lambda: robot.poll(0.1) and errors)
        (listing,) = run("fleet", "restored", "--data=broker")
    return listing


PARTS = (ring, latched, amended, restored)
