"""Total-order throughput and latency, compared with Corosync, JGroups, NATS and PySyncObj.

Orderwire runs `TotalGroup`, with the relay in member 0's process. The baselines are Corosync's
closed process groups (agreed order), JGroups' sequencer, one NATS server and PySyncObj (Raft,
1 ms tick, no log compaction). Every message goes to all members. Figures are medians over the runs.

All connections use mutual TLS, which leaves NATS as the only baseline. --plaintext runs them all.
With --voters, it compares a `SelectiveTotal` topic with voters and one with a separate relay.

saturated  three members write 200-byte messages at full speed (not run for JGroups)
paced      three members, 1,000 messages per second in total, replies included
lossy      four members, 800 messages per second, 2 % frame loss

Needs root for the network namespaces. A system that is not installed is reported with the command
that installs it.
"""

import argparse
import json
import statistics
import sys
from typing import Any

import harness
import peers_order
from peers import order_runs, prerequisites

OURS = "selective-total"
RIVALS = ("cpg", "jgroups-seq", "nats", "pysyncobj")
STEADY = {"paced": (3, 5.0, 0.0), "lossy": (4, 8.75, 2.0)}
"""Members, milliseconds between two messages of each, percent of frames lost.  Of what n
members write (n - 1)/n is answered: 600 + 400 and 457 + 343 messages a second."""
FLOOD_MEMBERS = 3
FLOOD_BYTES = 200
LOADS = ("saturated", *STEADY)
GOALS = {"messages_per_s": 10_000, "paced": 2.0, "lossy": (10.0, 100.0)}


def run(system: str, load: str, options: argparse.Namespace) -> dict[str, Any]:
    """Run one system once. A failed run has an `error`."""
    tls = not options.plaintext
    if load == "saturated":
        return order_runs.flood(
            system, members=FLOOD_MEMBERS, count=options.messages, size=FLOOD_BYTES, tls=tls
        )
    members, interval_ms, loss = STEADY[load]
    return order_runs.steady(
        system,
        members=members,
        loss_percent=loss,
        seconds=options.seconds,
        interval_ms=interval_ms,
        drain_s=options.drain,
        lifetime_ms=0.0,
        tls=tls,
    )


def medians(load: str, runs: list[dict[str, Any]]) -> dict[str, Any]:
    """Return what the table shows of these runs."""
    if load != "saturated":
        return peers_order.medians(runs)
    good = [each for each in runs if "error" not in each]
    if not good:
        return {"runs": 0, "errors": [each["error"] for each in runs]}
    return {
        "runs": len(good),
        "messages_per_s": statistics.median(each["messages_per_s"] for each in good),
        "lost": max(each["lost"] for each in good),
        "same_order": all(each["same_order"] for each in good),
    }


def main() -> None:
    """Run every system at every load, once a round."""
    parser = harness.arguments(__doc__, repeats=3)
    prerequisites.accept_harness(parser)
    parser.add_argument("--seconds", type=float, default=4.0, help="duration of a steady-rate run")
    parser.add_argument(
        "--drain", type=float, default=3.0, help="seconds to wait for late messages"
    )
    parser.add_argument(
        "--messages", type=harness.at_least(1), default=5_000, help="per member, when saturated"
    )
    parser.add_argument("--loads", nargs="+", default=LOADS, choices=LOADS, help="workloads")
    parser.add_argument("--rivals", nargs="*", choices=RIVALS, help="baselines")
    parser.add_argument("--voters", action="store_true", help="compare voters with a relay")
    parser.add_argument("--plaintext", action="store_true", help="compare without TLS")
    options = parser.parse_args()
    possible = RIVALS if options.plaintext else ("nats",)
    if options.rivals is None:
        options.rivals = possible
    if unsecured := sorted(set(options.rivals) - set(possible)):
        parser.error(f"{', '.join(unsecured)} cannot use TLS here; add --plaintext")
    subject = "voters" if options.voters else OURS
    if options.voters:
        options.rivals = ["separate-relay"]
    if options.quick:
        options.seconds, options.repeats, options.messages = 2.0, 1, 2_000
    lacking = prerequisites.unavailable([subject, *options.rivals])
    systems = [name for name in (subject, *options.rivals) if name not in lacking]
    runs: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for _ in range(options.repeats):
        for load in options.loads:
            for name in systems:
                if load == "saturated" and name == "jgroups-seq":
                    continue
                result = run(name, load, options)
                runs.setdefault((name, load), []).append(result)
                print(json.dumps({"load": load, "system": name} | result), file=sys.stderr)
    tables: dict[str, dict[str, Any]] = {}
    for (name, load), some in runs.items():
        tables.setdefault(name, {})[load] = medians(load, some)
    results = tables | {name: {"missing": why} for name, why in lacking.items()}
    harness.report(
        "peers-total",
        ours=results[subject],
        rivals={name: results.get(name, {}) for name in options.rivals},
        ratios=_ratios(tables, subject),
        repeats=options.repeats,
        as_json=options.json,
        goals=_goals(tables.get(subject, {})),
    )


def _ratios(tables: dict[str, dict[str, Any]], subject: str) -> dict[str, float]:
    """Ours over each rival's, by load and figure."""
    found = {}
    for name, table in tables.items():
        for load, theirs in table.items() if name != subject else ():
            for key in ("messages_per_s", "ms50", "ms99"):
                ours = tables[subject].get(load, {}).get(key)
                if ours is not None and theirs.get(key):
                    found[f"{load}, {key} / {name}"] = round(ours / theirs[key], 4)
    return found


def _goals(ours: dict[str, Any]) -> dict[str, bool]:
    found = {}
    if (rate := ours.get("saturated", {}).get("messages_per_s")) is not None:
        found["saturated: messages_per_s"] = rate >= GOALS["messages_per_s"]
    if (p50 := ours.get("paced", {}).get("ms50")) is not None:
        found["paced: ms50"] = p50 < GOALS["paced"]
    lossy = ours.get("lossy", {})
    if "ms50" in lossy:
        least, most = GOALS["lossy"]  # type: ignore[misc]
        found["lossy: inverted"] = lossy["inverted_pct_max"] == 0
        found["lossy: ms50"] = lossy["ms50"] <= least
        found["lossy: ms99"] = lossy["ms99"] <= most
    return found


if __name__ == "__main__":
    main()
