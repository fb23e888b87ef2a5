"""The cost model of replication: sending, receiving and storing. [S004:eq.1] [S004:eq.2]

r is a broker's CPU time to send or receive one message, and s is its disk time to store a single
message. Each additional message costs σ s in the same sync, and ρ r in the same transfer to another
broker.
"""

import re
from struct import Struct

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_US, Instant
from orderwire.base.errors import LocalProtocolError
from orderwire.broker.log import LogConfig, PartitionLog
from orderwire.broker.log.storage import LogFile
from orderwire.broker.replication.active.replica import ActiveActiveReplica
from orderwire.broker.replication.lanes.replica import ActiveActiveLanes
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.broker.replication.settings import Mode, ReplicationSettings
from orderwire.broker.replication.standby.replica import ActiveStandby
from orderwire.broker.replication.view import BrokerId
from orderwire.kafka.parts import Buffer
from orderwire_lab.sim.faulty_storage import FaultyFile, FaultyStorage

_LENGTH = Struct(">i")
_MAIN_LOG = re.compile(r"\d{20}\.log")
_JOURNAL = re.compile(r"pending-\d+|lane-\d+")
_LOG = LogConfig()
LEAST_BATCH_BYTES = 61


class Costs(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of the cost model, with times in nanoseconds."""

    send_ns: int = 8 * NS_PER_US
    """r: to send one message, or to receive it."""
    store_ns: int = 2 * NS_PER_MS
    """s: to store one message by itself."""
    sigma: float = 0.25
    """σ: each further message stored with it, as a share of s."""
    rho: float = 0.2
    """ρ: each further message in the same message to a broker or client, as a share of r."""
    link_ns: int = 100 * NS_PER_US
    """The one-way network delay."""
    client_ns: int = 200 * NS_PER_US
    """A client's mean think time between a response and its next request."""
    zookeeper_ns: int = 1 * NS_PER_MS
    """The latency of a ZooKeeper request. A watch notification takes half as long."""

    def __post_init__(self) -> None:
        for name in ("send_ns", "store_ns", "sigma", "rho", "link_ns", "client_ns", "zookeeper_ns"):
            if getattr(self, name) < 0:
                raise LocalProtocolError(f"{name}={getattr(self, name)}; expected at least 0")

    def of_message(self, count: int) -> int:
        """Return the CPU time to send or receive `count` messages together."""
        return round(self.send_ns * (1 + self.rho * max(count - 1, 0)))

    def of_storing(self, count: int) -> int:
        """Return the disk time to sync `count` messages together; 0 for none."""
        return round(self.store_ns * (1 + self.sigma * (count - 1))) if count else 0


def batches_in(data: Buffer) -> int:
    """Count the consecutive record batches in `data`."""
    at, count = 0, 0
    while at + LEAST_BATCH_BYTES <= len(data):
        at += 12 + _LENGTH.unpack_from(data, at + 8)[0]
        count += 1
    return count


class DiskMeter:
    """Accumulates the disk time of one broker."""

    def __init__(self, costs: Costs) -> None:
        self._costs = costs
        self._due_ns = 0
        self.alone_ns = 0
        """For messages stored one by one."""
        self.together_ns = 0
        """For messages stored several at a time."""
        self.stored = 0
        """Messages made durable, in logs, journals and lanes."""

    def take(self) -> int:
        """Return the disk time in nanoseconds charged since the previous call."""
        due, self._due_ns = self._due_ns, 0
        return due

    def sync(self, count: int) -> None:
        """Charge for syncing `count` messages."""
        if not count:
            return
        cost = self._costs.of_storing(count)
        self._due_ns += cost
        self.stored += count
        if count == 1:
            self.alone_ns += cost
        else:
            self.together_ns += cost


class _MeteredFile:
    """A file that counts its unsynced messages.

    Timed runs have no power failures, so a sync only charges the meter.
    """

    def __init__(self, file: LogFile, meter: DiskMeter, *, main: bool, journal: bool) -> None:
        self._file = file
        self._meter = meter
        self._main = main
        self._journal = journal
        self._unsynced = 0

    @property
    def size(self) -> int:
        """In bytes."""
        return self._file.size

    def append(self, data: Buffer) -> None:
        """Write at the end."""
        self._file.append(data)
        if self._main:
            self._unsynced += batches_in(data)
        elif self._journal and len(data) >= LEAST_BATCH_BYTES:
            self._unsynced += 1

    def read(self, position: int, length: int) -> bytes:
        """Fetch bytes."""
        return self._file.read(position, length)

    def read_into(self, position: int, buffer: memoryview) -> int:
        """Fill a buffer."""
        return self._file.read_into(position, buffer)

    def part(self, position: int, length: int) -> bytes:
        """Fetch bytes for sending."""
        return self._file.read(position, length)

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        self._file.truncate(size)

    def sync(self) -> None:
        """Charge the meter for the unsynced messages."""
        self._meter.sync(self._unsynced)
        self._unsynced = 0


class MeteredStorage(FaultyStorage):
    """A directory whose files charge their syncs to a meter."""

    def __init__(self, storage: FaultyStorage, meter: DiskMeter) -> None:
        super().__init__(storage.disk)
        self._meter = meter

    def create(self, name: str) -> LogFile:
        """Make an empty file."""
        return self._metered(name, super().create(name))

    def open(self, name: str) -> LogFile:
        """Open an existing file."""
        return self._metered(name, super().open(name))

    def _metered(self, name: str, file: LogFile) -> LogFile:
        assert isinstance(file, FaultyFile)
        main = _MAIN_LOG.fullmatch(name) is not None
        journal = _JOURNAL.fullmatch(name) is not None
        return _MeteredFile(file, self._meter, main=main, journal=journal)


def make_replica(
    mode: Mode, me: BrokerId, storage: FaultyStorage, settings: ReplicationSettings, now: Instant
) -> BrokerReplica:
    """Open a replica of a mode.  Raises StorageError."""
    match mode:
        case Mode.ACTIVE_STANDBY:
            return ActiveStandby(me, storage, _LOG, settings, now)
        case Mode.ACTIVE_ACTIVE:
            return ActiveActiveReplica(me, storage, _LOG, settings, now)
        case Mode.ACTIVE_ACTIVE_LANES:
            log = PartitionLog.open(storage, _LOG, now // NS_PER_MS)
            return ActiveActiveLanes(me, storage, log, settings, now)
