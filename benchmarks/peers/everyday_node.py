"""The cases of `everyday.py`, and each system's publisher and subscriber.

Arguments: system, role (`pub`, `sub0`, …), case, number of messages, and the folder with the
certificates, or an empty string for plaintext. A subscriber prints `ready` once it listens. The
result is a line that starts with `=`.
"""

import asyncio
import itertools
import json
import os
import statistics
import sys
import time
from dataclasses import dataclass, replace

PUB, SUB = "10.77.0.1", "10.77.0.2"
PORT = 7401
BROKER = "127.0.0.1:9092"
SETTLE_S = 0.5
FOREVER_S = 600
TURN_BYTES = 2 << 20
"""An asyncio publisher yields to its loop after 100 messages, or fewer that hold this much."""
RECORD_HEADER = b'[1,4611686018427387904,%d,"log","log","pub",%d,[],"",-1,-1,0]'
"""Orderwire's header in the `log-` cases, given a record's sequence number and timestamp."""


@dataclass
class Case:
    title: str
    peer: str
    count: int = 400_000
    kind: str = "rate"
    size: int = 64
    topics: int = 1
    subscribers: int = 1
    apart: bool = False
    """Each subscriber reads one topic, and the rate is their sum."""
    pull: bool = False
    keyed: bool = False
    typed: bool = False
    blocking: bool = False
    request: bool = False
    parses: bool = False
    """Like Orderwire, the Kafka consumer parses each record's header. Otherwise it only gets it."""


PINGS = {"kind": "rtt", "count": 3_000}
KIB = {"size": 1024, "count": 200_000}
KEYED_TOPICS = {"count": 200_000, "size": 300, "topics": 5, "keyed": True}
CASES = {
    "plain-64": Case("`Unordered`", "zmq", 800_000),
    "plain-1k": Case("`Unordered`, 1 KiB", "zmq", **KIB),
    "causal-64": Case("`DeltaCausal`", "zenoh"),
    "causal-1k": Case("`DeltaCausal`, 1 KiB", "zenoh", **KIB),
    "causal-2k5": Case("`DeltaCausal`, 2.5 kB", "zenoh", 100_000, size=2_500),
    "causal-16k": Case("`DeltaCausal`, 16 KiB", "zenoh", 20_000, size=16_384),
    "frames-6m": Case("`DeltaCausal`, 6 MB", "zenoh", 100, size=6_000_000),
    "iterate": Case("`async for`", "zenoh", pull=True),
    "ten-topics": Case("Ten topics", "zenoh", 200_000, topics=10),
    "typed": Case("A dataclass", "zenoh", 200_000, typed=True),
    "keyed": Case("With a key and a header", "zenoh", 200_000, keyed=True),
    "keyed-topics": Case("Five topics, keyed, 300 bytes", "zenoh", **KEYED_TOPICS),
    "blocking-keyed": Case("Blocking API, the same", "zenoh", blocking=True, **KEYED_TOPICS),
    "blocking": Case("Blocking API, callback", "zenoh", 200_000, blocking=True),
    "blocking-typed": Case(
        "Blocking API, a dataclass", "zenoh", 200_000, typed=True, blocking=True
    ),
    "blocking-take": Case("Blocking API, `take`", "zenoh", 200_000, blocking=True, pull=True),
    "blocking-take-4k": Case(
        "Blocking API, `take`, 4 KiB", "zenoh", 60_000, size=4_096, blocking=True, pull=True
    ),
    "eight-64": Case("Each of eight subscribers", "zenoh", 100_000, subscribers=8),
    "eight-1k": Case("Each of eight, 1 KiB", "zenoh", 40_000, size=1024, subscribers=8),
    "alternating": Case(
        "Alternating between two readers", "zenoh", 100_000, topics=2, subscribers=2, apart=True
    ),
    "encrypted-64": Case("Encrypted `Unordered`", "plain", 800_000),
    "encrypted-1k": Case("Encrypted `Unordered`, 1 KiB", "plain", **KIB),
    "log-write": Case("`Persistent()` write", "kafka", 200_000, "write"),
    "log-replay": Case("`Persistent()` replay", "kafka", 200_000, "replay"),
    "log-replay-parsed": Case(
        "The same, if the peer parses the headers", "kafka", 200_000, "replay", parses=True
    ),
    "rtt-plain": Case("`Unordered`", "zmq", **PINGS),
    "rtt-causal": Case("`DeltaCausal`", "zenoh", **PINGS),
    "rtt-blocking": Case("Blocking API", "zenoh", blocking=True, **PINGS),
    "rtt-request": Case("Request/reply", "zenoh", blocking=True, request=True, **PINGS),
}
"""Where `peer` is Zenoh, Orderwire uses Δ-causal order."""


@dataclass
class Reading:
    sensor: str
    celsius: float
    number: int


def result(value):
    print(f"={value}", flush=True)


def ready():
    print("ready", flush=True)


class Count:
    def __init__(self, case):
        self.total = case.count // (case.subscribers if case.apart else 1)
        self.n, self.start = 0, 0.0

    def __call__(self, _sample):
        self.n += 1
        if self.n == 1:
            self.start = time.perf_counter()
        elif self.n == self.total:
            result((self.total - 1) / (time.perf_counter() - self.start))


def stopwatch(case):
    """Yield once per round trip, then report the median after a warm-up."""
    times = []
    for _ in range(case.count):
        start = time.perf_counter()
        yield
        times.append(time.perf_counter() - start)
    result(statistics.median(times[case.count // 15 :]) * 1e6)


def read_topics(case, role):
    return [int(role[3:])] if case.apart else range(case.topics)


def ours(case, role, keys):
    import orderwire as ow

    order = ow.DeltaCausal(lifetime_ms=20_000) if case.peer == "zenoh" else ow.Unordered()
    extra = {"type": Reading} if case.typed else {}
    out = [ow.Topic(f"t/{i}", order, slow_member="block", **extra) for i in range(case.topics)]
    back = ow.Topic("back", order)
    data = Reading("boiler", 81.5, 7) if case.typed else bytes(case.size)
    members = {f"sub{i}": f"{SUB}:{PORT + i}" for i in range(case.subscribers)}
    options = {"members": {"pub": f"{PUB}:{PORT}"} | members, "restarted": False}
    if keys:
        paths = {"cert": f"{keys}/{role}.pem", "key": f"{keys}/{role}.key", "ca": f"{keys}/ca.pem"}
        options["credentials"] = ow.Credentials.load(**paths)
    else:
        options["insecure"] = True
    count, queue = Count(case), {"queue_samples_max": case.count, "queue_bytes_max": 1 << 30}
    key, headers = (b"valve-7", {"unit": b"bar"}) if case.keyed else (None, None)

    def blocking_publisher(p):
        if case.request:
            p.wait_responders("echo", timeout_s=30)
            for _ in stopwatch(case):
                p.request("echo", data)
            return
        writers, r = [p.writer(topic) for topic in out], p.reader(back)
        for w in writers:
            w.wait_matched(timeout_s=30)
        time.sleep(SETTLE_S)
        if case.kind == "rtt":
            for _ in stopwatch(case):
                w.write(data)
                r.take(timeout_s=10)
        else:
            for w in itertools.islice(itertools.cycle(writers), case.count):
                w.write(data, key=key, headers=headers) if key else w.write(data)
            p.flush()

    def blocking_subscriber(p):
        if case.request:
            p.responder("echo", lambda sample: sample.data)
        elif case.kind == "rtt":
            w = p.writer(back)
            for sample in p.reader(out[0]):
                w.write(sample.data)
        elif case.pull:
            for sample in p.reader(out[0], **queue):
                count(sample)
        else:
            for topic in out:
                p.reader(topic, callback=count, **queue)

    async def publisher(p):
        writers, r = [p.writer(topic) for topic in out], p.reader(back)
        for w in writers:
            await w.wait_matched(1 if case.apart else case.subscribers, 30)
        await asyncio.sleep(SETTLE_S)
        if case.kind == "rtt":
            for _ in stopwatch(case):
                w.write(data)
                await r.read()
            return
        turn = writers * max(1, min(100, TURN_BYTES // case.size) // case.topics)
        for _ in range(0, case.count, len(turn)):
            for w in turn:
                try:
                    w.write(data, key=key, headers=headers) if key else w.write(data)
                except ow.BufferFullError:
                    await w.drain()
                    w.write(data, key=key, headers=headers)
            await w.drain()
            await asyncio.sleep(0)

    async def subscriber(p):
        if case.kind == "rtt":
            w = p.writer(back)
            p.reader(out[0], callback=lambda sample: w.write(sample.data) and None)
        elif case.pull:
            async for sample in p.reader(out[0], **queue):
                count(sample)
        else:
            for i in read_topics(case, role):
                p.reader(out[i], callback=count, own=False, **queue)

    async def main():
        async with ow.Participant(role, **options) as p:
            ready()
            await (publisher if role == "pub" else subscriber)(p)
            await asyncio.sleep(FOREVER_S)

    if case.blocking:
        with ow.sync.Participant(role, **options) as p:
            ready()
            (blocking_publisher if role == "pub" else blocking_subscriber)(p)
            time.sleep(FOREVER_S)
    else:
        asyncio.run(main())


def zenoh(case, role, keys):
    import msgspec
    import zenoh as z

    addresses = [f"{'tls' if keys else 'tcp'}/{SUB}:{PORT + i}" for i in range(case.subscribers)]
    config = z.Config()
    if keys:
        tls = {"root_ca_certificate": f"{keys}/ca.pem", "enable_mtls": True}
        for side in "listen", "connect":
            tls[f"{side}_certificate"] = f"{keys}/{role}.pem"
            tls[f"{side}_private_key"] = f"{keys}/{role}.key"
        config.insert_json5("transport/link/tls", json.dumps(tls))
    config.insert_json5("scouting/multicast/enabled", "false")
    config.insert_json5("transport/shared_memory/enabled", "false")
    listen, connect = ([], addresses) if role == "pub" else ([addresses[int(role[3:])]], [])
    config.insert_json5("listen/endpoints", json.dumps(listen))
    config.insert_json5("connect/endpoints", json.dumps(connect))
    s, count, block = z.open(config), Count(case), {"congestion_control": z.CongestionControl.BLOCK}
    data, value = bytes(case.size), Reading("boiler", 81.5, 7)
    encode, decode = msgspec.json.Encoder().encode, msgspec.json.Decoder(Reading).decode
    keyed, typed = case.keyed, case.typed
    ready()
    if role == "pub":
        writers = [s.declare_publisher(f"t/{i}", **block) for i in range(case.topics)]
        r = s.declare_subscriber("back")
        time.sleep(2 * SETTLE_S)
        if case.request:
            for _ in stopwatch(case):
                s.get("echo", payload=data).recv()
        elif case.kind == "rtt":
            for _ in stopwatch(case):
                writers[0].put(data)
                r.recv()
        else:
            for w in itertools.islice(itertools.cycle(writers), case.count):
                if keyed:
                    w.put(data, attachment=b"valve-7;unit=bar")
                else:
                    w.put(encode(value) if typed else data)
    elif case.request:
        queries = s.declare_queryable("echo", complete=True)
        for query in queries:
            with query:
                query.reply("echo", query.payload)
    elif case.kind == "rtt":
        w, r = s.declare_publisher("back", **block), s.declare_subscriber("t/0")
        for sample in r:
            w.put(sample.payload)
    elif case.pull:
        r = s.declare_subscriber("t/0")
        for sample in r:
            count(sample.payload.to_bytes())
    else:

        def read(sample):
            count(decode(sample.payload.to_bytes()) if typed else sample.payload.to_bytes())

        r = [s.declare_subscriber(f"t/{i}", read) for i in read_topics(case, role)]
    time.sleep(FOREVER_S)


def zmq(case, role):
    import zmq as z

    s, data, count = z.Context().socket(z.PAIR), bytes(case.size), Count(case)
    (s.connect if role == "pub" else s.bind)(f"tcp://{SUB}:{PORT}")
    ready()
    while role != "pub":
        s.send(s.recv()) if case.kind == "rtt" else count(s.recv())
    time.sleep(SETTLE_S)
    if case.kind == "rtt":
        for _ in stopwatch(case):
            s.send(data)
            s.recv()
    else:
        for _ in range(case.count):
            s.send(data)
    time.sleep(FOREVER_S)


async def ours_log(case):
    """Write until all is acknowledged, then replay with a new participant."""
    import orderwire as ow

    topic, data = ow.Topic("log", ow.Fifo(), durability=ow.Persistent()), bytes(case.size)
    async with ow.Participant("pub", members={"pub": "127.0.0.1:7401"}, brokers=BROKER) as p:
        w = p.writer(topic)
        await w.flush()
        start = time.perf_counter()
        for _ in range(0, case.count, 100):
            for _ in range(100):
                try:
                    w.write(data)
                except ow.BufferFullError:
                    await w.drain()
                    w.write(data)
            await asyncio.sleep(0)
        await w.flush()
        if case.kind == "write":
            result(case.count / (time.perf_counter() - start))
    async with ow.Participant("sub", members={"sub": "127.0.0.1:7402"}, brokers=BROKER) as p:
        count = Count(case)
        async for sample in p.reader(topic, start="earliest"):
            count(sample.data)


def kafka_log(case):
    """Write and fetch the same records."""
    import confluent_kafka as k
    import msgspec

    config, data = {"bootstrap.servers": BROKER}, bytes(case.size)
    producer = k.Producer(config | {"enable.idempotence": True, "queue.buffering.max.messages": 0})
    producer.produce("log", data, partition=0)
    producer.flush()
    start = time.perf_counter()
    for sequence in range(1, case.count + 1):
        headers = [("orderwire", RECORD_HEADER % (sequence, time.time_ns()))]
        producer.produce("log", data, None, 0, None, None, 0, headers)  # faster without keywords
    producer.flush()
    if case.kind == "write":
        result(case.count / (time.perf_counter() - start))
    # By default the consumer pauses for a second whenever its prefetch queue is full.
    consumer = k.Consumer(config | {"group.id": "replay", "fetch.queue.backoff.ms": 10})
    consumer.assign([k.TopicPartition("log", 0, 1)])
    count = Count(case)
    parse = msgspec.json.Decoder().decode if case.parses else None
    while True:
        for message in consumer.consume(100, 1):
            headers = message.headers()
            if parse:
                parse(headers[0][1])
            count(message.value())


def main():
    system, role, name, count, keys = sys.argv[1:]
    case = replace(CASES[name], count=int(count))
    os.environ["ORDERWIRE_LOCAL_LINK"] = "0"  # the two hosts share a kernel
    if case.peer == "kafka":
        asyncio.run(ours_log(case)) if system == "ours" else kafka_log(case)
    elif system == "zmq":
        zmq(case, role)
    else:
        (zenoh if system == "zenoh" else ours)(case, role, keys)


if __name__ == "__main__":
    main()
