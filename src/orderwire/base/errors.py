"""Exception classes shared by all of Orderwire."""

from collections.abc import Mapping
from typing import Any


class OrderwireError(Exception):
    """Base class of Orderwire's own exceptions."""


class LocalProtocolError(OrderwireError):
    """A call has invalid arguments or is not possible in the current state."""


class RemoteProtocolError(OrderwireError):
    """A peer sent a message that violates the protocol. The runtime drops and counts it."""


class PersistenceError(OrderwireError):
    """The log of a `Persistent` topic did not acknowledge a write or commit, or cannot be read."""

    unacknowledged: int = 0
    """After a failed append: how many of the last samples written the log has not acknowledged."""


class TopicRecreatedError(PersistenceError):
    """A reader's Kafka topic was recreated or has lost data, so records may have been skipped."""


class ReaderStoppedError(OrderwireError):
    """A total-order reader, or one with a `Position`, could not process a sample.

    It delivers nothing more until `Reader.skip` is called. `__cause__` is the exception of the
    decoder or the callback.
    """

    sample: Any = None
    """The `Sample`. If it could not be decoded, its `data` is the raw payload."""


class MissingSamplesError(ReaderStoppedError, PersistenceError):
    """The log lacks the next samples of a total-order reader. `sample` is an empty placeholder."""


class ForeignRecordError(ReaderStoppedError, PersistenceError):
    """The log has a record that the group of a total-order reader has not ordered.

    `sample` has its raw payload. After `Reader.skip`, the reader continues without it.
    """


class UnknownOrderError(ReaderStoppedError, PersistenceError):
    """The log does not show that a total-order reader's next sample follows the previous one.

    `sample` is an empty placeholder. After `Reader.skip`, the reader delivers that next sample.
    """


class MessagesDroppedError(LocalProtocolError):
    """A flush has finished, but samples were dropped. The writer remains usable."""

    members: tuple[str, ...] = ()
    """Names of the members that missed messages."""
    counts: Mapping[str, int] = {}
    """How many samples each of them missed."""


class BufferFullError(LocalProtocolError):
    """The send buffer is full (backpressure).

    Await `Writer.drain` or `TotalGroup.wait_room`, then retry.
    """

    members: tuple[str, ...] = ()
    """Names of the slow destinations. In total order, only those that have a full reader."""


class SpoolFullError(BufferFullError):
    """The spool has reached its limit, or its disk is full. Only an upload makes space."""


class MessageTooLargeError(LocalProtocolError):
    """A payload or batch exceeds the size limit and was not sent. Split it."""


class PayloadTypeError(LocalProtocolError):
    """A payload is not bytes-like and was not sent. Encode it, or set `Topic.encode`."""


class PermissionDeniedError(LocalProtocolError):
    """This participant's certificate does not allow its name, or the use of a topic."""


class ValidityPeriodError(LocalProtocolError):
    """A certificate or revocation list has expired, or is not valid yet by this host's clock."""


class ClosedError(LocalProtocolError):
    """The participant, writer, reader or group was closed, or has not been opened yet."""


class SettingsProblem(str):
    """The message of a MembershipLostError that only other settings can prevent."""

    __slots__ = ()


class MembershipLostError(LocalProtocolError):
    """This member was excluded from its discovery domain or group, or could not join the group.

    In a `SelectiveTotal` group, replace the lost writers and readers. To rejoin a discovery
    domain or a `TotalGroup`, create a new `Participant` or `TotalGroup`.
    """
