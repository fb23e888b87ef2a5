"""Start-up of the discovery paper's population, in each way of joining that the guides use.

Seven participants in eight have 79 endpoints and the others 630. Each creates its writers, then
readers for its neighbour's topics. The clock runs from a common start, until every writer that has
a reader is matched. Before it, each process has done its imports, which include `cryptography` in
`Credentials.load`.

    local         `Participant(name)`
    address       `orderwire up`
    address-tls   `orderwire up` with certificates and users
    tls           `orderwire bootstrap` with certificates
    cyclone       Cyclone DDS, without security
    zenoh         Zenoh, without TLS

All figures but `seconds` are means per participant:

    cpu_ms        CPU time until all are matched; `server_cpu_ms` is that of the servers
    sockets, mib  Sockets and proportional set size, two seconds later
    sockets_peak  The most sockets at once until then, including the servers' ends of connections
    connects      TCP connections opened until then

Needs root, iproute2, cyclonedds and eclipse-zenoh, and runs in a network namespace of its own that
has only loopback. The default id space holds 256 participants.

    python benchmarks/boot.py [--participants 64] [--open-files 1024] [--json] [WAY ...]
"""

import argparse
import asyncio
import json
import os
import resource
import secrets
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, chdir, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import harness
import psutil

WAYS = "local", "address", "address-tls", "tls", "cyclone", "zenoh"
ADDRESS = "127.0.0.1:7400"
ORDERWIRE = [sys.executable, "-m", "orderwire"]
TLS = "--tls-cert keys/server.pem --tls-key keys/server.key --tls-ca keys/ca.pem"
UP = f"up --data data --listen {ADDRESS} --no-web --json"
SERVERS = {
    "address": UP,
    "address-tls": f"{UP} --users users.txt --authorize {TLS}",
    "tls": f"bootstrap --listen {ADDRESS} --first --json {TLS}",
}
SETTLE_S = 2.0
SAMPLE_S = 0.02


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


def ours(way, me, written, read, needed):
    from orderwire import Credentials, DeltaCausal, Participant, Topic

    options = {"local": {}, "tls": {"bootstrap": ADDRESS}}.get(way, {"address": ADDRESS})
    if way.endswith("tls"):
        files = {"cert": f"keys/p{me}.pem", "key": f"keys/p{me}.key", "ca": "keys/ca.pem"}
        options["credentials"] = Credentials.load(**files)

    async def main():
        order = DeltaCausal(lifetime_ms=250)
        async with Participant(f"p{me}", restarted=False, join_s=120, **options) as p:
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


def start_server(way, n, stack):
    """Return the processes of the servers that this way needs, once they are ready."""
    if way.endswith("tls"):
        certs = [*ORDERWIRE, "certs", "keys"]
        for names in (["server", "--host", "127.0.0.1"], [f"p{me}" for me in range(n)]):
            subprocess.run([*certs, *names], check=True, stdout=subprocess.DEVNULL)
        Path("users.txt").touch(0o600)
        Path("users.txt").write_text(f"admin={secrets.token_hex()}\n")
    if way not in SERVERS:
        return []
    command = [*ORDERWIRE, *SERVERS[way].split()]
    with Path("server.log").open("w") as log:
        server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log))
    stack.callback(server.terminate)
    if not server.stdout.readline():
        sys.exit(Path("server.log").read_text())
    return [server.pid, *(each.pid for each in psutil.Process(server.pid).children(recursive=True))]


def start_nodes(way, n, open_files, stack):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    nodes = []
    for me in range(n):
        command = [sys.executable, __file__, "--node", way, str(me), str(n)]
        nodes.append(stack.enter_context(subprocess.Popen(command, **pipes)))
        stack.callback(nodes[-1].kill)
        if open_files:
            resource.prlimit(nodes[-1].pid, resource.RLIMIT_NOFILE, (open_files, open_files))
    stack.callback(kill, nodes)  # all at once, so that none reacts to the loss of another
    for node in nodes:
        node.stdout.readline()
    return nodes


def kill(nodes):
    for node in nodes:
        node.kill()


def sockets_in_use():
    """Return the number of sockets in this network namespace."""
    return int(Path("/proc/net/sockstat").read_text().split()[2])


def connects():
    """Return the number of TCP connections that this network namespace has opened."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("ActiveOpens")])


def measure(way, n, limit_s, open_files, stack):
    """Return the figures of one start, or None if a participant failed or the limit passed."""
    servers = start_server(way, n, stack)
    nodes = start_nodes(way, n, open_files, stack)
    pids, samples, done = [node.pid for node in nodes], [sockets_in_use()], threading.Event()

    def watch():
        while not done.wait(SAMPLE_S):
            samples.append(sockets_in_use())
            if time.monotonic() > began + limit_s:
                kill(nodes)

    cpu_s, server_cpu_s, connected = harness.cpu_s_of(pids), harness.cpu_s_of(servers), connects()
    began = time.monotonic()
    threading.Thread(target=watch).start()
    stack.callback(done.set)
    for node in nodes:
        node.stdin.write("\n")
    if not all(node.stdout.readline() for node in nodes):
        return None
    figures = {
        "seconds": round(time.monotonic() - began, 2),
        "cpu_ms": round((harness.cpu_s_of(pids) - cpu_s) / n * 1e3),
        "server_cpu_ms": round((harness.cpu_s_of(servers) - server_cpu_s) / n * 1e3),
    }
    time.sleep(SETTLE_S)
    done.set()
    return figures | {
        "connects": round((connects() - connected) / n),
        "sockets_peak": round((max(samples) - samples[0]) / n),
        "sockets": round(statistics.mean(map(sockets_of, pids))),
        "mib": round(statistics.mean(map(mib_of, pids))),
    }


def sockets_of(pid):
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            count += descriptor.readlink().name.startswith("socket:")
    return count


def mib_of(pid):
    return psutil.Process(pid).memory_full_info().pss / 2**20


def main():
    if sys.argv[1:2] == ["--node"]:
        way, (me, n) = sys.argv[2], map(int, sys.argv[3:])
        run = {"cyclone": cyclone, "zenoh": zenoh}.get(way, partial(ours, way))
        run(me, *plan(me, n))
        return
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("ways", nargs="*", default=WAYS, metavar="WAY")
    parser.add_argument("--participants", type=int, default=64)
    parser.add_argument("--open-files", type=int, help="each participant's limit of open files")
    parser.add_argument("--limit-s", type=float, default=90)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if unknown := set(args.ways) - set(WAYS):
        parser.error(f"unknown ways {sorted(unknown)}; choose from {', '.join(WAYS)}")
    if "BOOT_INSIDE" not in os.environ:
        os.environ["BOOT_INSIDE"] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up", "multicast", "on"], check=True)
    subprocess.run(["ip", "route", "add", "224.0.0.0/4", "dev", "lo"], check=True)
    os.environ.pop("ORDERWIRE_ADDRESS", None)
    results = {}
    for way in args.ways:
        with tempfile.TemporaryDirectory() as folder, chdir(folder), ExitStack() as stack:
            os.environ.update(ORDERWIRE_RUNTIME_DIR=folder, XDG_STATE_HOME=folder)
            results[way] = measure(way, args.participants, args.limit_s, args.open_files, stack)
        print(f"{way:12} {results[way] or 'not finished'}", file=sys.stderr)
    if args.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
