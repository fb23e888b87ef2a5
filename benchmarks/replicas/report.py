"""Stores the results, and prints them as Markdown tables and a chart."""

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from replicas.workloads import KIB, Figures

NAMES = {
    "active-standby": "Active-standby",
    "active-active": "Active-active",
    "active-active-lanes": "Lanes",
    "kafka": "Kafka",
    "jetstream": "JetStream",
}


class Key(NamedTuple):
    part: str
    row: str
    megabits: int
    system: str
    durable: bool
    """Whether it ran with `--flush group`."""


class Results:
    def __init__(self, path: Path | None) -> None:
        self._path = path
        rows = json.loads(path.read_text()) if path and path.exists() else []
        self.found: dict[Key, Figures] = {Key(**row["key"]): row["figures"] for row in rows}

    def rows(self) -> list[dict[str, Any]]:
        return [{"key": key._asdict(), "figures": found} for key, found in self.found.items()]

    def save(self, key: Key, figures: Figures) -> None:
        self.found[key] = figures
        print(*key, {name: round(value, 2) for name, value in figures.items()}, file=sys.stderr)
        if self._path:
            self._path.write_text(json.dumps(self.rows()))


def tables(results: Results) -> str:
    """Return one table per part and quantity."""

    def setting(key: Key) -> str:
        return _link(key.megabits) + ", `--flush group`" * key.durable

    def by_link(key: Key) -> list[str]:
        return [setting(key), key.row]

    def by_name(key: Key) -> list[str]:
        return [key.row + ", `--flush group`" * key.durable]

    def by_flush(key: Key) -> list[str]:
        return ["`--flush group`" if key.durable else "No fsync", key.row]

    links, paced, cost = ["Link", "Producers"], ["Disk", "Client"], ["cost", "spread"]
    layouts: list[tuple[str, list[str], str, list[str], Callable[[Key], list[str]]]] = [
        ("Messages per second with a backlog", ["backlog"], "rate", links, by_link),
        ("Messages per second, one request at a time", ["users"], "rate", links, by_link),
        ("Median latency in ms, one request at a time", ["users"], "p50_ms", links, by_link),
        (
            "CPU time of the busiest broker in µs per message",
            ["users"],
            "busiest_us",
            links,
            by_link,
        ),
        ("Median latency in ms at a fixed rate", ["latency"], "p50_ms", paced, by_flush),
        ("99th percentile in ms at a fixed rate", ["latency"], "p99_ms", paced, by_flush),
        ("Server CPU time in µs per message", cost, "cpu_us", ["Workload"], by_name),
        ("Messages per second on unlimited links", cost, "rate", ["Workload"], by_name),
    ]
    sections = []
    for title, parts, figure, heads, labels in layouts:
        rows: dict[tuple[str, ...], dict[str, str]] = {}
        for key, figures in results.found.items():
            if key.part in parts and figure in figures:
                cell = _number(figures[figure]) + " †" * bool(figures.get("isr_shrinks"))
                rows.setdefault(tuple(labels(key)), {})[key.system] = cell
        if rows:
            sections.append(f"{title}:\n\n{_table(heads, rows)}")
    shares = [
        each["jit"]
        for key, each in results.found.items()
        if key.system == "kafka" and "jit" in each
    ]
    if shares:
        sections.append(f"JIT compilation took at most {max(shares):.0%} of Kafka's CPU time.")
    if any(figures.get("isr_shrinks") for figures in results.found.values()):
        sections.append("† A replica left the ISR during the measurement.")
    return "\n\n".join(sections)


def _table(heads: Sequence[str], rows: dict[tuple[str, ...], dict[str, str]]) -> str:
    systems = [system for system in NAMES if any(system in row for row in rows.values())]
    lines = [
        [*heads, *(NAMES[system] for system in systems)],
        ["---"] * len(heads) + ["--:"] * len(systems),
    ]
    for labels, row in rows.items():
        lines.append([*labels, *(row.get(each, "") for each in systems)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _number(value: float) -> str:
    """Round to three significant digits."""
    return f"{float(f'{value:.3g}'):,g}"


def _link(megabits: int) -> str:
    return f"{megabits} Mbit/s" if megabits else "Unlimited"


def draw(results: Results, path: Path) -> None:
    """Draw throughput and median latency by number of producers, one column per link speed."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    found = {k: each for k, each in results.found.items() if k.part == "users" and not k.durable}
    speeds = sorted({key.megabits for key in found}, key=lambda speed: speed or sys.maxsize)
    counts = sorted({int(key.row) for key in found})
    if not found:
        sys.exit("the chart needs results of the users part")
    figure = Figure(figsize=(3.2 * max(len(speeds), 2), 5.4), layout="constrained")
    axes = figure.subplots(2, len(speeds), sharex=True, squeeze=False)
    for rates, latencies, speed in zip(*axes, speeds, strict=True):
        for number, (system, marker) in enumerate(zip(NAMES, "os^x", strict=False)):
            line = {int(k.row): each for k, each in found.items() if k[2:4] == (speed, system)}
            xs = sorted(line)
            style: dict[str, Any] = {"marker": marker, "color": f"C{number}"}
            rates.plot(xs, [line[x]["rate"] * KIB / 1e6 for x in xs], label=NAMES[system], **style)
            latencies.plot(xs, [line[x]["p50_ms"] for x in xs], **style)
        rates.set(title=_link(speed), ylim=(0, None))
        latencies.set(xscale="log", yscale="log", xlabel="Producers")
        latencies.set_xticks(counts, map(str, counts))
        latencies.minorticks_off()
        latencies.yaxis.set_major_formatter("{x:g}")
    axes[0][0].set_ylabel("Throughput (MB per second)")
    axes[1][0].set_ylabel("Median latency (ms)")
    figure.legend(*axes[0][0].get_legend_handles_labels(), loc="outside lower center", ncols=4)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "orderwire"}):
        figure.savefig(path, metadata={"Date": None})
