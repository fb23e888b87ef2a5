"""Detects a hung disk. It has its own thread, because a hung write blocks the event loop.

A disk is *slow* once a file operation has taken `SLOW_S`. It is *hung* once one has taken `HUNG_S`
while a commit, the event loop or a test write is waiting too. A broker with a hung or full disk
hands its partitions to the other replicas. One with a slow disk keeps them, but takes over none
from a bad disk.
"""

import asyncio
import os
import socket
import tempfile
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from threading import Event, Thread

from orderwire.base.files import sync_data
from orderwire.broker.log.space import DiskSpace
from orderwire.broker.replica_manager.disk_health import DiskState

CHECK_S = 0.25
PROBE_S = 1.0
"""The disk is probed once an operation or the event loop has been blocked this long."""
SLOW_S = 2.0
HUNG_S = 4.0
"""Later than `SLOW_S`, so that brokers that slow down together learn of each other first."""
RECOVERY_S = 5.0
"""A slow or hung disk is good again when no operation has been slow for this long."""
_ACCEPTS_MAX = 1_000


class DiskWatch:
    """Derives a `DiskState` from the age of the unfinished operations on a data directory."""

    def __init__(
        self,
        space: DiskSpace,
        *,
        commit: Callable[[], object | None],
        changed: Callable[[], None],
        checked: Callable[[], None],
    ) -> None:
        """`commit` identifies the commit that acknowledgements wait for, if any.

        `changed` runs on the event loop after a change of `state`. `checked` runs in the thread
        after every check, and must not log: the log may be on the same disk.
        """
        self.state = DiskState.OK
        self.oldest_s = self.oldest_sync_s = 0.0
        """Ages of the oldest unfinished operation, and of the oldest unfinished sync."""
        self.loop_blocked_s = 0.0
        self._space = space
        self._commit = commit
        self._changed = changed
        self._checked = checked
        self._loop = asyncio.get_running_loop()
        self._ages: dict[object, float] = {}
        """Seconds that each unfinished operation has taken, without long pauses of the process."""
        self._ping: Event | None = None
        self._probe: Event | None = None
        """Each is set once it has finished."""
        self._stall = DiskState.OK
        """`state` without regard to free space. It never returns from hung to slow."""
        self._good_for_s = 0.0
        """Time since an operation was last slow."""
        self._closed = Event()

    def start(self) -> None:
        """Check until `close`."""
        Thread(target=self._run, name="orderwire-disk-watch", daemon=True).start()

    def close(self) -> None:
        """Stop checking."""
        self._closed.set()

    def _run(self) -> None:
        last = time.monotonic()
        while not self._closed.wait(CHECK_S) and not self._loop.is_closed():
            before, last = last, time.monotonic()
            with suppress(RuntimeError):  # the loop has just closed, or no thread can be started
                self.check(min(last - before, 2 * CHECK_S))  # a paused process is not a hung disk

    def check(self, elapsed_s: float) -> None:
        """Update the state, `elapsed_s` after the last check."""
        operations, commit = self._space.operations.copy(), self._commit()
        waits = [each for each in (self._ping, self._probe) if each and not each.is_set()]
        pending = filter(lambda each: each is not None, (*operations, *waits, commit))
        ages = self._ages = {each: self._ages.get(each, -elapsed_s) + elapsed_s for each in pending}
        probe_s, self.loop_blocked_s = ages.get(self._probe, 0.0), ages.get(self._ping, 0.0)
        self.oldest_s = max([probe_s, *(ages[each] for each in operations)])
        syncs = (ages[each] for each, action in operations.items() if action == "sync")
        self.oldest_sync_s = max(syncs, default=0.0)
        # A large background sync may take long on a disk that works, but blocks none of these.
        blocked_s = max(probe_s, self.loop_blocked_s, ages.get(commit, 0.0))
        self._classify(self.oldest_s >= HUNG_S and blocked_s >= SLOW_S, elapsed_s)
        if self._ping not in waits:
            self._ping = Event()
            self._loop.call_soon_threadsafe(self._ping.set)
        suspect = max(self.oldest_s, self.loop_blocked_s) >= PROBE_S or self._stall != DiskState.OK
        if suspect and self._probe not in waits:
            self._probe = self._start_probe()
        self._checked()

    def _classify(self, hung: bool, elapsed_s: float) -> None:
        self._good_for_s = 0.0 if self.oldest_s >= SLOW_S else self._good_for_s + elapsed_s
        if hung:
            self._stall = DiskState.HUNG
        elif self.oldest_s >= SLOW_S and self._stall == DiskState.OK:
            self._stall = DiskState.SLOW
        elif self._good_for_s >= RECOVERY_S and self.oldest_s < PROBE_S:
            self._stall = DiskState.OK
        state = self._stall
        if state != DiskState.HUNG and self._space.full is not None:
            state = DiskState.FULL
        if state != self.state:
            self.state = state
            self._loop.call_soon_threadsafe(self._changed)

    def _start_probe(self) -> Event:
        done = Event()

        def probe() -> None:
            with suppress(OSError), tempfile.TemporaryFile(dir=self._space.directory) as file:
                os.pwrite(file.fileno(), b"probe", 0)
                sync_data(file.fileno())
            done.set()

        Thread(target=probe, name="orderwire-disk-probe", daemon=True).start()
        return done


def disconnect_clients(descriptors: Iterable[int], ports: Collection[int]) -> None:
    """From any thread: end connections, and those that wait to be accepted by a listener.

    The event loop may close a descriptor meanwhile, so only sockets on these ports are touched.
    """
    for descriptor in descriptors:
        with suppress(OSError):
            copy = os.dup(descriptor)
            try:
                found = socket.socket(fileno=copy)
            except OSError:
                os.close(copy)
                continue
            with found:
                if found.family == socket.AF_UNIX or found.getsockname()[1] not in ports:
                    continue
                try:
                    found.getpeername()
                except OSError:
                    for _ in range(_ACCEPTS_MAX):  # ends with BlockingIOError
                        found.accept()[0].close()
                else:
                    found.shutdown(socket.SHUT_RDWR)
