"""Rates and round trips of ordinary programs, between two hosts with a 1,500-byte MTU.

Needs root, iproute2, pyzmq and eclipse-zenoh. The hosts are two network namespaces that this script
creates and removes. Every system is lossless and makes one call per message. A rate is counted at
the subscriber, between its first and last message; a run that loses a message is an error.

    python benchmarks/everyday.py [--repeats 3] [--json] [CASE ...]
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from dataclasses import dataclass

PUB, SUB = "10.77.0.1", "10.77.0.2"
MEMBERS = {"pub": f"{PUB}:7401", "sub": f"{SUB}:7401"}
PINGS = 3000

# name: (kind, our options, peer, messages)
CASES = {
    "plain-64": ("rate", {}, "zmq", 400_000),
    "plain-1k": ("rate", {"size": 1024}, "zmq", 60_000),
    "causal-64": ("rate", {"causal": True}, "zenoh", 300_000),
    "causal-1k": ("rate", {"causal": True, "size": 1024}, "zenoh", 60_000),
    "causal-16k": ("rate", {"causal": True, "size": 16384}, "zenoh", 8_000),
    "iterate": ("rate", {"causal": True, "pull": True}, "zenoh", 200_000),
    "keyed": ("rate", {"causal": True, "keyed": True}, "zenoh", 60_000),
    "typed": ("rate", {"causal": True, "typed": True}, "zenoh", 60_000),
    "ten-topics": ("rate", {"causal": True, "topics": 10}, "zenoh", 60_000),
    "blocking": ("rate", {"causal": True, "blocking": True}, "zenoh", 20_000),
    "blocking-take": ("rate", {"causal": True, "blocking": True, "pull": True}, "zenoh", 20_000),
    "rtt-plain": ("rtt", {}, "zmq", PINGS),
    "rtt-causal": ("rtt", {"causal": True}, "zenoh", PINGS),
    "rtt-blocking": ("rtt", {"causal": True, "blocking": True}, "zenoh", PINGS),
    "rtt-request": ("rtt", {"request": True, "blocking": True}, "zenoh", PINGS),
}


@dataclass
class Reading:
    sensor: str
    celsius: float
    number: int


class Count:
    def __init__(self, total):
        self.total, self.n, self.start, self.done = total, 0, 0.0, threading.Event()

    def __call__(self, _sample):
        self.n += 1
        if self.n == 1:
            self.start = time.perf_counter()
        elif self.n == self.total:
            print(json.dumps((self.total - 1) / (time.perf_counter() - self.start)), flush=True)
            self.done.set()


def round_trips(once):
    times = []
    for _ in range(PINGS):
        start = time.perf_counter()
        once()
        times.append(time.perf_counter() - start)
    print(json.dumps(statistics.median(times[200:]) * 1e6), flush=True)


def ours(
    role,
    kind,
    n,
    size=64,
    causal=False,
    pull=False,
    keyed=False,
    typed=False,
    topics=1,
    blocking=False,
    request=False,
):
    import orderwire as ow
    import orderwire.sync

    order = ow.DeltaCausal(lifetime_ms=20_000) if causal else ow.Unordered()
    extra = {"type": Reading} if typed else {}
    out = [ow.Topic(f"t/{i}", order, slow_member="block", **extra) for i in range(topics)]
    back = ow.Topic("back", order)
    data = Reading("boiler", 81.5, 7) if typed else bytes(size)
    options = {"members": MEMBERS, "insecure": True, "restarted": False}
    tags = {"key": b"valve-7", "headers": {"unit": b"bar"}} if keyed else {}
    count, queue = Count(n), {"queue_samples_max": n}

    if blocking:
        with ow.sync.Participant(role, **options) as p:
            if request and role == "sub":
                p.responder("echo", lambda sample: sample.data)
            elif request:
                p.wait_responders("echo", timeout_s=30)
                round_trips(lambda: p.request("echo", data))
            elif role == "pub":
                w = p.writer(out[0])
                r = p.reader(back) if kind == "rtt" else None
                w.wait_matched(timeout_s=30)
                time.sleep(0.5)
                if r:
                    round_trips(lambda: (w.write(data), r.take(timeout_s=10)))
                else:
                    for _ in range(n):
                        w.write(data)
                    w.flush()
            elif kind == "rtt":
                w = p.writer(back)
                for sample in p.reader(out[0]):
                    w.write(sample.data)
            elif pull:
                for sample in p.reader(out[0], **queue):
                    count(sample)
            else:
                p.reader(out[0], callback=count, **queue)
            time.sleep(600)

    async def main():
        async with ow.Participant(role, **options) as p:
            if role == "pub":
                writers = [p.writer(t) for t in out]
                r = p.reader(back) if kind == "rtt" else None
                for w in writers:
                    await w.wait_matched(1, 30)
                await asyncio.sleep(0.5)
                if r:
                    times = []
                    for _ in range(n):
                        start = time.perf_counter()
                        w.write(data)
                        await r.read()
                        times.append(time.perf_counter() - start)
                    print(json.dumps(statistics.median(times[200:]) * 1e6), flush=True)
                else:
                    for _i in range(0, n, 100):
                        for w in writers * (100 // topics):
                            try:
                                w.write(data, **tags) if keyed else w.write(data)
                            except ow.BufferFullError:
                                await w.drain()
                                w.write(data, **tags)
                        await w.drain()
                        await asyncio.sleep(0)
            elif kind == "rtt":
                w = p.writer(back)
                p.reader(out[0], callback=lambda sample: w.write(sample.data) and None)
            elif pull:
                async for sample in p.reader(out[0], **queue):
                    count(sample)
            else:
                for t in out:
                    p.reader(t, callback=count, own=False, **queue)
            await asyncio.sleep(600)

    asyncio.run(main())


def zenoh(
    role, kind, n, size=64, pull=False, keyed=False, typed=False, topics=1, request=False, **_
):
    import msgspec
    import zenoh as z

    config = z.Config()
    config.insert_json5("scouting/multicast/enabled", "false")
    config.insert_json5("transport/shared_memory/enabled", "false")
    config.insert_json5(
        "listen/endpoints", json.dumps([f"tcp/{SUB}:7447"] if role == "sub" else [])
    )
    if role == "pub":
        time.sleep(1)
        config.insert_json5("connect/endpoints", json.dumps([f"tcp/{SUB}:7447"]))
    s, count, block = z.open(config), Count(n), {"congestion_control": z.CongestionControl.BLOCK}
    data, value = bytes(size), Reading("boiler", 81.5, 7)
    encode, decode = msgspec.json.Encoder().encode, msgspec.json.Decoder(Reading).decode
    if role == "pub":
        writers = [s.declare_publisher(f"t/{i}", **block) for i in range(topics)]
        r = s.declare_subscriber("back")
        time.sleep(0.7)
        if request:
            round_trips(lambda: s.get("echo", payload=data).recv())
        elif kind == "rtt":
            round_trips(lambda: (writers[0].put(data), r.recv()))
        else:
            for _ in range(0, n, 100):
                for w in writers * (100 // topics):
                    if keyed:
                        w.put(data, attachment=b"valve-7;unit=bar")
                    else:
                        w.put(encode(value) if typed else data)
    elif request:
        queries = s.declare_queryable("echo", complete=True)
        for query in queries:
            with query:
                query.reply("echo", query.payload)
    elif kind == "rtt":
        w, r = s.declare_publisher("back", **block), s.declare_subscriber("t/0")
        for sample in r:
            w.put(sample.payload)
    elif pull:
        r = s.declare_subscriber("t/0")
        for sample in r:
            count(sample.payload.to_bytes())
    else:
        read = (
            (lambda x: count(decode(x.payload.to_bytes())))
            if typed
            else (lambda x: count(x.payload.to_bytes()))
        )
        keep = [s.declare_subscriber(f"t/{i}", read) for i in range(topics)]  # noqa: F841
    time.sleep(600)


def zmq(role, kind, n, size=64, **_):
    import zmq as z

    s, data = z.Context().socket(z.PAIR), bytes(size)
    (s.bind if role == "sub" else s.connect)(f"tcp://{SUB}:7447")
    if role == "pub":
        time.sleep(0.7)
        if kind == "rtt":
            round_trips(lambda: (s.send(data), s.recv()))
        else:
            for _ in range(n):
                s.send(data)
    else:
        count = Count(n)
        while True:
            s.send(s.recv()) if kind == "rtt" else count(s.recv())
    time.sleep(600)


def measure(hosts, system, case):
    nodes = {
        role: subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                hosts[role],
                sys.executable,
                __file__,
                "--node",
                system,
                role,
                case,
            ],
            stdout=subprocess.PIPE,
        )
        for role in ("sub", "pub")
    }
    timer = threading.Timer(60, lambda: [node.kill() for node in nodes.values()])
    timer.start()
    try:
        line = nodes["sub" if CASES[case][0] == "rate" else "pub"].stdout.readline()
    finally:
        timer.cancel()
        for node in nodes.values():
            node.kill()
            node.wait()
    if not line:
        sys.exit(f"{system} did not finish {case}")
    return json.loads(line)


def main():
    if sys.argv[1:2] == ["--node"]:
        system, role, case = sys.argv[2:]
        kind, options, _, n = CASES[case]
        return globals()[system](role, kind, n, **options)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    hosts = {role: f"everyday-{role}-{os.getpid()}" for role in MEMBERS}

    def ip(command):
        subprocess.run(["ip", *command.split()], check=True)

    rows = {}
    try:
        for host in hosts.values():
            ip(f"netns add {host}")
        ip(f"-n {hosts['pub']} link add wire type veth peer wire netns {hosts['sub']}")
        for role, address in ("pub", PUB), ("sub", SUB):
            ip(f"-n {hosts[role]} address add {address}/24 dev wire")
            ip(f"-n {hosts[role]} link set wire up")
            ip(f"-n {hosts[role]} link set lo up")
        for case in args.cases:
            kind, _, peer, _ = CASES[case]
            runs = [[measure(hosts, s, case) for s in ("ours", peer)] for _ in range(args.repeats)]
            mine, theirs = (statistics.median(column) for column in zip(*runs, strict=True))
            # Above 1, Orderwire is ahead, for rates and for round trips.
            lead = mine / theirs if kind == "rate" else theirs / mine
            rows[case] = {
                "ours": round(mine),
                "peer": peer,
                "theirs": round(theirs),
                "lead": round(lead, 2),
            }
            unit = "/s" if kind == "rate" else "µs"
            print(
                f"{case:14} {mine:9,.0f} {peer:5} {theirs:9,.0f} {unit} lead {lead:.2f}",
                file=sys.stderr,
            )
    finally:
        for host in hosts.values():
            subprocess.run(["ip", "netns", "delete", host], check=False)
    if args.json:
        print(json.dumps(rows))
    return None


if __name__ == "__main__":
    main()
