"""The audit of replication histories: I1–I10 per partition, I11–I14 across them.  [S004:4.5]"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

import msgspec
import pyarrow as pa

from orderwire.audit.replicated import visibility
from orderwire.audit.replicated.history import Key, events_from, histories_from
from orderwire.audit.replicated.invariants import Judge
from orderwire.audit.report import EXAMPLES_MAX, NOTHING_TO_CHECK, worst
from orderwire.audit.report import judge as verdict_of
from orderwire.audit.verdict import Verdict
from orderwire.trace.replication_events import (
    Acknowledged,
    CommitEvent,
    DeliveryEvent,
    ElectionEvent,
    Event,
    Held,
    Missing,
    OnDisk,
    Requested,
    RoundEnd,
    Settled,
    TookLower,
    VisibilityEvent,
)
from orderwire.trace.replication_schema import PARTITION_COLUMNS

TITLES: Mapping[str, str] = {
    "I1": "durability: acks=all records stay committed at their offsets",
    "I2": "agreement: replicas hold the same committed records",
    "I3": "consumers read exactly the committed records, in order",
    "I4": "acks=1 records are committed or on some replica's disk",
    "I5": "no duplicate or invented record",
    "I6": "monotonicity: high watermarks and sync ranges never move back",
    "I7": "fencing: one leader per epoch, no write from an older epoch",
    "I8": "recovery: all replicas rejoin the ISR, acknowledged records are committed",
    "I9": "producer order is preserved within a session",
    "I10": "logs have no gaps",
}
BREACHES_MAX = 100_000
"""The most violations counted per partition."""


class PartitionFindings(msgspec.Struct, frozen=True):
    """One invariant at one partition."""

    run_id: str
    topic: str
    partition: int
    invariant: str
    examined: int
    """The number of events or messages that were checked."""
    promised: bool
    """False if the history shows that the guarantee does not apply."""
    sentences: list[str]
    """One sentence per violation, in the order of detection."""
    missing: list[str]
    """The gaps in the history. With any, the verdict is UNKNOWN unless there is a violation."""


class HistoryCheck(msgspec.Struct, frozen=True, kw_only=True):
    """One invariant over all partitions."""

    id: str
    title: str
    verdict: Verdict
    promised: bool
    examined: int
    violations: int
    examples: list[dict[str, str | int]]
    reason: str = ""
    """Why the verdict is UNKNOWN; otherwise empty."""


class HistoryPartition(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of one partition."""

    run_id: str
    topic: str
    partition: int
    verdict: Verdict
    violations: dict[str, int]
    missing: list[str] = []
    """The gaps in its history."""


class HistoryReport(msgspec.Struct, frozen=True, kw_only=True):
    """The audit of replication histories."""

    verdict: Verdict
    checks: list[HistoryCheck]
    partitions: list[HistoryPartition]


def judge_partition(key: Key, events: Iterable[Event]) -> list[PartitionFindings]:
    """Check one partition's history."""
    if key[2] == visibility.ALL_PARTITIONS:
        return _check_visibility(key, list(events))
    judge = Judge(breaches_max=BREACHES_MAX)
    examined = dict.fromkeys(TITLES, 0)
    promised = True
    missing: list[str] = []
    for event in events:
        judge.take(event)
        if isinstance(event, Missing):
            missing.append(f"{event.what} ({event.rows} rows)" if event.rows else event.what)
        promised = _count(event, examined, promised)
    found: dict[str, list[str]] = defaultdict(list)
    for breach in judge.breaches:
        found[breach.invariant].append(breach.sentence)
    return [
        PartitionFindings(
            *key, each, examined[each], promised or each != "I4", found[each], missing
        )
        for each in TITLES
    ]


def _check_visibility(key: Key, events: list[Event]) -> list[PartitionFindings]:
    """Check I11 to I14. If events are missing, the history proves no violation either."""
    holes = [event.what for event in events if isinstance(event, Missing)]
    found = visibility.Visibility(event for event in events if isinstance(event, VisibilityEvent))
    return [
        PartitionFindings(
            *key,
            each,
            found.examined[each],
            True,
            [] if holes else found.violations[each][:BREACHES_MAX],
            holes + found.missing[each],
        )
        for each in visibility.TITLES
        if each in found.examined or not found.examined
    ]


def _count(event: Event, examined: dict[str, int], promised: bool) -> bool:
    """Add an event to `examined`, and return whether the acks=1 guarantee still applies."""
    match event:
        case Requested():
            examined["I9"] += len(event.messages)
        case Acknowledged():
            examined["I1" if event.acks == -1 else "I4"] += len(event.messages)
        case DeliveryEvent():
            examined["I3"] += len(event.records)
        case CommitEvent():
            examined["I6"] += 1
            examined["I5"] += sum(len(batch.messages) for batch in event.batches)
            examined["I10"] += len(event.batches)
        case Held():
            examined["I2"] += len(event.batches)
        case ElectionEvent() | TookLower():
            examined["I7"] += 1
        case RoundEnd():
            examined["I6"] += 1
        case OnDisk():
            return promised and not event.acks_one_lost
        case Settled():
            examined["I8"] += 1
            return promised and not event.acks_one_lost
    return promised


def judge_rows(table: pa.Table) -> list[PartitionFindings]:
    """Check the rows of one partition. Raises TraceError."""
    key = tuple(table.column(name)[0].as_py() for name in PARTITION_COLUMNS)
    return judge_partition((key[0], key[1], key[2]), events_from(table))


def audit_table(table: pa.Table) -> HistoryReport:
    """Check all partitions of a table in this process. Raises TraceError."""
    findings = [
        each
        for key, events in histories_from(table).items()
        for each in judge_partition(key, events)
    ]
    counted = [
        CountedFindings(
            each.run_id,
            each.topic,
            each.partition,
            each.invariant,
            each.examined,
            each.promised,
            len(each.sentences),
            each.sentences[:EXAMPLES_MAX],
            each.missing,
        )
        for each in findings
    ]
    return conclude(counted)


class CountedFindings(msgspec.Struct, frozen=True):
    """`PartitionFindings` reduced to a count and the examples that a report shows."""

    run_id: str
    topic: str
    partition: int
    invariant: str
    examined: int
    promised: bool
    violations: int
    examples: list[str]
    missing: list[str]


def conclude(findings: Sequence[CountedFindings]) -> HistoryReport:
    """Put the findings of all partitions together."""
    checks = []
    present = {each.invariant for each in findings} or TITLES
    for invariant, title in {**TITLES, **visibility.TITLES}.items():
        if invariant not in present:
            continue
        of = [each for each in findings if each.invariant == invariant]
        violations = sum(each.violations for each in of)
        examined = sum(each.examined for each in of)
        examples: list[dict[str, str | int]] = [
            {
                "run_id": each.run_id,
                "topic": each.topic,
                "partition": each.partition,
                "sentence": sentence,
            }
            for each in of
            for sentence in each.examples
        ]
        gaps = (f"the history lacks {what}" for each in of for what in each.missing)
        reason = next(gaps, "" if examined else NOTHING_TO_CHECK)
        checks.append(
            HistoryCheck(
                id=invariant,
                title=title,
                verdict=verdict_of(violations, unsure=bool(reason)),
                reason="" if violations else reason,
                # I4 applies only if some producer used acks=1.
                promised=any(
                    each.promised and (each.examined > 0 or invariant != "I4") for each in of
                ),
                examined=examined,
                violations=violations,
                examples=examples[:EXAMPLES_MAX],
            )
        )
    partitions = []
    for key in sorted({(each.run_id, each.topic, each.partition) for each in findings}):
        of = [each for each in findings if (each.run_id, each.topic, each.partition) == key]
        broken = {each.invariant: each.violations for each in of if each.violations}
        missing = list(dict.fromkeys(what for each in of for what in each.missing))
        partitions.append(
            HistoryPartition(
                run_id=key[0],
                topic=key[1],
                partition=key[2],
                verdict=verdict_of(len(broken), unsure=bool(missing)),
                violations=broken,
                missing=missing,
            )
        )
    verdict = worst([check.verdict for check in checks if check.promised])
    return HistoryReport(verdict=verdict, checks=checks, partitions=partitions)
