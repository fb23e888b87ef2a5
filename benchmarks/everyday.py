"""Rates and round trips of ordinary programs, between two hosts with a 1,500-byte MTU.

Every system uses its public API, makes one call per message and loses nothing: a run that loses a
message is an error. A rate is counted at a subscriber, between its first and last message. The
`log-` cases run on one host, with `orderwire broker`. Needs root for the network namespaces.

Between the hosts, both systems use mutual TLS with the same certificates. ZeroMQ has no TLS, so it
is the peer of `Unordered` only with --plaintext, and Zenoh is otherwise.
"""

import argparse
import json
import statistics
import subprocess
import sys
from pathlib import Path

import harness
from peers import prerequisites
from peers.everyday_node import BROKER, CASES, PUB, SUB, Case
from peers.testbed import RunError, Testbed, connect_pair, testbed

NODE = Path(__file__).parent / "peers" / "everyday_node.py"
PEERS = {"zmq": "ZeroMQ", "zenoh": "Zenoh", "kafka": "confluent-kafka", "plain": "Unencrypted"}
LIMIT_S = 90
ORDERWIRE = (sys.executable, "-m", "orderwire")


def peer_of(name: str, options: argparse.Namespace) -> str:
    peer = CASES[name].peer
    return "zenoh" if peer == "zmq" and not options.plaintext else peer


def measure(system: str, name: str, options: argparse.Namespace) -> float:
    case = CASES[name]
    pings = case.kind == "rtt" and options.delay_ms
    count = max(100, case.count // (20 if options.quick or pings else 1))
    tls = system == "ours" if case.peer == "plain" else not options.plaintext
    readers = [f"sub{index}" for index in range(case.subscribers)]

    def start(bed: Testbed, host: int, role: str):
        keys = bed.folder if tls else ""
        return bed.start(host, sys.executable, NODE, system, role, name, count, keys)

    with testbed(2, lambda bed: connect_pair(bed, options.delay_ms)) as bed:
        if case.peer == "kafka":
            data = f"--data={bed.folder / 'log'}"
            bed.start(0, *ORDERWIRE, "broker", data, f"--listen={BROKER}", "--json").expect("{")
            return float(start(bed, 0, "pub").expect("=", LIMIT_S)[1:])
        if tls:
            certs = [*ORDERWIRE, "certs", bed.folder, "pub", *readers, "--host", PUB, "--host", SUB]
            subprocess.run(certs, check=True, capture_output=True)
        subscribers = [start(bed, 1, role) for role in readers]
        for node in subscribers:
            node.expect("ready")
        publisher = start(bed, 0, "pub")
        reporting = subscribers if case.kind == "rate" else [publisher]
        figures = [float(node.expect("=", LIMIT_S)[1:]) for node in reporting]
    return min(figures) * (case.subscribers if case.apart else 1)


def rounded(value: float) -> str:
    return f"{float(f'{value:.3g}'):,.0f}"


def print_tables(rows: dict[str, dict]) -> None:
    for title, is_rate in ("Messages per second", True), ("Median round trip (µs)", False):
        chosen: dict[str, Case] = {n: CASES[n] for n in rows if (CASES[n].kind != "rtt") == is_rate}
        if chosen:
            print(f"| {title} | Orderwire | Peer | Ratio |\n|---|--:|--:|--:|")
            for name, case in chosen.items():
                ours, theirs, ratio = (rows[name][key] for key in ("ours", "theirs", "ratio"))
                peer = f"{PEERS[rows[name]['peer']]}: {rounded(theirs)}"
                print(f"| {case.title} | {rounded(ours)} | {peer} | {ratio:.2f} |")
            print()


def main() -> None:
    parser = harness.arguments(__doc__, repeats=3)
    parser.add_argument("cases", nargs="*", help=f"default: all of {', '.join(CASES)}")
    parser.add_argument("--delay-ms", type=float, default=0, help="delay in each direction")
    parser.add_argument("--plaintext", action="store_true", help="compare without TLS")
    options = parser.parse_args()
    if unknown := sorted(set(options.cases) - set(CASES)):
        parser.error(f"unknown cases {', '.join(unknown)}; choose from {', '.join(CASES)}")
    names = options.cases or list(CASES)
    if problems := prerequisites.unavailable({peer_of(name, options) for name in names}):
        sys.exit("\n".join(f"{peer}: {problem}" for peer, problem in problems.items()))
    rows = {}
    for name in names:
        peer = peer_of(name, options)
        try:
            runs = [
                [measure(system, name, options) for system in ("ours", peer)]
                for _ in range(options.repeats)
            ]
        except RunError as error:
            print(f"{name} failed: {error}", file=sys.stderr)
            continue
        ours, theirs = (statistics.median(column) for column in zip(*runs, strict=True))
        ratio = round(ours / theirs, 2)
        rows[name] = {"ours": round(ours), "peer": peer, "theirs": round(theirs), "ratio": ratio}
        print(f"{name:16} {ours:11,.0f}  {peer:5} {theirs:11,.0f}  {ratio:.2f}", file=sys.stderr)
    if options.json:
        print(json.dumps(rows))
    else:
        print_tables(rows)
    sys.exit(len(rows) < len(set(names)))


if __name__ == "__main__":
    main()
