"""Start-up of the discovery paper's population, with real writers and readers in every system.

Seven participants in eight have 79 endpoints and the others 630. Each creates its writers, then
readers for its neighbour's topics. The clock runs from a common start, after imports, until every
writer that has a reader is matched. Needs root, iproute2, cyclonedds and eclipse-zenoh, and runs in
a network namespace of its own that has only loopback.

    python benchmarks/startup.py [--participants 16] [--json] [SYSTEM ...]
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import threading
import time
from dataclasses import dataclass

BOOTSTRAP = "127.0.0.1:7400"


def plan(me, n):
    """Return my written topics, my read topics, and how many of the former have a reader."""
    # [S002:tab.3]

    def endpoints(k):
        return 630 if k % n % 8 == 7 else 79

    written = [f"p{me}/t{k}" for k in range((endpoints(me) + 1) // 2)]
    read = [f"p{(me + 1) % n}/t{k}" for k in range(endpoints(me) // 2)]
    return written, read, endpoints(me - 1) // 2


def start():
    print("ready", flush=True)
    sys.stdin.readline()


def ours(me, written, read, needed):
    from orderwire import DeltaCausal, Participant, Topic

    async def main():
        order = DeltaCausal(lifetime_ms=250)
        async with Participant(f"p{me}", bootstrap=BOOTSTRAP, restarted=False) as p:
            writers = [p.writer(Topic(name, order)) for name in written]
            for name in read:
                p.reader(Topic(name, order))
            for writer in writers[:needed]:
                await writer.wait_matched(1, 600)
            print("matched", flush=True)
            await asyncio.sleep(600)

    start()
    asyncio.run(main())


def cyclone(me, written, read, needed):
    from cyclonedds.domain import DomainParticipant
    from cyclonedds.idl import IdlStruct
    from cyclonedds.pub import DataWriter
    from cyclonedds.sub import DataReader
    from cyclonedds.topic import Topic

    @dataclass
    class Tiny(IdlStruct):
        value: int

    start()
    p = DomainParticipant()
    writers = [DataWriter(p, Topic(p, name, Tiny)) for name in written]
    readers = [DataReader(p, Topic(p, name, Tiny)) for name in read]  # noqa: F841
    for writer in writers[:needed]:
        while not writer.get_publication_matched_status().current_count:
            time.sleep(0.02)
    print("matched", flush=True)
    time.sleep(600)


def zenoh(me, written, read, needed):
    import zenoh as z

    config = z.Config()
    config.insert_json5("scouting/multicast/interface", '"lo"')
    config.insert_json5("listen/endpoints", '["tcp/127.0.0.1:0"]')
    start()
    s = z.open(config)
    writers = [s.declare_publisher(name) for name in written]
    readers = [s.declare_subscriber(name) for name in read]  # noqa: F841
    for writer in writers[:needed]:
        while not writer.matching_status.matching:
            time.sleep(0.02)
    print("matched", flush=True)
    time.sleep(600)


def measure(system, n, limit_s):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    command = [sys.executable, __file__, "--node", system]
    nodes = [subprocess.Popen([*command, str(me), str(n)], **pipes) for me in range(n)]
    try:
        for node in nodes:
            node.stdout.readline()
        timer = threading.Timer(limit_s, lambda: [node.kill() for node in nodes])
        timer.start()
        began = time.monotonic()
        for node in nodes:
            node.stdin.write("\n")
        finished = all(node.stdout.readline() for node in nodes)
        timer.cancel()
        return round(time.monotonic() - began, 2) if finished else None
    finally:
        for node in nodes:
            node.kill()
            node.wait()


def main():
    if sys.argv[1:2] == ["--node"]:
        me, n = map(int, sys.argv[3:])
        return globals()[sys.argv[2]](me, *plan(me, n))
    if "STARTUP_INSIDE" not in os.environ:
        os.environ["STARTUP_INSIDE"] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("systems", nargs="*", default=["ours", "cyclone", "zenoh"])
    parser.add_argument("--participants", type=int, default=16)
    parser.add_argument("--limit-s", type=float, default=90)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    subprocess.run(["ip", "link", "set", "lo", "up", "multicast", "on"], check=True)
    subprocess.run(["ip", "route", "add", "224.0.0.0/4", "dev", "lo"], check=True)
    server = subprocess.Popen(
        [sys.executable, "-m", "orderwire", "bootstrap", "--listen", BOOTSTRAP, "--first"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        server.stdout.readline()
        seconds = {}
        for system in args.systems:
            seconds[system] = measure(system, args.participants, args.limit_s)
            print(f"{system:8} {seconds[system] or 'not finished'} s", file=sys.stderr)
    finally:
        server.kill()
    if args.json:
        print(json.dumps(seconds))
    return None


if __name__ == "__main__":
    main()
