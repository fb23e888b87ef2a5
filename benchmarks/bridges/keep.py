"""A bridge that keeps a camera in its ring, against a bare DDS reader that writes MCAP.

Both receive the same reliable stream of 6 MB frames at 15 Hz, with the same Cyclone settings, and
write it to ext4 on a loop device, whose writes count. Its image is in memory, so that the speed of
the host's disk does not matter. The bare reader does not parse, compress or checksum a frame. Like
the ring, it syncs, and deletes its oldest file at the size limit.
The measurement begins once that limit is reached. A run that loses a frame is an error.

Needs root, iproute2 and mkfs.ext4:

    uv run python benchmarks/bridges/keep.py
"""

import argparse
import itertools
import os
import select
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import psutil
from cyclonedds._clayer import ddspy_take, ddspy_write
from cyclonedds.core import ReadCondition, WaitSet
from cyclonedds.domain import DomainParticipant
from cyclonedds.idl import IdlStruct, types
from cyclonedds.pub import DataWriter
from cyclonedds.qos import Policy, Qos
from cyclonedds.sub import DataReader
from cyclonedds.topic import Topic
from mcap.writer import CompressionType, Writer

sys.path.append(str(Path(__file__).parents[1]))
sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

import harness
from bridge_harness.processes import Bridge, program
from bridge_harness.ros_types import Header
from namespaces import network
from polling import DEADLINE_S

from orderwire.recorder.dds.settings import configuration
from orderwire.server.broker import BrokerProcess

FRAME_BYTES, RATE_HZ = 6_000_000, 15
KEEP_MIB = 256
WARM_UP_FRAMES = 60
FILE_FRAMES = 10
"""The bare reader syncs its file and begins another after this many."""
ANY_STATE = 127


@dataclass
class Frame(IdlStruct, typename="sensor_msgs::msg::dds_::CompressedImage_"):
    header: Header
    format: str
    data: types.sequence[types.uint8]


def endpoint(kind):
    os.environ["CYCLONEDDS_URI"] = configuration()
    participant = DomainParticipant(0)
    qos = Qos(Policy.Reliability.Reliable(DEADLINE_S * 10**9), Policy.History.KeepAll)
    return kind(participant, Topic(participant, "rt/camera", Frame), qos)


def camera():
    """For each line of input, publish that many frames."""
    writer = endpoint(DataWriter)
    start = b"\0\1\0\0" + struct.pack("<iII4sI4s", 0, 0, 4, b"cam", 4, b"raw")
    pixels = os.urandom(FRAME_BYTES - len(start) - 4)
    frame = start + struct.pack("<I", len(pixels)) + pixels
    while not writer.get_matched_subscriptions():
        time.sleep(0.01)
    time.sleep(1)  # a volatile reader starts at the first heartbeat
    for line in sys.stdin:
        began = time.monotonic()
        for number in range(int(line)):
            time.sleep(max(0, began + number / RATE_HZ - time.monotonic()))
            assert ddspy_write(writer._ref, frame) == 0
        print(flush=True)


def frames_of(reader):
    waitset = WaitSet(reader.participant)
    waitset.attach(ReadCondition(reader, ANY_STATE))
    while waitset.wait(DEADLINE_S * 10**9):
        for data, info in ddspy_take(reader._ref, ANY_STATE, FILE_FRAMES):
            if info.valid_data:
                yield data, info.source_timestamp


def bare_reader(folder):
    """For each line of input, print the number of frames written."""
    frames, written = frames_of(endpoint(DataReader)), 0
    files_max = (KEEP_MIB << 20) // (FILE_FRAMES * FRAME_BYTES)

    def respond():
        for _ in sys.stdin:
            print(written, flush=True)

    threading.Thread(target=respond, daemon=True).start()
    for number in itertools.count():
        Path(folder, f"{number - files_max}.mcap").unlink(missing_ok=True)
        with Path(folder, f"{number}.mcap").open("wb") as file:
            # Without chunks, the library copies a frame least often.
            bag = Writer(file, compression=CompressionType.NONE, use_chunking=False)
            bag.start("ros2")
            channel = bag.register_channel("/camera", "cdr", 0)
            for _ in range(FILE_FRAMES):
                data, source_ns = next(frames)
                bag.add_message(channel, time.time_ns(), data, source_ns)
                written += 1
            bag.finish()
            file.flush()
            os.fdatasync(file.fileno())


def ask(child, question=""):
    print(question, file=child.stdin, flush=True)
    return child.stdout.readline()


def mount_card(stack, folder):
    image, card = folder / "image", folder / "card"
    options = "-qb4096", "-Elazy_itable_init=0"
    subprocess.run([program("mkfs.ext4"), *options, image, "1G"], check=True, capture_output=True)
    card.mkdir()
    subprocess.run(["mount", "-oloop", image, card], check=True)
    stack.callback(subprocess.run, ["umount", card])
    return card


def written_bytes(card):
    subprocess.run(["sync", "-f", card], check=True)
    device = card.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
    return 512 * int(counters.split()[6])


def start_bare(_stack, host, card):
    """Return the process id, and a function that counts the frames."""
    child = host.python(__file__, "--role", "bare_reader", card)
    return child.pid, lambda: int(ask(child))


def start_bridge(stack, _host, card):
    broker = stack.enter_context(BrokerProcess.start(card.parent / "log", tied=True))
    options = ["--in=camera", "--durability=persistent", f"--brokers={broker.address}"]
    options += [f"--spool={card / 'spool'}", "--keep=camera", f"--keep-mib={KEEP_MIB}"]
    bridge = Bridge(stack, card.parent, "ros2", *options).wait_for("connected")
    return bridge.process.pid, lambda: int(bridge.count("in", "kept"))


def await_frames(received, count):
    deadline = time.monotonic() + DEADLINE_S
    while (present := received()) < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"only {present} of {count} frames were received")
        time.sleep(0.1)


def measure(start, frames):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        os.environ["XDG_STATE_HOME"] = str(folder)
        card = mount_card(stack, folder)
        host = stack.enter_context(stack.enter_context(network(1))[0].entered())
        pid, received = start(stack, host, card)
        publisher, process = host.python(__file__, "--role", "camera"), psutil.Process(pid)

        def settled_counters():
            """A counted frame may still be on its way to the disk."""
            before, written = -FRAME_BYTES, written_bytes(card)
            while written - before > FRAME_BYTES // 10:
                time.sleep(0.5)
                before, written = written, written_bytes(card)
            return harness.cpu_s_of([pid]), written

        ask(publisher, WARM_UP_FRAMES)
        await_frames(received, WARM_UP_FRAMES)
        cpu_before_s, written_before = settled_counters()
        began, memory_mib = time.monotonic(), []
        print(frames, file=publisher.stdin, flush=True)
        while not select.select([publisher.stdout], [], [], 0.1)[0]:
            memory_mib.append(process.memory_info().rss / 2**20)
        await_frames(received, WARM_UP_FRAMES + frames)
        elapsed_s = time.monotonic() - began
        cpu_s, written = settled_counters()
        third = len(memory_mib) // 3
        return {
            "frames": received() - WARM_UP_FRAMES,
            "frames_per_s": frames / elapsed_s,
            "cpu_ms_per_frame": 1_000 * (cpu_s - cpu_before_s) / frames,
            "written_per_payload": (written - written_before) / (frames * FRAME_BYTES),
            "memory_first_third_mib": statistics.median(memory_mib[:third]),
            "memory_last_third_mib": statistics.median(memory_mib[-third:]),
            "memory_max_mib": max(memory_mib),
        }


def medians(runs):
    return {name: round(statistics.median(run[name] for run in runs), 3) for name in runs[0]}


def main():
    parser = harness.arguments(__doc__, repeats=2)
    parser.add_argument("--seconds", type=harness.at_least(2), default=15, help="length of a run")
    parser.add_argument("--role", nargs="+", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.role:
        role, *arguments = given.role
        globals()[role](*arguments)
        return
    frames = RATE_HZ * (4 if given.quick else given.seconds)
    bare, ours, ratios = [], [], []
    with redirect_stdout(sys.stderr):
        for _ in range(given.repeats):
            bare.append(measure(start_bare, frames))
            ours.append(measure(start_bridge, frames))
            ratios.append({"cpu": ours[-1]["cpu_ms_per_frame"] / bare[-1]["cpu_ms_per_frame"]})
    harness.report(
        "keep",
        ours=medians(ours),
        rivals={"bare_reader": medians(bare)},
        ratios=medians(ratios),
        repeats=given.repeats,
        as_json=given.json,
    )


if __name__ == "__main__":
    main()
