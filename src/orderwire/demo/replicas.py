"""The demo's replication measurements, and their sections of the report."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from orderwire.audit.pages.html import Section, Table
from orderwire.audit.replicated.audit import HistoryReport
from orderwire.audit.verdict import Verdict
from orderwire.demo.audits import audit_told, checks_table

Places = dict[tuple[str, int], dict[int, dict[str, Any]]]
"""The status of each partition, by (topic, partition) and then by broker."""
Carried = Mapping[tuple[str, int], Mapping[int, tuple[int, int]]]
"""By partition and broker, the bytes produced and the bytes consumed."""


class FoundPartition(msgspec.Struct, frozen=True, kw_only=True):
    """One partition's final state."""

    topic: str
    partition: int
    original: int | None
    epoch: int
    isr: list[int]
    took_over_s: float | None
    """The time from the kill until a broker reported a new leader. None if the killed broker did
    not lead this partition."""
    taken_bytes: list[int]
    """The bytes produced to each broker, summed over its incarnations."""
    sent_bytes: list[int]
    """The bytes consumed from each broker, summed over its incarnations."""


class FoundReplicas(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of the broker failure, for the demo's JSON."""

    mode: str
    replicas: int
    killed: int | None
    """The broker that was killed: the leader of the text's partition."""
    took_over_s: float | None
    """The time from the kill until every partition had a live leader."""
    in_sync_s: float | None
    """The time from the broker's restart until it was in the ISR of every partition."""
    partitions: int
    equal: bool
    """Whether every partition ended with a full ISR whose replicas had equal high watermarks."""
    places: list[FoundPartition]
    history: str
    """File with the history of the text's partition."""


def found_partitions(
    places: Places, before: Carried, took_over_s: Mapping[tuple[str, int], float], replicas: int
) -> list[FoundPartition]:
    """Summarise the brokers' statuses, adding the killed broker's counters from `before`."""
    found = []
    for (topic, partition), said in sorted(places.items()):
        newest = max(said.values(), key=lambda one: int(one["epoch"]))
        earlier = before.get((topic, partition), {})
        taken, sent = (
            [
                int(said.get(broker, {}).get(name, 0)) + earlier.get(broker, (0, 0))[at]
                for broker in range(replicas)
            ]
            for at, name in enumerate(("taken_bytes", "sent_bytes"))
        )
        found.append(
            FoundPartition(
                topic=topic,
                partition=partition,
                original=newest["original"],
                epoch=newest["epoch"],
                isr=sorted(newest["isr"]),
                took_over_s=took_over_s.get((topic, partition)),
                taken_bytes=taken,
                sent_bytes=sent,
            )
        )
    return found


def replicas_told(found: FoundReplicas, audit: HistoryReport) -> dict[str, Any]:
    """Return the `replicas` object of the demo's JSON."""
    told: dict[str, Any] = msgspec.to_builtins(found)
    told["audit"] = audit_told(audit)
    return told


def replicas_hold(told: Mapping[str, Any]) -> bool:
    """Whether the replicas are equal and passed their audit."""
    return bool(told["equal"]) and told["audit"]["verdict"] == Verdict.VALID.value


def replica_sections(told: Mapping[str, Any]) -> list[Section]:
    """Return the report's sections for a result of `replicas_told`."""
    brokers = range(told["replicas"])
    columns = ["topic", "partition", "leader", "epoch", "ISR", "failover s"]
    columns += [f"{what} at {broker}" for what in ("written", "read") for broker in brokers]
    rows: list[list[object]] = []
    for one in told["places"]:
        gap = one["took_over_s"]
        rows.append(
            [
                one["topic"],
                str(one["partition"]),
                "none" if one["original"] is None else str(one["original"]),
                str(one["epoch"]),
                " ".join(map(str, one["isr"])),
                "–" if gap is None else f"{gap:.2f}",
                *shares(one["taken_bytes"]),
                *shares(one["sent_bytes"]),
            ]
        )
    return [
        Section(
            title="Replication and failover",
            text=f"{told['replicas']} {told['mode']} brokers; {_killed(told)} Failover is the"
            " time from the kill until a new leader was elected. The last columns give each"
            " broker's share of the bytes produced and consumed.",
            table=Table(columns, rows),
        ),
        Section(
            title="Replication checks",
            text="Checked for the text's partition against the producer's acknowledgements, a"
            " consumer's reads, and the brokers' logs and data files.",
            table=checks_table(told["audit"]),
        ),
    ]


def shares(counts: Sequence[int]) -> list[str]:
    """Format each count as a percentage of the sum."""
    whole = sum(counts)
    return [f"{count / whole:.0%}" if whole else "–" for count in counts]


def _killed(told: Mapping[str, Any]) -> str:
    if told["killed"] is None or told["took_over_s"] is None or told["in_sync_s"] is None:
        return "none was killed."
    return (
        f"broker {told['killed']} was killed, failover took {told['took_over_s']:.2f} s"
        f" and it rejoined the ISR {told['in_sync_s']:.2f} s after its restart."
    )
