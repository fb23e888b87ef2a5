"""The state of one simulated broker, and the copying of its messages. [S004:5]"""

from collections import deque
from random import Random
from typing import Any

import msgspec

from orderwire.base import Instant
from orderwire.broker.log.storage import StorageError
from orderwire.broker.replication.replica import BrokerReplica, SyncWork
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire_lab.sim.faulty_storage import FaultyStorage
from orderwire_lab.sim.replication.zookeeper import Session


class SimBroker:
    """One broker's process, reduced to a single partition."""

    def __init__(self, number: BrokerId) -> None:
        self.number = number
        self.storage = FaultyStorage()
        self.replica: BrokerReplica | None = None
        self.life = 0
        self.clock = Instant(0)
        self.session: Session | None = None
        """The ZooKeeper session that the broker believes it has, or None."""
        self.operations: deque[Any] = deque()
        """Requests in flight to ZooKeeper."""
        self.views: deque[PartitionView] = deque()
        """Views read from ZooKeeper and not yet passed to the replica."""
        self.sync_wanted = False
        self.work: SyncWork | None = None
        self.work_error: StorageError | None = None
        self.doom: Random | None = None
        """If set, the crash at `crash_at_write` is a power failure with this RNG.

        If None, only the process crashes.
        """
        self.power_failed = False
        self.lacks = False
        """Whether the disk may have lost committed records.

        Set by a power failure under `Flush.NONE` or by a disk replacement. Cleared once the replica
        knows that its log is complete again.
        """
        self.held_back = False
        """Whether the broker is kept from restarting."""
        self.flipped = False
        """Whether a bit flip corrupted its log, and the committed records are not yet restored."""
        self.given_up = False
        """Whether the replica is closed because of corruption, while the process still runs."""
        self.lost: str | None = None
        """A description of the corruption in the main log, until the replica reopens."""
        self.high_watermark = 0
        """The high watermark last reported to the simulator."""

    @property
    def up(self) -> bool:
        """Whether the process is running with its replica open."""
        return self.replica is not None


def plain(value: Any) -> Any:
    """Deep-copy a message as serialisation would, replacing borrowed buffers with bytes."""
    if isinstance(value, memoryview | bytearray):
        return bytes(value)
    if isinstance(value, msgspec.Struct):
        fields = value.__struct_fields__
        return type(value)(**{name: plain(getattr(value, name)) for name in fields})
    if isinstance(value, tuple):
        return tuple(plain(each) for each in value)
    if isinstance(value, list):
        return [plain(each) for each in value]
    if isinstance(value, dict):
        return {plain(key): plain(each) for key, each in value.items()}
    return value
