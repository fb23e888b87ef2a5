"""What an MQTT bridge with a spool needs of a robot's flash and uplink.

flash   Bytes written per byte of payload during an outage: 20 topics of 100 bytes at 10 Hz, QoS 1.
        The spool is on a loop device with ext4 and its journal, and the device's writes count.
uplink  A large sample beside a 1 Hz topic of the same pattern, behind a slow router.
return  Bytes on the link of a bridge that was killed in an outage, while others wrote to its topic.

Needs root, Mosquitto, iproute2 and mkfs.ext4.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import harness
import psutil
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from paho.mqtt.client import CallbackAPIVersion, Client

from orderwire.server.broker import BrokerProcess
from orderwire.spool.store import waiting_samples
from orderwire_lab.chaos.namespaces import Namespace, NetworkSwitch, program

LOG = "10.77.0.1:9092"
WAIT_S = 400


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"no progress for {WAIT_S} s")
        time.sleep(0.02)


class Site:
    """A robot with Mosquitto, and a server with a broker, in their own network namespaces."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_STATE_HOME"] = str(self.folder)
        self.switch = NetworkSwitch(stack, OSError, "eth0")
        self.server, self.robot = Namespace(stack, OSError), Namespace(stack, OSError)
        self.port = self.switch.attach(self.server, "10.77.0.1", "gso_max_segs 1")
        self.switch.attach(self.robot, "10.77.0.2", "gso_max_segs 1")
        self.spool = self.folder / "spool"
        self.start("running", program("mosquitto"), "-p", "1883")
        self.device = Client(CallbackAPIVersion.VERSION2)
        with self.robot.entered():
            self.device.connect("127.0.0.1")
            self.device.loop_start()
        stack.callback(self.device.disconnect)
        self.logged: list[tuple[bytes, float]] = []
        """The robot's payloads, and when a consumer on the server received them."""

    def start(self, ready: str, *command: str) -> subprocess.Popen:
        with tempfile.NamedTemporaryFile(dir=self.folder, delete=False) as output:
            process = subprocess.Popen([*self.robot.prefix, *command], stderr=output)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        until(lambda: ready in Path(output.name).read_text() or process.poll())
        assert process.poll() is None, Path(output.name).read_text()
        return process

    def start_bridge(self, *options: str) -> subprocess.Popen:
        command = [sys.executable, "-m", "orderwire", "bridge", "mqtt", "--url=mqtt://127.0.0.1"]
        command += [f"--in=cell{number}/#" for number in range(5)]
        command += ["--durability=persistent", f"--brokers={LOG}", f"--spool={self.spool}"]
        return self.start("connected to", *command, "--prefix=fleet/r1", *options)

    def start_fleet(self) -> subprocess.Popen:
        """Start the broker, a bridge and a consumer, and log one message per pattern."""
        with self.server.entered():
            broker = BrokerProcess.start(self.folder / "log", "--insecure", listen=LOG, tied=True)
            self.stack.enter_context(broker)
            config = {"bootstrap.servers": LOG, "group.id": "bench", "fetch.wait.max.ms": 10}
            self.consumer = self.stack.enter_context(closing(Consumer(config)))
        bridge = self.start_bridge("--kafka-topic=fleet", "--record-mib=32")
        for number in range(5):
            self.device.publish(f"cell{number}/state", b"up", qos=1)
        until(lambda: "fleet" in self.consumer.list_topics().topics)
        self.consumer.assign([TopicPartition("fleet", 0, OFFSET_BEGINNING)])
        until(lambda: self.poll() == 5)
        self.logged.clear()
        return bridge

    def poll(self) -> int:
        for record in self.consumer.consume(1_000, 0.01):
            if record.key().startswith(b"fleet/r1/"):
                self.logged.append((record.value(), time.monotonic()))
        return len(self.logged)

    def link_bytes(self) -> int:
        fields = self.robot.run("grep eth0 /proc/net/dev").split()
        return int(fields[1]) + int(fields[9])


def flash(site: Site, seconds: int, *options: str) -> dict[str, float]:
    image = site.folder / "card"
    subprocess.run(
        [program("mkfs.ext4"), "-qb4096", "-Elazy_itable_init=0", image, "1G"],
        check=True,
        capture_output=True,
    )
    site.spool.mkdir()
    subprocess.run(["mount", "-oloop", image, site.spool], check=True)
    site.stack.callback(subprocess.run, ["umount", site.spool])
    device = site.spool.stat().st_dev
    statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    bridge = psutil.Process(site.start_bridge(*options).pid)

    def written() -> tuple[int, int]:
        subprocess.run(["sync", "-f", site.spool], check=True)
        return 512 * int(statistics.read_text().split()[6]), bridge.io_counters().write_bytes

    def publish(count: int) -> None:
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number / 200 - time.monotonic()))
            site.device.publish(f"cell0/sensor{number % 20}/value", last := os.urandom(100), qos=1)
        until(lambda: last in (site.spool / "spool.db").read_bytes())

    publish(400)
    before = written()
    publish(200 * seconds)
    by_device, by_process = (now - then for now, then in zip(written(), before, strict=True))
    bridge.terminate()
    bridge.wait()
    assert waiting_samples(site.spool) == 400 + 200 * seconds, "the bridge did not keep up"
    payload = 100 * 200 * seconds
    return {"device": round(by_device / payload, 1), "process": round(by_process / payload, 1)}


def uplink(site: Site, size: int, kilobits: int, queue_ms: int) -> dict[str, float]:
    site.start_fleet()
    qdisc = f"tbf rate {kilobits}kbit burst 16kb latency {queue_ms}ms"
    site.switch.run(f"tc qdisc add dev {site.port} root {qdisc}")
    began, before, ticks = time.monotonic(), site.link_bytes(), 0
    site.device.publish("cell0/map", large := os.urandom(size), qos=1)

    def has_arrived() -> bool:
        nonlocal ticks
        if time.monotonic() >= began + ticks:
            site.device.publish("cell0/tick", b"%f" % time.monotonic(), qos=1)
            ticks += 1
        site.poll()
        return any(payload == large for payload, _ in site.logged)

    until(has_arrived)
    took_s = time.monotonic() - began
    until(lambda: site.poll() == ticks + 1)
    delays = [at - float(payload) for payload, at in site.logged if payload != large]
    return {
        "large_sample_s": round(took_s),
        "small_delay_max_s": round(max(delays), 1),
        "link_bytes": site.link_bytes() - before,
    }


def returning(site: Site, fleet_bytes: int) -> dict[str, float]:
    bridge = site.start_fleet()
    site.switch.run(f"ip link set {site.port} nomaster")
    backlog = [os.urandom(100) for _ in range(100)]
    for number, payload in enumerate(backlog):
        site.device.publish(f"cell{number % 5}/state", payload, qos=1)
    time.sleep(3)
    bridge.kill()
    with site.server.entered():
        others, image = Producer({"bootstrap.servers": LOG}), os.urandom(100_000)
    for _ in range(fleet_bytes // len(image)):
        others.produce("fleet", image, "fleet/r2/camera")
        others.flush()
        site.consumer.consume(1_000, 0)
    site.switch.run(f"ip link set {site.port} master br0")
    began, before = time.monotonic(), site.link_bytes()
    site.start_bridge("--kafka-topic=fleet", "--record-mib=32")
    until(lambda: site.poll() >= len(backlog))
    assert sorted(payload for payload, _ in site.logged) == sorted(backlog)
    return {"link_bytes": site.link_bytes() - before, "seconds": round(time.monotonic() - began, 1)}


def main() -> None:
    parser = harness.arguments(__doc__, repeats=1)
    parser.add_argument("--only", default="", help="run the cases whose names start with this")
    options = parser.parse_args()
    scale = 10 if options.quick else 1
    cases = {
        "flash_shared_topic": (flash, 40 // scale, "--kafka-topic=fleet"),
        "flash_own_topics": (flash, 40 // scale),
        "flash_sync_1000_ms": (flash, 40 // scale, "--spool-sync-ms=1000"),
        "uplink_short_queue": (uplink, 6_000_000 // scale, 250, 300),
        "uplink_long_queue": (uplink, 6_000_000 // scale, 250, 60_000),
        "return_100_MB": (returning, 100_000_000 // scale),
        "return_1_GB": (returning, 1_000_000_000 // scale),
    }
    results: dict[str, list[dict[str, float]]] = {}
    for name, (measure, *arguments) in cases.items():
        for _ in range(options.repeats if name.startswith(options.only) else 0):
            with ExitStack() as stack:
                results.setdefault(name, []).append(measure(Site(stack), *arguments))
    harness.report(
        "recorder",
        ours=results,
        rivals={},
        ratios={},
        repeats=options.repeats,
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
