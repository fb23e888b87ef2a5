"""Checks and repairs the logs in a stopped broker's data directory."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, RemoteProtocolError
from orderwire.broker.log import DiskStorage, LogConfig, StorageError
from orderwire.broker.log.epochs import EpochHistory
from orderwire.broker.log.holes import Holes, TxnOutcome, clipped
from orderwire.broker.log.model import DAMAGED, UNLIMITED
from orderwire.broker.log.segment import LOG
from orderwire.broker.metadata.topics import TopicsDamaged, TopicSettings, TopicStore
from orderwire.broker.repair.extents import SegmentReader
from orderwire.broker.repair.opening import (
    accept_losses,
    needs_whole_copy,
    recreate_log,
    restore_log,
)
from orderwire.broker.repair.quarantine import (
    REPLACED,
    RESTORE,
    append_to_quarantined,
    compare_quarantined,
    quarantined_end,
)
from orderwire.broker.repair.salvage import LogSurvey, salvage, unreadable_state
from orderwire.broker.repair.snapshots import bases_of
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.storage.created import CreatedLogs, missing_remedy
from orderwire.broker.storage.files import lock_directory, partition_directories, read_record
from orderwire.broker.storage.ownership import keeping_owner
from orderwire.broker.transactions.doubts import read_doubts, write_doubts
from orderwire.broker.transactions.model import TRANSACTIONS_TOPIC, decode_record
from orderwire.broker.wire.records import read_records


class RepairReport(msgspec.Struct):
    """The result for one partition."""

    topic: str
    """The id, if the name is unknown."""
    partition: int
    path: str
    damaged: list[dict[str, Any]] = []
    notes: list[str] = []
    needs_repair: bool = False
    """As found."""
    error: str | None = None
    undecided: list[dict[str, Any]] = []
    """Transactions that may have lost their marker, and whose outcome is unknown."""


class Decisions(msgspec.Struct):
    """What the operator has decided. Partitions are named as in `orders-0`."""

    commits: dict[tuple[str, int], bool] = {}
    """By partition and first offset: whether a transaction was committed."""
    ends: dict[str, int] = {}
    """The offset at which each missing partition continues."""
    used: set[tuple[str, int]] = set()
    """The repair adds the partition and offset of each decision that applies."""


def repair_directory(
    directory: Path,
    topic: str | None,
    *,
    apply: bool,
    aside: bool,
    decisions: Decisions | None = None,
) -> Iterator[RepairReport]:
    """Yield a report for each partition. Raises OrderwireError, OSError."""
    with keeping_owner(directory, writes=apply):
        lock = lock_directory(directory)
        try:
            yield from _repair(directory, topic, decisions or Decisions(), apply=apply, aside=aside)
        finally:
            os.close(lock)


def _repair(
    directory: Path, topic: str | None, decisions: Decisions, *, apply: bool, aside: bool
) -> Iterator[RepairReport]:
    record = read_record(directory)
    topics = {} if record is None else record.topics
    directories = partition_directories(directory)
    missing: set[Path] = set()
    if record is None:
        with suppress(TopicsDamaged):  # the logs can be repaired without their names
            store = TopicStore(DiskStorage(directory), TopicSettings(), Random(0))
            topics = {each.topic_id.hex(): each for each in store}
        for topic_id, stored in topics.items():
            paths = CreatedLogs(directory).missing(stored)
            directories.setdefault(topic_id, {}).update(paths)
            missing.update(paths.values())
    state_id = next((key for key, each in topics.items() if each.name == TRANSACTIONS_TOPIC), "")
    names = cache(lambda: _transactional_ids({*directories.get(state_id, {}).values()} - missing))
    for topic_id, paths in directories.items():
        known = topics.get(topic_id)
        name = topic_id if known is None else known.name
        for index, path in sorted(paths.items()) if topic in (None, name) else ():
            replicas = known.replicas[index : index + 1] if known else ()
            only_copy = record is None or [len(each) for each in replicas] == [1]
            state = None if record is None else record.partitions.get(topic_id, {}).get(index)
            lost_epoch = state.losses[-1].epoch if state and state.losses else -1
            report = RepairReport(name, index, str(path))
            try:
                if path not in missing or _recreate(report, decisions, apply=apply):
                    log = _Log(report, decisions, only_copy=only_copy, apply=apply)
                    log.repair(lost_epoch, aside=aside)
                    log.decide_doubts()
            except StorageError as error:
                report.error = str(error)
            for transaction in report.undecided:
                transaction["transactional_id"] = names().get(transaction["producer_id"])
            yield report


def _recreate(report: RepairReport, decisions: Decisions, *, apply: bool) -> bool:
    """Recreate a missing partition if the operator wants that; return whether it exists now."""
    name = f"{report.topic}-{report.partition}"
    report.needs_repair = True
    end = decisions.ends.get(name)
    if end is None:
        report.error = f"its files are missing. {missing_remedy(report.topic, report.partition)}"
        return False
    decisions.used.add((name, end))
    report.notes.append(f"{'continues' if apply else 'would continue'} at offset {end}")
    if apply:
        recreate_log(DiskStorage(Path(report.path)), time.time_ns() // NS_PER_MS, end)
    return apply


def _transactional_ids(paths: Iterable[Path]) -> dict[int, str]:
    """Return the ids by producer id, as far as these transaction state logs are readable."""
    found = {}
    for path in paths:
        with suppress(StorageError, RemoteProtocolError):
            storage = DiskStorage(path)
            for base, name in bases_of(storage, "#" + LOG).items():
                reader = SegmentReader(storage.open(name), base, UNLIMITED, EpochHistory())
                for extent in reader.extents(epochs_known=False):
                    for record in read_records(extent.file.read(extent.position, extent.size)):
                        key, transaction = decode_record(record)
                        if transaction is not None:
                            found[transaction.producer[0]] = key
    return found


class _Log:
    """One partition's directory."""

    def __init__(
        self, report: RepairReport, decisions: Decisions, *, only_copy: bool, apply: bool
    ) -> None:
        self.report = report
        self._name = f"{report.topic}-{report.partition}"
        self._decisions = decisions
        self._storage = DiskStorage(Path(report.path))
        self._only_copy = only_copy
        self._apply = apply
        self._now_ms = time.time_ns() // NS_PER_MS

    def repair(self, lost_epoch: int, *, aside: bool) -> None:
        storage, report = self._storage, self.report
        marked = (storage.read_file(DAMAGED) or b"").decode(errors="replace")
        if needs_whole_copy(marked):
            report.notes.append(f"the broker will copy this log again: {marked}")
            return
        if self._apply and marked.startswith(RESTORE):
            restore_log(storage, LogConfig(), self._now_ms)
        survey = LogSurvey(storage)
        if self._restore(survey, lost_epoch, wanted=aside):
            survey = LogSurvey(storage)
        if survey.is_interrupted and not self._apply:
            report.notes.append("not checked: a crash has interrupted a truncation or compaction")
            report.needs_repair = True
            return
        corrupt = [*(survey.rewrites if survey.end else ()), *unreadable_state(storage)]
        holes = clipped(survey.holes, survey.start, survey.end)
        if corrupt:
            report.notes.append(
                f"{'rewrote' if self._apply else 'would rewrite'} {', '.join(corrupt)}"
            )
        report.needs_repair |= bool(corrupt) or not all(it.accepted and it.settled for it in holes)
        if not self._apply:
            self._decide(survey, " ".join(corrupt))
        elif corrupt or holes or marked or survey.is_interrupted:
            salvage(storage, LogConfig(), self._now_ms, " ".join(corrupt))
            outcomes = self._decide(LogSurvey(storage, ""), "")
            accept_losses(storage, LogConfig(), self._now_ms, outcomes, only_copy=self._only_copy)
            holes = clipped(Holes(storage).all, survey.start, 1 << 63)
        report.damaged = [
            replace(each, lost=each.lost or self._only_copy).status() for each in holes
        ]

    def decide_doubts(self) -> None:
        """Store the decisions on transactions whose coordinator has lost the outcome."""
        report, doubts = self.report, read_doubts(self._storage)
        decided = list(doubts)
        for position, doubt in enumerate(doubts):
            if doubt.commit is not None:
                continue
            key, report.needs_repair = (self._name, doubt.start), True
            commit = self._decisions.commits.get(key)
            if commit is None:
                report.undecided.append(self._describe(doubt.producer_id, doubt.start, doubt.end))
                report.error = report.error or "the outcome of a transaction is lost"
                continue
            self._decisions.used.add(key)
            decided[position] = replace(doubt, commit=commit)
            report.notes.append(
                f"the broker {'will' if self._apply else 'would'} {'commit' if commit else 'abort'}"
                f" the transaction of producer {doubt.producer_id} in all its partitions"
            )
        if self._apply and decided != doubts:
            write_doubts(self._storage, decided)

    def _decide(self, survey: LogSurvey, suspects: str) -> list[TxnOutcome]:
        """Return the operator's decisions for this log, and report the markers and what is open."""
        report, plan, outcomes = self.report, survey.transactions, []
        for fragment in plan.undecided:
            key = self._name, fragment.start
            if key in self._decisions.commits:
                outcomes.append(fragment.ended(commit=self._decisions.commits[key]))
                self._decisions.used.add(key)
        if outcomes:
            decided = LogSurvey(self._storage, suspects, outcomes).transactions
            if decided.lacks_room:
                report.error = (
                    "these decisions need more markers than offsets are lost. If a transaction is"
                    " still open, run the broker until it has ended, and repeat the command"
                )
            elif decided.undecided:
                report.error = "decide all transactions of this partition in one command"
            else:
                plan = decided
        report.undecided = [
            self._describe(it.last.producer_id, it.start, it.last.end) for it in plan.undecided
        ]
        if plan.undecided:
            return []
        for offset, (marker, _) in sorted(plan.markers.items()):
            verb = "rewrote" if self._apply and self._only_copy else "can rewrite"
            kind = "commit" if marker.commit else "abort"
            report.notes.append(
                f"{verb} the {kind} marker of producer {marker.producer_id} at offset {offset}"
            )
        return outcomes

    def _describe(self, producer_id: int, start: int, end: int) -> dict[str, Any]:
        name = f"{self._name}:{start}"
        return {"name": name, "producer_id": producer_id, "from": start, "to": end}

    def _restore(self, survey: LogSurvey, lost_epoch: int, *, wanted: bool) -> bool:
        """Bring back a quarantined log that has not been copied again."""
        storage, report = self._storage, self.report
        quarantined = quarantined_end(storage)
        if quarantined is None:
            return False
        epoch, end = quarantined
        later = next((at for each, at in survey.epochs.entries if each > epoch), survey.end)
        reused = lost_epoch > epoch and later < min(end, survey.end)
        if not reused and quarantined <= (survey.epochs.at(survey.end - 1), survey.end):
            return False
        newer, lacks = compare_quarantined(storage) if reused else (set(), True)
        if not lacks:
            return False
        report.needs_repair = True
        if not (wanted and self._apply):
            report.notes.append(f"--restore-aside would bring back the offsets below {end}")
            return False
        if reused and not self._only_copy:
            report.error = (
                f"cannot restore: the replicas have reused offsets from {later} on. Reassign the"
                " partition to this broker alone, and repeat the command"
            )
            return False
        if reused:
            append_to_quarantined(storage, newer, later, end)
            report.notes.append(
                f"the newer records among offsets {later} to {survey.end - 1} now begin at {end}"
            )
        restore_log(storage, LogConfig(), self._now_ms)
        report.notes.append(f"restored the quarantined offsets below {end}")
        if self._only_copy:
            state = DurableState(storage)
            state.apply_loss(lost_epoch, LogSurvey(storage, "").end)
            state.clear_blank()
        for name in storage.names() if reused else ():  # their offsets are no longer valid
            if name.endswith(REPLACED):
                storage.remove(name)
        return True
