"""I11–I14: which records transactions and compaction must show, and which they must hide.

Transactions span partitions, so these events form one history for all partitions of a workload.
Their order is real time: a client records a request before it sends it, and a response after it
arrives. A record's name is unique. A keyed record is taken to be in a compacted topic, and
retention must not delete anything.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from orderwire.trace.replication_events import (
    NO_OFFSET,
    OffsetFetched,
    OffsetStaged,
    Produced,
    Read,
    StoredEvent,
    TransactionStep,
    VisibilityEvent,
)

ALL_PARTITIONS = -1
"""The partition number under which such a history is stored."""
TITLES: Mapping[str, str] = {
    "I11": "isolation: read_committed returns nothing of an aborted or open transaction",
    "I12": "atomicity: a transaction's records and offsets are all visible, once, or none is",
    "I13": "compaction keeps each key's last value at its offset",
    "I14": "deleted keys do not return",
}


def record_name(key: bytes | None, value: bytes | None, headers: Iterable[bytes]) -> str:
    """Name a record by its whole content, so that an altered record counts as never sent."""
    name = b"%s=%s#%s" % (key or b"", b"null" if value is None else value, b",".join(headers))
    return name.decode(errors="replace")


class Visibility:
    """Checks a whole history on construction."""

    def __init__(self, events: Iterable[VisibilityEvent]) -> None:
        self.violations: dict[str, list[str]] = defaultdict(list)
        self.examined: Counter[str] = Counter()
        """Has an entry for each invariant that applies to the history."""
        self.missing: dict[str, list[str]] = defaultdict(list)
        """Evidence that an invariant needs and the history lacks."""
        self.removed: Counter[str] = Counter()
        """Numbers of `values` and `tombstones` that compaction removed, summed over replicas."""
        self._produced: dict[str, tuple[int, Produced]] = {}
        """With its position in the history."""
        self._steps: dict[str, str] = {}
        self._visible = {""}
        """Transactions that were confirmed or observed; the empty name is for plain records."""
        self._log: dict[str, dict[int, str]] = defaultdict(dict)
        """By partition and offset: the records that were acknowledged or observed."""
        self._offsets: dict[str, int] = {}
        self._staged: dict[str, list[OffsetStaged]] = defaultdict(list)
        self._staged_at: dict[tuple[str, int], int] = {}
        self._fetched: list[tuple[OffsetFetched, list[OffsetStaged]]] = []
        """Each with the later offsets that it does not reflect."""
        self._covered: Counter[str] = Counter()
        """By group: how many staged offsets precede its last fetch."""
        history = list(events)
        for position, event in enumerate(history):
            self._take(position, event)
        self._check_offsets()
        for partition in sorted(self._log):
            self._check_partition(partition, history)

    def _take(self, position: int, event: VisibilityEvent) -> None:
        match event:
            case Produced():
                self._produced[event.message] = position, event
                self._log.setdefault(event.partition, {})
                self.examined.update(dict.fromkeys(_applicable(event), 0))
                if event.offset != NO_OFFSET:
                    self._check_offset(event, event.offset)
            case TransactionStep(transaction, step):
                self._steps[transaction] = step
                if step == "committed":
                    self._visible.add(transaction)
            case OffsetStaged(_, group, offset):
                self._staged_at[group, offset] = len(self._staged[group])
                self._staged[group].append(event)
            case OffsetFetched():
                self._take_offset(event)
            case Read() | StoredEvent():
                for offset, message in event.records:
                    self._take_record(event, offset, message)

    def _take_record(self, event: Read | StoredEvent, offset: int, message: str) -> None:
        _, record = self._produced.get(message, (0, None))
        where = f"{_observer(event)} has {message} at {event.partition}@{offset}"
        if record is None or record.partition != event.partition:
            self._report("I13" if "I13" in self.examined else "I12", f"{where}; it was never sent")
            return
        if isinstance(event, Read) and record.transaction:
            self._observe(record.transaction, where)
        self._check_offset(record, offset)

    def _take_offset(self, event: OffsetFetched) -> None:
        staged = self._staged[event.group]
        self._covered[event.group] = len(staged)
        index = self._staged_at.get((event.group, event.offset), -1)
        where = f"group {event.group} has offset {event.offset}"
        if index >= 0:
            self._observe(staged[index].transaction, where)
        elif event.offset != NO_OFFSET:
            self._report("I11", f"{where}, which no transaction added successfully")
            return
        self._fetched.append((event, staged[index + 1 :]))

    def _observe(self, transaction: str, where: str) -> None:
        self.examined["I11"] += 1
        step = self._steps.get(transaction, "open")
        if step in ("open", "aborted"):
            self._report("I11", f"{where}, from the {step} transaction {transaction}")
        else:
            self._visible.add(transaction)

    def _check_offset(self, record: Produced, offset: int) -> None:
        """An offset holds one record. Only an unacknowledged plain record may have duplicates."""
        invariant = "I12" if record.transaction or not record.key else "I13"
        message, place = record.message, f"{record.partition}@{offset}"
        other = self._log[record.partition].setdefault(offset, message)
        if other != message:
            self._report(invariant, f"{place} holds both {other} and {message}")
        first = self._offsets.setdefault(message, offset)
        if first != offset and (record.transaction or record.offset != NO_OFFSET):
            self._report(invariant, f"{message} is at {place} and at offset {first}")

    def _check_offsets(self) -> None:
        for event, later in self._fetched:
            self.examined["I12"] += 1
            for staged in later:
                if staged.transaction in self._visible:
                    self._report(
                        "I12",
                        f"group {event.group} has offset {event.offset}, but the committed"
                        f" transaction {staged.transaction} set {staged.offset}",
                    )
        for group, offsets in self._staged.items():
            if any(each.transaction in self._visible for each in offsets[self._covered[group] :]):
                self.missing["I12"].append(f"the final offset of group {group}")

    def _check_partition(self, partition: str, history: list[VisibilityEvent]) -> None:
        produced = [each for each in self._produced.values() if each[1].partition == partition]
        visible = {
            offset: self._produced[message]
            for offset, message in sorted(self._log[partition].items())
            if self._produced[message][1].transaction in self._visible
        }
        offsets = list(visible)
        replaced = self._replacements(produced, visible)
        views = [
            (position, event)
            for position, event in enumerate(history)
            if isinstance(event, Read | StoredEvent) and event.partition == partition
        ]
        for position, view in views:
            final = isinstance(view, Read) and view.final
            start = view.start if isinstance(view, Read) else 0
            last = len(offsets) if final else bisect_left(offsets, view.end)
            held = dict(view.records)
            for offset in offsets[bisect_left(offsets, start) : last]:
                record = visible[offset][1]
                invariants = [each for each in _applicable(record) if each in ("I12", "I13")]
                self.examined.update(invariants)
                if offset in held:
                    continue
                if record.tombstone or replaced[offset][final] < position:
                    if isinstance(view, StoredEvent):
                        self.removed["tombstones" if record.tombstone else "values"] += 1
                    continue
                lacks = f"{_observer(view)} lacks {record.message} at {partition}@{offset}"
                for invariant in invariants:
                    of = f"the last value of {record.key}"
                    if invariant == "I12":
                        of = f"part of the committed transaction {record.transaction}"
                    self._report(invariant, f"{lacks}, {of}")
            if isinstance(view, StoredEvent):
                self._check_deletions(view, visible)
        self._check_evidence(partition, [record for _, record in produced], [v for _, v in views])

    def _replacements(
        self, produced: list[tuple[int, Produced]], visible: Mapping[int, tuple[int, Produced]]
    ) -> dict[int, tuple[float, float]]:
        """By offset: the history position from which a newer record may have replaced it.

        The first number is for any read. The second is for a final one, which would have shown a
        value whose fate is otherwise unknown, so only tombstones can be hidden from it.
        """
        never = float("inf")
        newer: dict[str, tuple[float, float]] = defaultdict(lambda: (never, never))
        for position, record in produced:
            known = record.transaction in self._visible
            if known and record.message in self._offsets:
                continue
            if known or self._steps.get(record.transaction) == "committing":
                first, final = newer[record.key]
                hidden = position if record.tombstone else never
                newer[record.key] = min(first, position), min(final, hidden)
        found = {}
        for offset, (position, record) in reversed(list(visible.items())):
            first, final = found[offset] = newer[record.key] if record.key else (never, never)
            newer[record.key] = min(first, position), min(final, position)
        return found

    def _check_deletions(
        self, view: StoredEvent, visible: Mapping[int, tuple[int, Produced]]
    ) -> None:
        """Only a snapshot proves this: a slow consumer may miss a tombstone that expires."""
        newest = {visible[at][1].key: at for at, _ in view.records if at in visible}
        for offset, (_, record) in visible.items():
            if record.tombstone and offset < view.end:
                self.examined["I14"] += 1
                at = newest.get(record.key, offset)
                if at < offset and not visible[at][1].tombstone:
                    self._report(
                        "I14",
                        f"{_observer(view)} has {visible[at][1].message} at {view.partition}@{at},"
                        f" but not the tombstone of {record.key} at offset {offset}",
                    )

    def _check_evidence(
        self, partition: str, produced: list[Produced], views: list[Read | StoredEvent]
    ) -> None:
        applicable = {each for record in produced for each in _applicable(record)}
        if "I14" in applicable and not any(isinstance(view, StoredEvent) for view in views):
            self.missing["I14"].append(f"a replica's copy of {partition}")
        if not any(isinstance(view, Read) and view.final for view in views):
            for invariant in applicable - {"I14"}:
                self.missing[invariant].append(f"a final read of {partition}")
            return
        for record in produced:
            committed = record.transaction and record.transaction in self._visible
            if committed and not record.key and record.message not in self._offsets:
                self._report(
                    "I12",
                    f"{partition} lacks {record.message}, part of the committed transaction"
                    f" {record.transaction}",
                )

    def _report(self, invariant: str, sentence: str) -> None:
        self.examined.setdefault(invariant, 0)
        self.violations[invariant].append(sentence)


def _applicable(record: Produced) -> list[str]:
    applies = (record.transaction, record.transaction, record.key, record.tombstone)
    return [invariant for invariant, does in zip(TITLES, applies, strict=True) if does]


def _observer(view: Read | StoredEvent) -> str:
    return view.reader if isinstance(view, Read) else f"broker {view.broker}"
