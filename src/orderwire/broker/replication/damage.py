"""Quarantine a log that cannot be repaired by range, so that it is copied again. [9.10]

The replica becomes blank: it does not stand for election, the leader removes it from the ISR, and
it rejoins once it has all committed records. Its journal, orphans and own lane stay, because they
have their own checksums and may hold the only copy of a record. [S004:I4]
"""

import contextlib
from collections.abc import Callable

from orderwire.broker.log import LogDamaged, Storage
from orderwire.broker.log.model import DAMAGED
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.replica import BrokerReplica

QUARANTINE_PREFIX = "aside-"
_NOT_QUARANTINED = (QUARANTINE_PREFIX, "pending-", "orphans-", "lane-0")


def is_log_file(name: str) -> bool:
    """Whether a file is quarantined with the log."""
    return not name.startswith(_NOT_QUARANTINED) and name not in (DAMAGED, DurableState.NAME)


def open_or_set_aside(
    storage: Storage,
    open_replica: Callable[[], BrokerReplica],
    check_bytes: int,
    found: str | None = None,
) -> tuple[BrokerReplica, str | None]:
    """Open a replica, quarantining its log if it is corrupt. Return it and the reason, if any.

    The newest `check_bytes` of the log are verified. `found` describes corruption that the caller
    has already detected. Raises StorageError, and LogDamaged if a file that cannot be quarantined
    is corrupt.
    """
    marker = storage.read_file(DAMAGED)
    reason = None if marker is None else marker.decode(errors="replace")
    if reason is None and found is not None:
        reason = found
        storage.replace_file(DAMAGED, reason.encode())
    if reason is None:
        try:
            replica = open_replica()
            replica.log.check(check_bytes)
        except LogDamaged as error:
            reason = str(error)
            storage.replace_file(DAMAGED, reason.encode())
        else:
            return replica, None
    _quarantine(storage)
    return open_replica(), reason


def _quarantine(storage: Storage) -> None:
    """Durably quarantine the log. The marker goes last, so a restart resumes after a crash."""
    names = storage.names()
    with contextlib.suppress(LogDamaged):
        if not DurableState(storage).is_blank:  # Otherwise they may be from an interrupted attempt.
            for name in names:
                if name.startswith(QUARANTINE_PREFIX):
                    storage.remove(name)
    DurableState.make_blank(storage)
    for name in filter(is_log_file, names):
        storage.rename(name, f"{QUARANTINE_PREFIX}{name}.kept")
    storage.sync_directory()
    storage.remove(DAMAGED)
    storage.sync_directory()
