"""Decides when a participant's status goes to the log, and when to the spool.

Status has its own producer, so that it does not wait behind a backlog. Its values are cumulative,
so only the latest status matters. If the log does not acknowledge it promptly, it goes to the
spool, and the next process sends it before its own. Without a spool, a run whose last status does
not arrive looks as if it was killed.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from orderwire.spool.status.delivery import StatusDelivery
from orderwire.spool.status.journal import StatusJournal
from orderwire.spool.status.pages import StatusSnapshot
from orderwire.spool.status.producer import StatusProducer
from orderwire.spool.status.run import RunStatus
from orderwire.spool.upload.appender import Appender
from orderwire.spool.upload.brokers import Brokers

if TYPE_CHECKING:
    from orderwire.spool.disk import Disk

INTERVAL_S = 2.5
IDLE_S = 10.0
"""Intervals between heartbeats while the status changes, and while it does not."""
STEADY_CHANGES = 4
"""After this many changes in a row, progress alone is reported only every second interval."""
LONG_IDLE_FACTOR = 3
"""Lengthens `IDLE_S` after one interval without a change. A heartbeat takes about 500 bytes."""
SPOOL_S = 1.0
"""A status that the log has not acknowledged by then goes to the spool."""
STOP_S = 3.0
"""How long the last status waits for a log that seems reachable."""
DOUBT_S = 0.5
"""The same after an error, which may be old or concern another broker, if status still arrived."""
_POLL_MIN_S = 0.001
_POLL_MAX_S = 0.05


class StatusReporter:
    """Sends a run's status to the log periodically. It sends nothing before `start`."""

    def __init__(self, run: RunStatus, brokers: Brokers, appender: Appender) -> None:
        self.run = run
        run.use_login(brokers.security_for(brokers.servers or "").get("sasl.username"))
        self._brokers = brokers
        self._appender = appender
        self._producer = StatusProducer(brokers, run.now_ns)
        self._delivery = StatusDelivery(brokers, self._producer, lambda: appender.accepts_log)
        self._loop = asyncio.get_running_loop()
        self._spool: tuple[Disk, StatusJournal] | None = None
        self._earlier: list[StatusSnapshot] = []
        """The last status of each earlier run that is still to be sent, oldest first."""
        self._tasks: tuple[asyncio.Task[None], asyncio.Task[None]] | None = None
        """Set from `start` until `stop`. A reporter that has stopped does not start again."""
        self._has_stopped = False

    @property
    def refusal(self) -> str:
        """Why the brokers refuse the status; empty if they do not."""
        return self._delivery.refusal

    async def use_spool(self, disk: "Disk") -> None:
        """Keep unsent status in this spool, and start if earlier runs have left anything."""
        journal = StatusJournal(disk.store.directory)
        self._earlier = await disk.call(journal.open)
        self._spool = disk, journal
        if self._earlier or self.run.streams.slots or self.run.drops.slots:
            self.start()

    def start(self) -> None:
        """Begin to report, unless that has happened."""
        if self._tasks is None and not self._has_stopped:
            create = self._loop.create_task
            self._tasks = create(self._keep_reporting()), create(self._deliver())

    async def stop(self) -> None:
        """Report that the run has ended in order."""
        tasks = self._tasks
        self._tasks = None
        self._has_stopped = True
        if tasks is None:
            return
        reporting, delivering = tasks
        reporting.cancel()
        try:
            self.run.update()
            await self._report(None, STOP_S)
        finally:
            delivering.cancel()
            self._producer.close()
        await asyncio.wait(tasks)

    async def _keep_reporting(self) -> None:
        due_at = 0.0
        changes = 0
        while True:
            began = self._loop.time()
            self.run.logged_serial = self._delivery.serial
            interval_s = None
            if self.run.update():
                changes += 1
                is_routine = changes > STEADY_CHANGES and not self.run.has_events
                if not is_routine or began >= due_at or self._appender.is_cut_off:
                    interval_s = 2 * INTERVAL_S
            elif changes or began >= due_at:
                interval_s = IDLE_S if changes else LONG_IDLE_FACTOR * IDLE_S
                changes = 0
            if interval_s is not None:
                due_at = began + interval_s - INTERVAL_S / 2
                await self._report(interval_s, SPOOL_S)
            await asyncio.sleep(began + INTERVAL_S - self._loop.time())

    async def _deliver(self) -> None:
        """Send the last status of each earlier run, and then keep delivering this run's.

        Earlier runs go first, because readers order runs as the log does.
        """
        while self._earlier and self._spool is not None:
            await self._delivery.wait_for_log()
            snapshot = self._earlier.pop(0)
            await self._delivery.relay(self.run.conclude(snapshot))
            await self._in_spool(StatusJournal.remove, snapshot.heartbeat.run)
        await self._delivery.run()

    async def _report(self, interval_s: float | None, wait_s: float) -> None:
        delivery = self._delivery
        snapshot = self.run.snapshot(
            interval_s,
            self._appender.backlog_bytes,
            self._producer.log_origin_ns,
            self._brokers.certificate_expiry(),
        )
        delivery.offer(snapshot)
        was_current = delivery.serial == snapshot.heartbeat.serial - 1 > 0
        doubt_s = DOUBT_S if was_current and self._appender.accepts_log else 0
        began = self._loop.time()
        pause_s = _POLL_MIN_S
        while delivery.serial < snapshot.heartbeat.serial:
            if delivery.refusal:  # a later process may have the right to send it
                await self._in_spool(StatusJournal.save, snapshot)
                return
            if self._loop.time() >= began + (doubt_s if self._appender.is_cut_off else wait_s):
                self._brokers.doubts += 1
                await self._in_spool(StatusJournal.save, snapshot)
                return
            await asyncio.sleep(pause_s)
            pause_s = min(1.2 * pause_s, _POLL_MAX_S)
        self.run.logged_serial = delivery.serial
        await self._in_spool(StatusJournal.remove, snapshot.heartbeat.run)

    async def _in_spool(
        self, method: Callable[[StatusJournal, Any], None], argument: object
    ) -> None:
        """Call a method of the journal. A stalled disk must not keep the status from the log."""
        if self._spool is not None:
            disk, journal = self._spool
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S):
                    await disk.call(method, journal, argument)
