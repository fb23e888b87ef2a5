"""Measure the figures of docs/benchmarks.md that have no command of their own, and print them.

Each part runs another script of this folder, whose docstring has the method. Needs root, the
`bench` group, Mosquitto, nats-server, Maven, iproute2, nftables and ethtool.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import harness
from peers import everyday_node, robot_node

Table: TypeAlias = Iterator[tuple[str | float, ...]]
"""The column titles, and then the rows."""
NAMES = {
    "ours": "Orderwire",
    "local": "Orderwire, without a server",
    "address": "Orderwire, `up`",
    "address-tls": "Orderwire, `up` with TLS",
    "tls": "Orderwire, `bootstrap` with TLS",
    "bounded-jang": "Orderwire, `DeltaCausal`",
    "cyclone": "Cyclone DDS",
    "dds": "Cyclone DDS",
    "kafka": "confluent-kafka",
    "nats": "NATS",
    "script": "Script",
    "spark": "Kafka and Spark",
    "zenoh": "Zenoh",
    "zmq": "ZeroMQ",
}
SECURITY = {"TLS": "", "plaintext": "--plaintext"}
MODES = {
    "active-standby": "Active-standby",
    "active-active": "Active-active, as published",
    "active-active-lanes": "Active-active with lanes",
}


def run(script: str, options: str = "") -> Any:
    """Return a script's JSON result. Raises CalledProcessError."""
    command = [sys.executable, str(Path(__file__).parent / script), *options.split(), "--json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def plant() -> Table:
    costs = "CPU (% of a core)", "Memory (MiB)", "Median delay (s)"
    yield "System", "Trigger (s)", "Messages per second", *costs, "Kept up"
    # Each warm-up includes Delta's first checkpoint, which follows ten commits.
    for trigger_s, options in (
        (2, "--warm-up 40 --rates 1000 10000"),
        (10, "--warm-up 110 --rates 5000 --seconds 60 --systems ours spark"),
    ):
        result = run("plant.py", f"--trigger {trigger_s} {options}")
        for rate in result["ours"]:
            for system, by_rate in ({"ours": result["ours"]} | result["rivals"]).items():
                own = by_rate[rate]
                figures = own["cpu_percent"], own["memory_mib"], own["p50_s"]
                kept_up = "No" if own["behind"] else "Yes"
                yield NAMES[system], trigger_s, int(rate), *figures, kept_up


def ingest() -> Table:
    result = run("ingest.py", "--formats --repeats 1")
    yield "Format", "Orderwire (s)", "Connector (s)", "Ratio"
    for kind in "JSON", "Avro", "Protobuf":
        ours = result["ours"][f"typed {kind.lower()} 1000000"]["wall_s"]
        theirs = result["rivals"][f"connector {kind.lower()} 1000000"]["wall_s"]
        yield kind, ours, theirs, ours / theirs


def camera() -> Table:
    result = run("bridges/keep.py")
    yield "Figure", "Bridge", "Bare reader", "Ratio"
    for key, title in (
        ("cpu_ms_per_frame", "CPU time per frame (ms)"),
        ("written_per_payload", "Bytes written per byte of payload"),
        ("memory_first_third_mib", "Memory in the first third of a run (MiB)"),
        ("memory_last_third_mib", "Memory in the last third (MiB)"),
    ):
        ours, theirs = result["ours"][key], result["rivals"]["bare_reader"][key]
        yield title, ours, theirs, ours / theirs


def causes() -> Table:
    yield "Link", "The very input", "A later message", "An earlier message"
    for link, counts in run("order/causes.py", "accuracy").items():
        yield link, *(counts.get(key, 0) for key in ("same", "later", "earlier"))


def network() -> Table:
    cases = "plain-64 causal-64 causal-1k keyed-topics blocking-keyed blocking-take-4k rtt-causal"
    tls, plain = (run("everyday.py", f"{cases} {flag}") for flag in SECURITY.values())
    yield "Case", "Unit", "Orderwire", "Zenoh", "Ratio", "Ratio without TLS"
    for name, row in tls.items():
        case = everyday_node.CASES[name]
        unit = "µs per round trip" if case.kind == "rtt" else "Messages per second"
        yield case.title, unit, row["ours"], row["theirs"], row["ratio"], plain[name]["ratio"]


def host() -> Table:
    yield "Case", "Orderwire (µs)", "Zenoh (µs)", "Ratio", "Ratio of CPU time"
    for name, row in run("robot.py", "imu frame-100k camera-3-readers --peers zenoh").items():
        latencies, ratios = (row["ours"]["p50_us"], row["zenoh"]["p50_us"]), row["ratios"]["zenoh"]
        yield robot_node.CASES[name].title, *latencies, ratios["p50_us"], ratios["cpu_us"]


def causal() -> Table:
    result = run("peers_order.py", "--loss 2 --order bounded-jang --rivals dds zenoh --repeats 1")
    yield "System", "Messages", "Causal violations", "Missing", "Median (ms)", "p99 (ms)"
    for system, by_loss in (result["ours"] | result["rivals"]).items():
        own = measured(by_loss, "2 %")
        yield NAMES[system], *(own[key] for key in ("sent", "causal", "lost", "ms50", "ms99"))


def metadata() -> Table:
    yield "Order", "Metadata (bytes)", "Median delay (ms)", "p99 delay (ms)", "Delivered (%)"
    for order, figures in run("papers/bounded_tags.py").items():
        keys = "metadata_bytes", "median_ms", "p99_ms", "delivered_percent"
        yield order, *(figures[key] for key in keys)


def discovery() -> Table:
    costs = "CPU time per participant (ms)", "Sockets per participant", "MiB per participant"
    yield "System", "Time until all are matched (s)", *costs
    for way, figures in run("boot.py").items():
        if figures is None:
            raise RuntimeError(f"{NAMES[way]} has not finished")
        yield NAMES[way], *(figures[key] for key in ("seconds", "cpu_ms", "sockets", "mib"))


def selectivity() -> Table:
    yield "Readers among the other members", "Bytes that the relay sends per byte of payload"
    for name, ratio in run("total_links.py", "--parts fan-out")["ours"].items():
        yield name.partition(" read")[0], ratio


def modes() -> Table:
    options = "--systems none --parts users --megabits 20 --producers 1 16"
    rates = {
        (row["key"]["system"], row["key"]["row"]): row["figures"]["rate"]
        for row in run("replicated.py", options)
    }
    yield "Mode", "One producer", "16 producers"
    for mode, title in MODES.items():
        yield title, rates[mode, "1"], rates[mode, "16"]


def total() -> Table:
    options = "--rivals nats --messages 30000 --drain 1.5"
    latencies = "Paced: median (ms)", "Lossy: median (ms)", "Lossy: p99 (ms)"
    yield "System", "Saturated (messages per second)", *latencies
    for security, flag in SECURITY.items():
        result = run("peers_total.py", f"{options} {flag}")
        for system, loads in ({"ours": result["ours"]} | result["rivals"]).items():
            flood, paced, lossy = (measured(loads, key) for key in ("saturated", "paced", "lossy"))
            figures = flood["messages_per_s"], paced["ms50"], lossy["ms50"], lossy["ms99"]
            yield f"{NAMES[system]}, {security}", *figures


def broker() -> Table:
    options = "--systems none group kafka --parts users --modes active-standby --megabits 0"
    yield "System", "Messages per second"
    for row in run("replicated.py", f"{options} --producers 16 --warm-up 170"):
        ours = f"Orderwire, `--flush {'group' if row['key']['durable'] else 'none'}`"
        yield "Apache Kafka" if row["key"]["system"] == "kafka" else ours, row["figures"]["rate"]


PARTS: dict[str, Callable[[], Table]] = {
    part.__name__: part
    for part in (
        *(causal, metadata, discovery, selectivity, modes),
        *(plant, ingest, camera, causes, network, host, total, broker),
    )
}


def measured(results: dict[str, Any], key: str) -> Any:
    """Return one system's figures. Raises RuntimeError if it is missing or a run has failed."""
    if problem := results.get("missing") or results[key].get("errors"):
        raise RuntimeError(problem)
    return results[key]


def cell(value: str | float) -> str:
    """Round a measurement to three significant digits. Small counts stay exact."""
    if isinstance(value, str):
        return value
    if isinstance(value, int) and value < 10_000:
        return f"{value:,}"
    return f"{value:.2f}" if value < 10 else f"{float(f'{value:.3g}'):,.12g}"


def markdown(table: Table) -> str:
    titles, *rows = table
    rule = tuple("---" if isinstance(each, str) else "--:" for each in rows[0])
    return "\n".join(f"| {' | '.join(map(cell, row))} |" for row in (titles, rule, *rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    names, failures = parser.parse_args().parts, []
    print(harness.machine())
    for name in names:
        try:
            print(f"\n## {name}\n\n{markdown(PARTS[name]())}", flush=True)
        except (subprocess.CalledProcessError, RuntimeError) as error:
            failures.append(f"{name} failed: {error}")
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main()
