"""Total order between hosts: on a narrow link, by fan-out, and saturated.

narrow     seconds and megabytes sent by all hosts until one reader has 2 MB, or 100 messages of
           40 kB, over 10 Mbit/s links; compared with `Fifo`
urgent     milliseconds for 9 bytes on another topic, written after 4 MB on that link, in the same
           ordering domain and in one of their own
fan-out    bytes that the relay sends per payload byte, when 1 to 4 of four other members read
saturated  messages per second when three members write 200 bytes to all; compared with NATS

The relay has a host of its own, except when saturated. Needs root for the network namespaces.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from typing import Any

import harness
from peers import order_runs, prerequisites
from peers.testbed import INTERFACE, Testbed, address, testbed

from orderwire import Fifo, Order, Participant, Sample, SelectiveTotal, Topic

MEGABITS = 10
RELAY_PORT = 7500
NARROW = {"2 MB": [2_000_000], "100 x 40 kB": [40_000] * 100}
FAN_OUT_SIZES = [1_000] * 2_000
OTHERS = 4
PARTS = ("narrow", "urgent", "fan-out", "saturated")


def order_of(name: str, members: int) -> Order:
    if name == "total":
        return SelectiveTotal(relay=f"{address(members)}:{RELAY_PORT}")
    return Fifo(domain=name)


async def node(me: int, run: dict[str, Any]) -> None:
    """Member 0 writes, and the next `readers` read. Each prints when it began or ended."""
    count = run["members"]
    members = {str(each): f"{address(each)}:7400" for each in range(count)}
    bulk = Topic("bulk", order_of(run["order"], count))
    urgent = Topic("urgent", order_of(run["urgent"] or run["order"], count))
    done, left = asyncio.Event(), len(run["sizes"])

    def take(sample: Sample) -> None:
        nonlocal left
        left -= 1
        if not left or sample.topic == urgent.name:
            done.set()

    async with Participant(str(me), members=members, insecure=True, restarted=False) as own:
        if me == 0:
            writer, alarm = own.writer(bulk), own.writer(urgent)
            await writer.wait_matched(run["readers"])
            await alarm.wait_matched(count - 1)
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.readline)
            began = time.monotonic()
            for size in run["sizes"]:
                writer.write(bytes(size))
                await writer.drain()
            if run["urgent"]:
                await asyncio.sleep(0.5)
                began = time.monotonic()
                alarm.write(b"emergency")
            print("at", began, flush=True)
        else:
            own.reader(urgent, callback=take)
            if me <= run["readers"]:
                own.reader(bulk, callback=(lambda _: None) if run["urgent"] else take)
                await done.wait()
                print("at", time.monotonic(), flush=True)
        await asyncio.to_thread(sys.stdin.readline)


def sent_by(bed: Testbed, host: int) -> int:
    (link,) = json.loads(bed.hosts[host].run(f"ip -s -j link show {INTERFACE}"))
    return link["stats64"]["tx"]["bytes"]


def transfer(
    order: str,
    sizes: list[int],
    *,
    megabits: int = 0,
    others: int = 1,
    readers: int = 1,
    **more: str,
) -> dict[str, float]:
    """Return the duration, and the bytes sent by all hosts and by the relay."""
    members = others + 1
    run = {"order": order, "sizes": sizes, "members": members, "readers": readers, "urgent": ""}
    with testbed(members + 1) as bed:
        if megabits:
            bed.set_bandwidth(megabits)
        if order == "total":
            listen = f"--listen={address(members)}:{RELAY_PORT}"
            relay = bed.start(
                members, sys.executable, "-m", "orderwire", "channel", listen, "--insecure"
            )
            relay.expect("listening")
        writer, *rest = (
            bed.start(me, sys.executable, __file__, "--node", me, json.dumps(run | more))
            for me in range(members)
        )
        writer.expect("ready")
        before = bed.traffic()[1], sent_by(bed, members)
        writer.send("go")
        began = float(writer.expect("at").split()[1])
        ended = max(float(each.expect("at").split()[1]) for each in rest[:readers])
        return {
            "seconds": ended - began,
            "bytes": bed.traffic()[1] - before[0],
            "relay_bytes": sent_by(bed, members) - before[1],
        }


def measure(part: str) -> dict[str, float]:
    found = {}
    if part == "narrow":
        for name, sizes in NARROW.items():
            for order in ("total", "fifo"):
                result = transfer(order, sizes, megabits=MEGABITS)
                found[f"{name}, {order}, s"] = result["seconds"]
                found[f"{name}, {order}, MB sent"] = result["bytes"] / 1e6
    elif part == "urgent":
        for name, domain in (("same domain", "bulk"), ("own domain", "urgent")):
            result = transfer("bulk", [4_000_000], megabits=MEGABITS, urgent=domain)
            found[f"urgent, {name}, ms"] = result["seconds"] * 1e3
    elif part == "fan-out":
        for readers in (1, 2, OTHERS):
            result = transfer("total", FAN_OUT_SIZES, others=OTHERS, readers=readers)
            ratio = result["relay_bytes"] / sum(FAN_OUT_SIZES)
            found[f"{readers} of {OTHERS} read, relay bytes per payload byte"] = ratio
    else:
        for name, system in (("total", "selective-total"), ("nats", "nats")):
            if problem := prerequisites.missing(system):
                print(f"{system}: {problem}", file=sys.stderr)
                continue
            flood = order_runs.flood(system, members=3, count=30_000, size=200)
            if "error" in flood or flood["lost"]:
                raise SystemExit(f"{system}: {flood}")
            found[f"saturated, {name}, messages per s"] = flood["messages_per_s"]
    return found


def main() -> None:
    parser = harness.arguments(__doc__, repeats=1)
    parser.add_argument("--parts", nargs="+", default=PARTS, choices=PARTS, help="workloads")
    parser.add_argument("--node", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.node:
        asyncio.run(node(int(options.node[0]), json.loads(options.node[1])))
        return
    if problem := prerequisites.missing_network():
        raise SystemExit(problem)
    found: dict[str, float] = {}
    for part in options.parts:
        runs = [measure(part) for _ in range(options.repeats)]
        found |= {key: round(statistics.median(run[key] for run in runs), 2) for key in runs[0]}
    rivals = {key: value for key, value in found.items() if ", fifo," in key or ", nats," in key}
    ratios = {
        f"{ours} / {name}": round(found[ours] / value, 2)
        for key, value in rivals.items()
        for name in ("fifo", "nats")
        if (ours := key.replace(name, "total")) != key
    }
    harness.report(
        "total-links",
        ours={key: value for key, value in found.items() if key not in rivals},
        rivals=rivals,
        ratios=ratios,
        repeats=options.repeats,
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
