"""The cases of `robot.py`, and each system's publisher and subscriber.

Arguments: system, role (`pub`, `hop0`, `sub0`, …), case, number of messages, a private folder.
A node prints `ready`, and the publisher starts on a line of input. A subscriber prints `done`
after the last message. At the end of its input, it prints its latencies and exits.
"""

import ctypes
import json
import os
import struct
import sys
import threading
import time
from dataclasses import dataclass
from functools import partial

TIMESTAMP = struct.Struct("<q")


@dataclass
class Case:
    title: str
    size: int
    rate: int
    """Messages per second, over all topics."""
    topics: int = 1
    subscribers: int = 1
    hops: int = 0
    """Nodes between the publisher and the subscriber. Each reads one topic and writes the next."""
    apart: bool = False
    """Whether each subscriber reads only the topic with its own number."""

    def deliveries(self, count):
        """Return how many of `count` messages each subscriber gets."""
        return count // self.topics if self.apart else count

    def pattern(self, role):
        return role[3:] if self.apart else "*"


CASES = {
    "imu": Case("320 B at 1 kHz", 320, 1000),
    "imu-4-readers": Case("320 B at 500 Hz, four readers", 320, 500, subscribers=4),
    "joints-20-topics": Case("600 B at 2 kHz on 20 topics, two readers", 600, 2000, 20, 2),
    "apart": Case("600 B at 1 kHz on two topics, one reader each", 600, 1000, 2, 2, apart=True),
    "scan": Case("30 kB at 200 Hz, two readers", 30_000, 200, subscribers=2),
    "chain": Case("320 B at 500 Hz through a chain of three nodes", 320, 500, hops=3),
    "frame-64k": Case("64 KiB at 100 Hz", 64 << 10, 100),
    "frame-100k": Case("100 kB at 100 Hz", 100_000, 100),
    "frame-250k": Case("250 kB at 100 Hz", 250_000, 100),
    "frame-500k": Case("500 kB at 60 Hz", 500_000, 60),
    "frame-1m": Case("1 MB at 30 Hz", 1_000_000, 30),
    "frame-2m": Case("2 MB at 30 Hz", 2_000_000, 30),
    "camera": Case("6 MB at 15 Hz", 6_000_000, 15),
    "camera-3-readers": Case("6 MB at 15 Hz, three readers", 6_000_000, 15, subscribers=3),
}


def publish(writes, case, count):
    frame = bytearray(case.size)
    print("ready", flush=True)
    sys.stdin.readline()
    start = time.monotonic()
    for i in range(count):
        time.sleep(max(0, start + i / case.rate - time.monotonic()))
        TIMESTAMP.pack_into(frame, 0, time.monotonic_ns())
        writes[i % len(writes)](frame)
    sys.stdin.read()


def stage_of(case, role):
    """Return how many writes lie before a node. It writes that stage and reads the previous one."""
    if role == "pub":
        return 0
    return 1 + (int(role[3:]) if role.startswith("hop") else case.hops)


def stay():
    print("ready", flush=True)
    sys.stdin.read()


class Latencies:
    def __init__(self, count):
        self.count, self.values, self.done = count, [], threading.Event()

    def __call__(self, data):
        self.values.append(time.monotonic_ns() - TIMESTAMP.unpack_from(data)[0])
        if len(self.values) == self.count:
            self.done.set()

    def report(self, receive=None):
        """Wait for all messages, calling `receive` if there is one. Omit the first tenth."""
        print("ready", flush=True)
        while not self.done.is_set():
            (receive or self.done.wait)()
        print("done", flush=True)
        sys.stdin.readline()
        print(json.dumps(self.values[self.count // 10 :]), flush=True)
        sys.stdin.read()


def ours(case, role, count, folder, **reading):
    os.environ["ORDERWIRE_RUNTIME_DIR"] = os.environ["XDG_RUNTIME_DIR"] = folder
    import orderwire as ow

    order, stage = ow.DeltaCausal(lifetime_ms=2000), stage_of(case, role)
    with ow.sync.Participant(role) as p:

        def read(callback):
            p.reader(
                f"t{stage - 1}/{case.pattern(role)}", order=order, callback=callback, **reading
            )

        if role.startswith("sub"):
            latencies = Latencies(count)
            read(lambda sample: latencies(sample.data))
            latencies.report()
            return
        writers = [p.writer(ow.Topic(f"t{stage}/{i}", order)) for i in range(case.topics)]
        for w in writers:
            w.wait_matched(1 if case.apart else case.subscribers, timeout_s=30)
        if role == "pub":
            publish([w.write for w in writers], case, count)
        else:
            read(lambda sample: writers[0].write(sample.data))
            stay()


def zero_copy(case, role, count, folder):
    ours(case, role, count, folder, zero_copy=True)


def zenoh(case, role, count, folder):
    import zenoh as z

    config, stage = z.Config(), stage_of(case, role)
    config.insert_json5("scouting/multicast/enabled", "false")
    if role != "pub":
        config.insert_json5("connect/endpoints", json.dumps([f"tcp/127.0.0.1:{7446 + stage}"]))
    if not role.startswith("sub"):
        config.insert_json5("listen/endpoints", json.dumps([f"tcp/127.0.0.1:{7447 + stage}"]))
    with z.open(config) as s:
        read = partial(s.declare_subscriber, f"t{stage - 1}/{case.pattern(role)}")
        if role.startswith("sub"):
            latencies = Latencies(count)
            with read(lambda sample: latencies(sample.payload.to_bytes())):
                latencies.report()
            return
        block = {"congestion_control": z.CongestionControl.BLOCK}
        writers = [s.declare_publisher(f"t{stage}/{i}", **block) for i in range(case.topics)]
        if role == "pub":
            while len(s.info.peers_zid()) < case.subscribers:
                time.sleep(0.1)
            publish([w.put for w in writers], case, count)
        else:
            with read(lambda sample: writers[0].put(sample.payload.to_bytes())):
                while not writers[0].matching_status.matching:
                    time.sleep(0.1)
                stay()


def iceoryx2(case, role, count, folder):
    """Use a service per topic, and per set of readers an event service with topic numbers."""
    import iceoryx2 as iox

    iox.set_log_level(iox.LogLevel.Error)
    node = iox.NodeBuilder.new().signal_handling_mode(iox.SignalHandlingMode.Disabled)
    node = node.create(iox.ServiceType.Ipc)

    def service(name):
        return node.service_builder(iox.ServiceName.new(f"{os.path.basename(folder)}/{name}"))

    def services(stage):
        events = [
            service(f"{stage}/events{i}").event().open_or_create()
            for i in range(case.topics if case.apart else 1)
        ]
        return events, [
            service(f"{stage}/{i}")
            .publish_subscribe(iox.Slice[ctypes.c_uint8])
            .subscriber_max_buffer_size(4 if case.size > 1e6 else 1024)
            .open_or_create()
            for i in range(case.topics)
        ]

    def writer(i):
        publisher = outputs[i].publisher_builder().initial_max_slice_len(case.size).create()
        event, notifier = iox.EventId.new(i), notifiers[i % len(notifiers)]

        def write(frame):
            sample = publisher.loan_slice_uninit(case.size)
            sample.payload().as_memory_view().cast("B")[:] = frame
            sample.assume_init().send()
            notifier.notify_with_custom_event_id(event)

        return write

    def receive(take):
        taken = 0
        for event in listener.blocking_wait():
            while (sample := readers[event.id.as_value].receive()) is not None:
                take(sample.payload().as_memory_view())
                sample.delete()
                taken += 1
        return taken

    stage = stage_of(case, role)
    if not role.startswith("sub"):
        written, outputs = services(stage)
        notifiers = [events.notifier_builder().create() for events in written]
        writes = [writer(i) for i in range(case.topics)]
    if role == "pub":
        publish(writes, case, count)
        return
    arrived, inputs = services(stage - 1)
    wanted = [int(role[3:])] if case.apart else range(case.topics)
    readers = {i: inputs[i].subscriber_builder().create() for i in wanted}
    listener, latencies = arrived[wanted[0]].listener_builder().create(), Latencies(count)
    if role.startswith("sub"):
        latencies.report(partial(receive, latencies))
        return
    print("ready", flush=True)
    while count:
        count -= receive(lambda view: writes[0](view.cast("B")))
    sys.stdin.read()


def main():
    system, role, name, count, folder = sys.argv[1:]
    systems = {"ours": ours, "zero-copy": zero_copy, "zenoh": zenoh, "iceoryx2": iceoryx2}
    case = CASES[name]
    count = case.deliveries(int(count)) if role.startswith("sub") else int(count)
    systems[system](case, role, count, folder)


if __name__ == "__main__":
    main()
