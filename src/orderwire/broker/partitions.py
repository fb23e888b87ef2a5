"""A partition as request handlers see it: its log, high watermark and parked fetches."""

from typing import Protocol

from orderwire.base import Instant
from orderwire.broker.log import PartitionLog
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.broker.replication.settings import Mode
from orderwire.broker.replies import Reply
from orderwire.kafka.error_codes import ErrorCode

LEADER_EPOCH = 0
"""The leader epoch of a standalone broker, which holds no elections."""


class Parked(Protocol):
    """A request that waits."""

    @property
    def token(self) -> int:
        """The runtime's id for the request."""
        ...

    def attempt(self, *, at_deadline: bool) -> Reply | None:
        """Return the reply when it has become possible, or the wait is over."""
        ...

    def leave(self) -> None:
        """Stop waiting."""
        ...


class Partition:
    """One partition of one topic."""

    __slots__ = (
        "_recovered_end",
        "_recovered_epoch",
        "armed",
        "claims",
        "given_up",
        "high_watermark",
        "index",
        "log",
        "mode",
        "of",
        "open_at",
        "readers_turn",
        "replica",
        "sent_bytes",
        "taken_bytes",
        "topic",
        "topic_id",
        "waiting",
    )

    def __init__(
        self,
        topic: KafkaTopic,
        index: int,
        log: PartitionLog,
        replica: BrokerReplica | None = None,
        mode: Mode | None = None,
    ) -> None:
        self.of = topic
        self.topic = topic.name
        self.topic_id = topic.topic_id
        self.index = index
        self.log = log
        self.replica = replica
        """The replication state machine; None on a standalone broker."""
        self.mode = mode
        self.high_watermark = log.end_offset if replica is None else replica.high_watermark
        """Consumers read only below this offset. A standalone broker starts at the end of its
        recovered log, which is already on disk."""
        self._recovered_end = log.end_offset
        self._recovered_epoch = log.epochs.latest
        self.given_up = False
        """Whether it was taken offline, as after corruption. Its replica gets no more calls."""
        self.waiting: dict[int, Parked] = {}
        """Parked fetches by the token of their request."""
        self.claims: dict[bytes, tuple[str, int]] = {}
        """By persistent stream, the spool that is about to upload it and when that claim ends."""
        self.armed: Instant | None = None
        """The replica's deadline, as scheduled by `Replicas`."""
        self.open_at: set[int] = set()
        """Brokers whose replica has sent a message over the current connection."""
        self.readers_turn = 0
        """The round-robin counter for redirecting consumers to in-sync replicas."""
        self.taken_bytes = 0
        """Bytes that producers have passed to this replica, including batches that it refused."""
        self.sent_bytes = 0
        """Bytes of batches sent to consumers since the partition was opened."""

    @property
    def leader_epoch(self) -> int:
        """The epoch reported to clients; −1 before the first election."""
        if self.replica is None:
            return LEADER_EPOCH
        view = self.replica.view
        return -1 if view is None else view.epoch

    @property
    def high_watermark_may_be_stale(self) -> bool:
        """Whether an earlier leader or process may have committed records above the high watermark.

        After an election or a restart, a replica knows which of its records are committed only
        when the leader has confirmed them with the ISR. Until then it must not report an end.
        """
        if self.replica is None or self.high_watermark >= self.log.end_offset:
            return False
        view = self.replica.view
        if view is None or view.leader is None:
            return True
        if view.epoch == self._recovered_epoch and self.high_watermark < self._recovered_end:
            return True
        _, inherited_end = self.log.epoch_end(view.epoch - 1)
        return self.high_watermark < inherited_end

    def epoch_error(self, epoch: int) -> ErrorCode:
        """Check the leader epoch in a client's request. A negative one is not checked."""
        ours = self.leader_epoch
        if epoch < 0 or epoch == ours:
            return ErrorCode.NONE
        return ErrorCode.FENCED_LEADER_EPOCH if epoch < ours else ErrorCode.UNKNOWN_LEADER_EPOCH

    def close(self) -> None:
        """Close the files cleanly."""
        if self.replica is None:
            self.log.close()
        else:
            self.replica.close()
