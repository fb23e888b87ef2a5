"""Opens a log or a replica, and first repairs what is corrupt.  [S004:9.10]"""

from collections.abc import Callable
from typing import TypeVar

from msgspec.structs import replace

from orderwire.broker.log import LogConfig, LogDamaged, PartitionLog, Storage
from orderwire.broker.log.cutting import last_cut
from orderwire.broker.log.holes import Holes, TxnOutcome
from orderwire.broker.log.model import DAMAGED
from orderwire.broker.log.recovery import CLEAN, SUMMARY_VERSION, CleanStop, SegmentRow
from orderwire.broker.log.sealed import seal
from orderwire.broker.log.storage import LogOutdated
from orderwire.broker.log.syncing import read_synced_end
from orderwire.broker.repair.quarantine import RESTORE, match_cuts, quarantined_end, restore
from orderwire.broker.repair.salvage import LogSurvey, salvage
from orderwire.broker.replication.damage import open_or_set_aside
from orderwire.broker.replication.lanes.cuts import CUTS, read_cuts
from orderwire.broker.replication.replica import BrokerReplica

T = TypeVar("T")
COPY_WHOLE = "copying the whole log, because "
"""Begins the reason to quarantine a log that another replica can replace."""
SETTLE = "transaction markers may be among the lost offsets"
"""The reason to repair a log whose holes are not settled."""


def _repairing(
    storage: Storage, attempt: Callable[[], T], config: LogConfig, now_ms: int, found: str | None
) -> tuple[T, str | None]:
    """Return the result of `attempt` and the corruption found. Raises LogDamaged if it remains."""
    if found is None and Holes(storage).needs_settling:
        found = SETTLE
    if found is None:
        try:
            return attempt(), None
        except LogOutdated:
            raise
        except LogDamaged as damage:
            found = str(damage)
    try:
        salvage(storage, config, now_ms, found)
        return attempt(), found
    except LogDamaged:
        salvage(storage, config, now_ms, None)
        return attempt(), found


def needs_whole_copy(reason: str) -> bool:
    """Whether a replica that was closed for this reason must quarantine its log."""
    return reason.startswith((LogOutdated.PREFIX, COPY_WHOLE))


def _marked(storage: Storage) -> str | None:
    reason = storage.read_file(DAMAGED)
    return None if reason is None else reason.decode(errors="replace")


def open_log(storage: Storage, config: LogConfig, now_ms: int) -> PartitionLog:
    """Open a standalone broker's log. Raises StorageError, and LogDamaged if repair fails."""
    log, repaired = _repairing(
        storage,
        lambda: PartitionLog.open(storage, config, now_ms, cuts_damage=False),
        config,
        now_ms,
        _marked(storage),
    )
    log.repaired = repaired
    log.holes.lose(0, log.end_offset)
    if unreplayed := [hole.start for hole in log.holes.all if hole.unreplayed]:
        log.producers.allow_gap_at(unreplayed[-1])
    return log


def accept_losses(
    storage: Storage,
    config: LogConfig,
    now_ms: int,
    decisions: list[TxnOutcome],
    *,
    only_copy: bool,
) -> None:
    """Let consumers skip a salvaged log's holes once they are lost and settled."""
    holes = Holes(storage)
    accepted = [replace(hole, accepted=True, lost=hole.lost or only_copy) for hole in holes.all]
    holes.store(accepted, [*holes.outcomes, *decisions])
    if holes.needs_settling:
        salvage(storage, config, now_ms, SETTLE)


def recreate_log(storage: Storage, now_ms: int, end: int) -> None:
    """Record in an empty directory that a log up to `end` was there. A repair does the rest."""
    lost = SegmentRow(base_offset=0, size=0, next_offset=end, newest_ms=-1, began_ms=now_ms)
    storage.replace_file(CLEAN, seal(CleanStop([lost], SUMMARY_VERSION)))


def restore_log(storage: Storage, config: LogConfig, now_ms: int) -> None:
    """Put the quarantined log in place of the current one, and repair it. Raises StorageError."""
    restore(storage)
    survey = LogSurvey(storage)
    match_cuts(storage, survey.epochs.at(survey.end - 1), survey.end)
    salvage(storage, config, now_ms, None)


def _check_cuts(storage: Storage) -> None:
    """With replication lanes, opening would truncate the log to its last readable cut."""
    data = storage.read_file(CUTS) or b""
    records, good = read_cuts(data)
    if records and good < len(data):
        cut = last_cut(storage)
        if records[-1].end_offset < read_synced_end(storage, 0 if cut is None else cut.number):
            raise LogDamaged(f"{CUTS} is corrupt at byte {good}")


def open_or_repair(
    storage: Storage,
    open_replica: Callable[[], BrokerReplica],
    config: LogConfig,
    now_ms: int,
    found: str | None = None,
) -> tuple[BrokerReplica, str | None]:
    """Open a replica with all its intact batches. `found` is why it was closed.

    Returns a reason if the log was quarantined instead, for a whole copy. Raises StorageError.
    """

    def attempt() -> BrokerReplica:
        _check_cuts(storage)
        replica = open_replica()
        replica.log.check(config.recovery_bytes)
        return replica

    marked = _marked(storage)
    if any(each and each.startswith(RESTORE) for each in (marked, found)):
        restore_log(storage, config, now_ms)
        marked = found = None
    reasons = [each for each in (marked, found) if each is not None]
    whole = next(filter(needs_whole_copy, reasons), None)
    if whole is None:
        try:
            found = "; ".join(dict.fromkeys(reasons)) or None
            replica, repaired = _repairing(storage, attempt, config, now_ms, found)
            replica.log.repaired = repaired
        except LogDamaged as damage:  # such as the replica's own state files
            whole = str(damage)
    if whole is not None:
        marker = whole if needs_whole_copy(whole) else COPY_WHOLE + whole
        storage.replace_file(DAMAGED, marker.encode())
        replica, _ = open_or_set_aside(storage, open_replica, config.recovery_bytes)
    replica.log.quarantined = quarantined_end(storage)
    return replica, whole
