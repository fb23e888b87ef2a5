"""Latency and CPU time of paced sensor data between processes of one host, with default settings.

The publisher fills a buffer and makes one call per message. Latency runs from before that call
until a subscriber has the payload: as `bytes` in the comparison with Zenoh, and as a read-only
view (`zero_copy=True`) in the comparison with iceoryx2. CPU time is that of all processes, per
delivered message. A run that loses a message is an error. Needs root for the network namespace.
"""

import argparse
import json
import statistics
import sys
import time
from pathlib import Path

import harness
import psutil
from peers import prerequisites
from peers.robot_node import CASES
from peers.testbed import RunError, testbed

NODE = Path(__file__).parent / "peers" / "robot_node.py"
OURS = {"zenoh": "ours", "iceoryx2": "zero-copy"}
"""Peer → the use of Orderwire that does the same work."""
TITLES = {
    "ours": "Orderwire",
    "zenoh": "Zenoh",
    "zero-copy": "Orderwire, `zero_copy`",
    "iceoryx2": "iceoryx2",
}
FIGURES = {
    "p50_us": "Median latency (µs)",
    "p99_us": "99th percentile of latency (µs)",
    "cpu_us": "CPU time per delivery (µs)",
    "reader_mib": "Memory of a reader (MiB)",
}
SETTLE_S = 1
LIMIT_S = 30


def measure(system: str, name: str, options: argparse.Namespace) -> dict[str, float]:
    case = CASES[name]
    count = case.rate * (1 if options.quick else 3)
    roles = ["pub"] + [f"sub{index}" for index in range(case.subscribers)]
    roles += [f"hop{index}" for index in range(case.hops)]
    with testbed(1) as bed:
        nodes = [
            bed.start(0, sys.executable, NODE, system, role, name, count, bed.folder)
            for role in roles
        ]
        publisher, subscribers = nodes[0], nodes[1 : 1 + case.subscribers]
        pids = [node.process.pid for node in nodes]
        for node in reversed(nodes):
            node.expect("ready", 2 * LIMIT_S)
        time.sleep(SETTLE_S)
        before_s = harness.cpu_s_of(pids)
        publisher.send("start")
        for node in subscribers:
            node.expect("done", LIMIT_S)
        cpu_s = harness.cpu_s_of(pids) - before_s
        memory = psutil.Process(pids[1]).memory_info().rss
        latencies_ns = []
        for node in subscribers:
            node.send("report")
            latencies_ns += json.loads(node.expect("["))
        for node in nodes:
            node.wait()  # a killed peer would leave its shared memory behind
    latencies_ns.sort()
    return {
        "p50_us": latencies_ns[len(latencies_ns) // 2] / 1e3,
        "p99_us": latencies_ns[len(latencies_ns) * 99 // 100] / 1e3,
        "cpu_us": cpu_s * 1e6 / (case.deliveries(count) * (case.subscribers + case.hops)),
        "reader_mib": memory / 2**20,
    }


def compare(name: str, systems: list[str], options: argparse.Namespace) -> dict[str, dict]:
    """Return each system's medians, and under `ratios` ours divided by each peer's."""
    runs = [{s: measure(s, name, options) for s in systems} for _ in range(options.repeats)]
    row = {
        s: {key: round(statistics.median(run[s][key] for run in runs)) for key in FIGURES}
        for s in systems
    }
    row["ratios"] = {
        peer: {key: round(row[OURS[peer]][key] / row[peer][key], 2) for key in FIGURES}
        for peer in options.peers
    }
    return row


def print_tables(rows: dict[str, dict], systems: list[str]) -> None:
    columns = [f"{TITLES[s]} | Ratio" if s in OURS else TITLES[s] for s in systems]
    for key, title in FIGURES.items():
        header = " | ".join(columns)
        print(f"| {title} | {header} |\n|---|{'--:|' * (header.count('|') + 1)}")
        for name, row in rows.items():
            cells = [
                f"{row[s][key]:,}" + (f" | {row['ratios'][s][key]:.2f}" if s in OURS else "")
                for s in systems
            ]
            print(f"| {CASES[name].title} | {' | '.join(cells)} |")
        print()


def main() -> None:
    parser = harness.arguments(__doc__, repeats=3)
    parser.add_argument("cases", nargs="*", help=f"default: all of {', '.join(CASES)}")
    parser.add_argument("--peers", nargs="*", choices=OURS, default=list(OURS), help="default: all")
    options = parser.parse_args()
    if unknown := sorted(set(options.cases) - set(CASES)):
        parser.error(f"unknown cases {', '.join(unknown)}; choose from {', '.join(CASES)}")
    names = options.cases or list(CASES)
    systems = [system for peer in options.peers for system in (OURS[peer], peer)] or ["ours"]
    if problems := prerequisites.unavailable(systems):
        sys.exit("\n".join(f"{system}: {problem}" for system, problem in problems.items()))
    rows = {}
    for name in names:
        try:
            rows[name] = compare(name, systems, options)
        except RunError as error:
            print(f"{name} failed: {error}", file=sys.stderr)
            continue
        for system in systems:
            figures = "  ".join(f"{key} {value:6,}" for key, value in rows[name][system].items())
            print(f"{name:16} {system:9} {figures}", file=sys.stderr)
    if options.json:
        print(json.dumps(rows))
    else:
        print_tables(rows, systems)
    sys.exit(len(rows) < len(set(names)))


if __name__ == "__main__":
    main()
