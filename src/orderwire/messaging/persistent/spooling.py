"""The part of `Participant` that concerns its spool and its status records."""

from typing import TYPE_CHECKING

from orderwire.messaging.discovery.finding import DiscoveryReports
from orderwire.messaging.discovery.late_join import LateJoin
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.persistent.endpoints import PersistentEndpoints
from orderwire.messaging.process.waits import Waits
from orderwire.messaging.process.write_queue import WriteQueue
from orderwire.records.durability import SpoolStatus
from orderwire.spool.status.run import BridgeRole, RunStatus

if TYPE_CHECKING:
    from orderwire.spool.ring.recorder import Ring


class Spooling(DiscoveryReports):
    """Waits for the spool and reports its state."""

    _owner: LoopThread
    _persistent: PersistentEndpoints
    _waits: Waits
    _write_queues: dict[WriteQueue, None]

    async def flush_spool(self, timeout_s: float | None = None) -> None:
        """Wait until the spool's disk or the log has all persistent samples written so far.

        They then survive a crash or a power cut. Without a spool, this waits for the log.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired, for example because the disk is full.
            PersistenceError: The samples can reach neither.
            ClosedError: The participant is not open.
        """
        self._opened()
        self._owner.check()
        with self._waits:
            for queue in list(self._write_queues):
                await queue.flush(timeout_s)
        await self._persistent.flush_stored(timeout_s)

    @property
    def spool(self) -> SpoolStatus | None:
        """The state of the spool, or `None` without one. It remains available after `close`."""
        return None if self._persistent.spool is None else self._persistent.spool.status()

    def spooled_patterns(self) -> set[str]:
        """Internal: the patterns whose writers have samples in the spool."""
        spool = self._persistent.spool
        return set() if spool is None else spool.waiting_patterns()

    def ring(self) -> "Ring | None":
        """Internal: the ring of a bridge's kept topics."""
        spool = self._persistent.spool
        return None if spool is None else spool.ring

    def declare_bridge(self, role: BridgeRole) -> None:
        """Internal: state what this participant records, before it is opened."""
        self._persistent.role = role

    def start_status(self) -> RunStatus:
        """Internal: log status records even before the first persistent writer exists."""
        return self._persistent.start_status("a persistent bridge")

    def unready(self) -> list[str]:
        """Internal: why samples do not reach the log, the spool or the discovery domain."""
        alone = self._members.problem if isinstance(self._members, LateJoin) else ""
        return [*filter(None, [alone]), *self._persistent.problems()]
