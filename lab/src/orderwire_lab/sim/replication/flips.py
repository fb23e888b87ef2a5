"""Bit flips in stored logs, and a broker's recovery from them. [S004:9.10, 10.4]

A replica that detects corruption is closed as in `broker.lost_replicas`: pending requests get a
retriable error, and all links are closed. Once no disk work is in flight, it reopens without the
corrupt files. Only one log is corrupt at a time, while the other replicas have its records.
"""

from random import Random

from orderwire.base import Instant
from orderwire.broker.log import BesideDamaged, LogDamaged, Refused
from orderwire.broker.log.storage import StorageError
from orderwire.broker.replication.damage import open_or_set_aside
from orderwire.broker.replication.effects import Effects
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.kafka.error_codes import ErrorCode
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure
from orderwire_lab.sim.replication.broker import SimBroker
from orderwire_lab.sim.replication.cluster import SimCluster
from orderwire_lab.sim.replication.disk import is_segment

CHECKED_BYTES = 2_000
"""Bytes at the end of the log that are verified at startup."""
EVERYTHING = 1 << 30
"""A byte limit large enough for a scrub to read the whole log."""
_GONE = Refused(
    ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "this replica is corrupt and is being rebuilt"
)


class DamagedCluster(SimCluster):
    """A cluster whose logs can be corrupted."""

    def flip(self, who: int, draw: Random) -> bool:
        """Flip a random bit in a broker's segments. Return False if they are empty."""
        broker = self.brokers[who]
        if not flip_bit(broker.storage, draw):
            return False
        broker.flipped = True
        return True

    def scrub(self, who: int) -> None:
        """Verify a whole log, as `broker.scrub` does."""
        self.call(who, _checked)

    def look_for_flips(self) -> None:
        """Clear `flipped` for each log that is valid again and has all committed records."""
        committed = max(broker.high_watermark for broker in self.brokers)
        for broker in self.brokers:
            if broker.flipped and _is_intact(broker, committed):
                broker.flipped = False

    def _open(self, broker: SimBroker, now: Instant, found: str | None) -> BrokerReplica:
        replica, _ = open_or_set_aside(
            broker.storage,
            lambda: self.make_replica(broker.number, broker.storage, self.settings, now),
            CHECKED_BYTES,
            found,
        )
        return replica

    def give_up(self, broker: SimBroker, damage: LogDamaged) -> None:
        """Close a corrupt replica. Its process and ZooKeeper session continue."""
        who = broker.number
        broker.lost = None if isinstance(damage, BesideDamaged) else str(damage)
        broker.replica, broker.given_up = None, True
        broker.sync_wanted = False
        broker.views.clear()
        for kind in ("view", "read", "sync_begin"):
            self.pending.pop((kind, who, 0), None)
        for token, (producer, connection, at) in list(self.tokens.items()):
            if at == who:
                del self.tokens[token]
                self.answered(token, producer, connection, _GONE)
        for peer in range(len(self.brokers)):
            if peer != who:
                self.believes.discard((who, peer))
                self.break_link(who, peer)
        if self.on_deadline is not None:
            self.on_deadline(broker.number, None)
        if broker.work is None:
            self.offer("reopen", who)

    def _reopen(self, who: int, _: int) -> None:
        """Reopen a replica without its corrupt files, once no disk work is in flight."""
        broker = self.brokers[who]
        if not broker.given_up:
            return
        broker.given_up = False
        found, broker.lost = broker.lost, None
        self.start(who, found)
        if broker.up:
            self.offer("read", who)


def _checked(replica: BrokerReplica, now: Instant) -> Effects:
    try:
        replica.log.check(EVERYTHING)
    except LogDamaged as damage:
        replica.log.found_damaged(str(damage))
        raise
    return []


def _is_intact(broker: SimBroker, committed: int) -> bool:
    replica = broker.replica
    if replica is None or replica.status().get("is_blank") or replica.log.end_offset < committed:
        return False
    try:
        replica.log.check(EVERYTHING)
    except (StorageError, PowerFailure):
        return False
    return True


def flip_bit(storage: FaultyStorage, draw: Random) -> bool:
    """Flip a random segment bit, in the durable copy too. Return False if there is no data."""
    segments = [
        file
        for name, file in sorted(storage.disk.files.items())
        if is_segment(name) and file.content
    ]
    if not segments:
        return False
    file = draw.choice(segments)
    at = draw.randrange(len(file.content))
    bit = 1 << draw.randrange(8)
    if at < len(file.durable):
        durable = bytearray(file.durable)
        durable[at] ^= bit
        file.durable = bytes(durable)
    file.content[at] ^= bit
    return True
