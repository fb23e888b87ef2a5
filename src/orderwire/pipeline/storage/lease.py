"""A lock in an object store: each contender writes an object, then lists the others.

A paused holder can outlive its lease, so correctness never depends on it: data files have unique
names, and the Delta commit rejects the second writer of a batch.
"""

import os
import random
import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

from orderwire.base.tabular.locations import Location, files_under, put
from orderwire.pipeline.errors import WriterConflictError
from orderwire.pipeline.storage.objects import delete_files

LEASE_SECONDS = 15.0
RENEW_SECONDS = 2.0
RETRY_SECONDS_MAX = 0.5


@contextmanager
def leased(folder: Location, activity: str, wait_seconds: float) -> Iterator[None]:
    """Hold a lease. Waits for that of a dead holder to expire.

    Raises WriterConflictError if a holder is still renewing its lease after `wait_seconds`.
    """
    mine = _acquire(folder, activity, time.monotonic() + wait_seconds)
    released = Event()

    def renew() -> None:
        while not released.wait(RENEW_SECONDS):
            with suppress(OSError):
                put(mine, b"held", sync=False)

    renewer = Thread(target=renew, name="orderwire-lease", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        released.set()
        renewer.join()
        with suppress(OSError):  # it expires anyway
            delete_files([mine])


def _acquire(folder: Location, activity: str, deadline: float) -> Location:
    first_seen: dict[Location, float] = {}
    while True:
        # A new name for each attempt, so that a waiting contender never looks like a holder.
        mine = folder / f"process-{os.getpid()}-on-{socket.gethostname()}.{uuid.uuid4().hex}"
        put(mine, b"held", sync=False)
        others = files_under(folder)
        if mine not in others:  # it expired while this process was paused
            continue
        now = others.pop(mine).modified
        for lease in [each for each in others if now - others[each].modified > LEASE_SECONDS]:
            lease.unlink(missing_ok=True)
            del others[lease]
        if not others:
            return mine
        mine.unlink(missing_ok=True)
        for lease, (_, modified) in others.items():
            if first_seen.setdefault(lease, modified) < modified and time.monotonic() >= deadline:
                raise WriterConflictError(
                    f"another {activity} is running ({lease.stem} holds the lock {folder}); "
                    "stop it or wait for it to finish"
                )
        time.sleep(random.uniform(0, RETRY_SECONDS_MAX))
