"""The demo's HTML report, with its figures and tables."""

from pathlib import Path
from typing import Any

import numpy as np

from orderwire.audit.pages.discovery_cost import pairs_figure, traffic_figure
from orderwire.audit.pages.discovery_figure import discovery_figure
from orderwire.audit.pages.figures import (
    LatencyHistogram,
    control_bytes_figure,
    delay_figure,
    member_share_figure,
)
from orderwire.audit.pages.html import Headline, Section, Table, write_report
from orderwire.audit.pages.space_time import space_time_figure
from orderwire.audit.pages.style import save
from orderwire.base import NS_PER_S
from orderwire.demo.audits import checks_table
from orderwire.demo.cell.page import incident_sections, incident_verdicts
from orderwire.demo.chat_log import chat_failures
from orderwire.demo.chat_order import order_section
from orderwire.demo.findings import DemoFindings, control_bytes, summary
from orderwire.demo.floor import floor_holds, floor_sections
from orderwire.demo.replicas import replica_sections, replicas_hold
from orderwire.demo.settings import CONTROL, DISCOVERY, LIFETIME_MS, ORDERED, AnalystSettings


def write_page(folder: Path, settings: AnalystSettings, found: DemoFindings) -> Path:
    """Write figures (SVG, PNG) and `report.html` into the folder; return the page's path."""
    path = folder / "report.html"
    told = summary(found, path)
    figures = folder / "figures"
    content = "handover" if found.incident else "chat"
    setting = (
        f"{len(settings.members)} members exchange {content} messages over loopback sockets that"
        f" delay, lose, duplicate and reorder; message lifetime Δ = {LIFETIME_MS} ms."
    )
    verdicts = _verdicts(told, content)
    sections: list[Section] = []
    if found.incident is not None:
        sections += incident_sections(found.incident, folder)
        text = f"Beside the cell runs a production line, with and without causal order. {setting}"
        sections.append(Section(title="Guarantees under faults", text=text, verdicts=verdicts))
        setting = "a robot cell overheats during an uplink outage."
        verdicts = incident_verdicts(found.incident)
    if found.inversion is not None:
        figure = space_time_figure(found.around, found.inversion, settings.members)
        sections.append(
            Section(
                title="A causal order violation",
                text="Two messages of the unordered control group. One (the answer) was sent after"
                " its sender had read the other (the question), yet was read first. Dots are"
                " sends, arrowheads are deliveries, and the cross marks the violation. Δ-causal"
                " order holds the answer back until the question arrives or expires.",
                svg=save(figure, figures, "first-violation")[0],
            )
        )
    delays = {
        group: LatencyHistogram(
            np.array([bucket.upper_ms for bucket in buckets]),
            np.array([bucket.count for bucket in buckets], dtype=np.int64),
        )
        for group, buckets in found.delays.items()
    }
    exact = {
        group: {0.5: delay.p50, 0.99: delay.p99}
        for group in delays
        if (delay := found.metrics[group].total.delay_ms) is not None
    }
    sections.append(
        Section(
            title="Latency",
            text="Both groups share one network. The ordered group holds a message back until its"
            " causal predecessors arrive or expire. Overdue deliveries are included.",
            svg=save(delay_figure(delays, LIFETIME_MS, exact), figures, "delays")[0],
            table=_delay_table(found),
        )
    )
    sections.append(_control_section(found, figures))
    keys = ("written", "in_time", "overdue", "late", "lost")
    sections.append(
        Section(
            title="Delivery outcomes",
            text="Each message counts once per destination, the guest included. In time: the"
            f" application read it within {LIFETIME_MS} ms. Overdue: it arrived in time"
            " but expired before it was read. Late: it arrived expired. Lost: it never arrived.",
            table=Table(
                ["group", *(key.replace("_", " ") for key in keys)],
                [[group, *(told[group][key] for key in keys)] for group in (ORDERED, CONTROL)],
            ),
        )
    )
    names = settings.members
    for group in (ORDERED, CONTROL):
        members = found.metrics[group].members
        counts = [members[at] for at in range(len(names))]
        read = [each[group] for each in found.received[: len(names)]]
        read = read or [each.delivered for each in counts]
        outcomes = {
            "delivered": read,
            "overdue": [each.delivered - got for each, got in zip(counts, read, strict=True)],
            "late": [each.late for each in counts],
            "lost": [each.lost for each in counts],
        }
        figure = member_share_figure(names, outcomes, f"Messages per member, {group} group")
        sections.append(Section(title="", svg=save(figure, figures, f"members-{group}")[0]))
    sections += _log_sections(found.log, content) if found.log else []
    sections += [order_section(found.chat_order)] if found.chat_order else []
    sections += _discovery_sections(found, figures)
    sections += floor_sections(told["book"], found.floor, figures)
    sections += replica_sections(told["replicas"])
    sections.append(_audit_section(found))
    if found.incident is None:
        sections.append(_text_section(found))
    return write_report(
        path,
        title="Orderwire demo report",
        subtitle=f"Run {settings.run}: {setting}"
        f" Verdict: {'; '.join([told['verdict'], *told['failures']])}.",
        verdicts=verdicts,
        sections=sections,
        footer="Spark computed the checks, latencies and byte counts from the traces; the"
        " applications counted the messages they read. The Delta tables are in the lake folder.",
    )


def _verdicts(told: dict[str, Any], content: str) -> list[Headline]:
    cards = []
    for name in (ORDERED, CONTROL):
        count = told[name]["violations"]
        good = count == 0 if name == ORDERED else None
        cards.append(
            Headline(label=f"order violations, {name} group", value=f"{count:,}", good=good)
        )
    seen, kept, book = told["discovery"], told["replicas"], told["book"]
    cards += [
        Headline(label="discovery", value=seen["verdict"], good=seen["verdict"] == "VALID"),
        Headline(
            label=f"replicas, one of {kept['replicas']} killed",
            value=kept["audit"]["verdict"] if kept["equal"] else "differ",
            good=replicas_hold(kept),
        ),
        Headline(
            label="order book, relay killed",
            value=book["audit"]["verdict"] if book["equal"] else "differs",
            good=floor_holds(book),
        ),
    ]
    if log := told["log"]:
        verdict, good = log["audit"]["verdict"], not chat_failures(log)
        cards.append(Headline(label=f"{content} log audit", value=verdict, good=good))
    ordered, costs, matches = told[ORDERED], told["control_bytes"], told["text"]["matches_file"]
    share = ordered["in_time"] / max(1, ordered["written"])
    return [
        *cards,
        Headline(label="of ordered messages read in time", value=f"{share:.2%}"),
        Headline(label="ordered messages overdue", value=f"{ordered['overdue']:,}"),
        Headline(label="control bytes per message and destination", value=f"{costs['ours']:.1f}"),
        Headline(
            label="text read back by Spark", value="equal" if matches else "differs", good=matches
        ),
    ]


def _log_sections(log: dict[str, Any], content: str) -> list[Section]:
    rows: list[list[object]] = [
        [each["name"], each["messages"], "equal" if each["matches"] else "differ"]
        for each in log["readers"]
    ]
    return [
        Section(
            title=f"Persistent {content}",
            text=f"The ordered group wrote {log['written']:,} {content} messages, of which"
            f" {log['read_live']:,} reached the next member in turn live. The same writes went to"
            f" the Kafka topic {log['topic']}, which was read after all members had left. The late"
            f" joiner read {log['early_replies']:,} replies before the message that they answer.",
            table=Table(["reader", "messages", "contents"], rows),
        ),
        Section(title=f"{content.capitalize()} log checks", table=checks_table(log["audit"])),
    ]


def _delay_table(found: DemoFindings) -> Table:
    rows: list[list[object]] = []
    for group in (ORDERED, CONTROL):
        total = found.metrics[group].total
        delay, hold = total.delay_ms, total.hold_ms
        if delay is None or hold is None:
            continue
        rows.append(
            [
                group,
                delay.p50,
                delay.p90,
                delay.p99,
                delay.max,
                hold.mean,
                f"{total.held_share or 0.0:.1%}",
            ]
        )
    return Table(
        ["group", "p50 ms", "p90 ms", "p99 ms", "max ms", "mean hold-back ms", "held back"], rows
    )


def _control_section(found: DemoFindings, figures: Path) -> Section:
    metrics = found.metrics[ORDERED]
    windows = [window for window in metrics.windows if window.copies]
    seconds = np.array(
        [max(0, window.start_ns - metrics.first_ns) / NS_PER_S for window in windows]
    )
    ours = np.array([window.control_bytes / window.copies for window in windows])
    costs = control_bytes(found)
    rivals = {
        "matrix clock (Raynal et al.)": costs["rst_matrix"],
        "vector clock": costs["vector_clock"],
    }
    figure = control_bytes_figure(seconds, ours, rivals)
    return Section(
        title="Ordering overhead",
        text="Orderwire's curve is measured and includes the timestamp and the destination set."
        " The dashed lines are computed for the clock alone, at 4 bytes per integer."
        " A vector clock orders broadcasts only.",
        svg=save(figure, figures, "control-bytes")[0],
    )


def _discovery_sections(found: DemoFindings, figures: Path) -> list[Section]:
    """Return the sections on when participants discovered each other, and the traffic it cost."""
    seen = found.run(DISCOVERY).discovery
    if seen is None or found.known is None:
        return []
    rows: list[list[object]] = [
        [
            message.message,
            message.posted,
            message.posted_bytes,
            message.heard,
            message.heard_bytes,
            " ".join(f"{hop}:{count}" for hop, count in sorted(message.hops.items())),
        ]
        for message in seen.messages
    ]
    columns = ["message", "sent", "bytes sent", "received", "bytes received", "hops:count"]
    return [
        Section(
            title="Discovery",
            text="Participants got their ids from a bootstrap server and discovered each other"
            " without a member list. The guest was killed (×) and restarted (|).",
            svg=save(discovery_figure(found.known), figures, "discovery")[0],
        ),
        Section(title="", svg=save(pairs_figure(seen), figures, "discovery-pairs")[0]),
        Section(
            title="Discovery traffic",
            text="The bootstrap server is not traced, so its messages appear only as received.",
            svg=save(traffic_figure(seen), figures, "discovery-traffic")[0],
            table=Table(columns, rows),
        ),
    ]


def _audit_section(found: DemoFindings) -> Section:
    rows: list[list[object]] = [
        [
            group,
            check.id,
            check.title,
            "yes" if check.promised else "no",
            check.verdict.value,
            check.violations,
        ]
        for group in (ORDERED, CONTROL, DISCOVERY)
        for check in found.run(group).checks
    ]
    return Section(
        title="Ordering and discovery checks",
        table=Table(["run", "check", "name", "guaranteed", "verdict", "violations"], rows),
    )


def _text_section(found: DemoFindings) -> Section:
    rows: list[list[object]] = [
        [chapter.heading or "(no heading)", *_counts(chapter.counts)]
        for chapter in found.text.chapters
    ]
    rows.append(["total, counted by Spark", *_counts(found.text.total)])
    rows.append(["total, counted in the file", *_counts(found.file)])
    return Section(
        title="Text counts by chapter",
        text="Written to a topic as 100-byte messages and counted by Spark; a message may end"
        " inside a word or a character.",
        table=Table(["chapter", "bytes", "characters", "words"], rows),
    )


def _counts(counts: object) -> list[int]:
    return [getattr(counts, name) for name in ("bytes", "characters", "words")]
