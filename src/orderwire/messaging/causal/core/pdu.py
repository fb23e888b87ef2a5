"""The commands, indications and PDU that all ordering algorithms share, and their contracts."""

from enum import Enum
from typing import Protocol, TypeVar, runtime_checkable

import msgspec

from orderwire.base import Core, Destinations, Instant, ProcessId, RemoteProtocolError


class Multicast(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Command: send this payload to these processes (the sender itself may be one of them)."""

    payload: bytes
    destinations: Destinations
    lifetime_ns: int | None = None
    """How long after its timestamp it may be delivered; None for the ordering domain's lifetime.

    Most algorithms support only that lifetime, and raise LocalProtocolError for another.
    """


class Burst(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Command: a Multicast whose payload holds `count` messages, for a `Bursting` core.

    It takes `count` numbers and is stamped no earlier than `stamp`. See `bursts`.
    """

    payload: bytes
    destinations: Destinations
    count: int
    stamp: Instant


class Lost(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Command: the link has declared copies `first` … `last` from `source` lost.

    The link counts copies from 0, in the order of the source's Send effects to this member.
    """

    source: ProcessId
    first: int
    last: int


class Restarted(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Command: this process has restarted as a new incarnation, without its state.

    No copy sent to it before will reach it.  Copies to it and from it count from 0 again.
    """

    process: ProcessId


class Reachable(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Command, for causal order with recovery: this process has connected or disconnected."""

    process: ProcessId
    reachable: bool


class ClockStepped(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Command, for a waiting core without a lifetime: the clock jumped, but no time passed."""

    by_ns: int


class DiscardReason(Enum):
    """Why a message that arrived was not delivered."""

    LATE = "late"
    DUPLICATE = "duplicate"
    FUTURE = "future"
    """Stamped further ahead of the local clock than ε and the guard allow."""
    FULL = "full"
    """Too many messages wait already: dropped as if the network had lost it."""
    EXPIRED = "expired"
    """Past its own lifetime, which is shorter than the domain's."""
    OVERTAKEN = "overtaken"
    """A message that it should have preceded could not wait any longer.  [R00]"""


class Sent(msgspec.Struct, frozen=True, gc=False):
    """Indication: the message of the last Multicast got this number and this timestamp."""

    number: int
    """How many messages this process had sent before, in this group: its own send number from 0."""
    stamp: Instant
    destinations: Destinations
    control_bytes: int
    """Encoded control information of all its copies together, in bytes."""


class Delivered(msgspec.Struct, frozen=True, gc=False):
    """Indication: deliver this message to the application."""

    source: ProcessId
    number: int
    stamp: Instant
    arrived: Instant
    """This process's clock when the copy was received; equals the send for a copy to oneself."""
    payload: bytes
    destinations: Destinations
    control_bytes: int
    """Encoded control information of this copy, in bytes: everything but the payload."""
    lifetime_ns: int | None = None
    """The message's own lifetime, where that is not the domain's."""


class Discarded(msgspec.Struct, frozen=True, gc=False):
    """Indication: this copy was dropped permanently."""

    source: ProcessId
    number: int
    stamp: Instant
    arrived: Instant
    reason: DiscardReason
    control_bytes: int
    payload_bytes: int


class CausalPdu(msgspec.Struct, frozen=True, gc=False):
    """One copy of a message; an algorithm's PDU adds its control information."""

    number: int
    stamp: int
    """τ_m, in ticks."""
    destinations: Destinations
    """m.D, the sender itself included when it is one."""
    control: bytes
    """Everything before the payload, as on the wire."""
    payload: bytes

    def refusal(self, source: ProcessId, me: ProcessId) -> RemoteProtocolError:
        """Return the error for a copy that is not addressed to `me`, or not from a peer."""
        if self.destinations >> me & 1:
            return RemoteProtocolError(f"message from process {source}, which is not a peer")
        return RemoteProtocolError(
            f"message destinations {self.destinations:#x} do not include this process ({me})"
        )

    def delivered(self, source: ProcessId, tick_ns: int, arrived: Instant) -> Delivered:
        """Return the indication of this copy's delivery."""
        stamp = Instant(self.stamp * tick_ns)
        return Delivered(
            source, self.number, stamp, arrived, self.payload, self.destinations, len(self.control)
        )

    def discarded(
        self, source: ProcessId, tick_ns: int, arrived: Instant, reason: DiscardReason
    ) -> Discarded:
        """Return the indication that this copy is dropped."""
        stamp = Instant(self.stamp * tick_ns)
        return Discarded(
            source, self.number, stamp, arrived, reason, len(self.control), len(self.payload)
        )


OrderingCommand = Multicast | Burst | Lost | Restarted | Reachable | ClockStepped
OrderingIndication = Sent | Delivered | Discarded

PduT = TypeVar("PduT")
PduT_contra = TypeVar("PduT_contra", contravariant=True)


class PduCodec(Protocol[PduT]):
    """The wire format of an algorithm's PDU. Use one instance per member: it may keep caches."""

    def encode(self, pdu: PduT) -> bytes:
        """Return the whole PDU, control information first, payload last."""
        ...

    def decode(self, data: bytes | memoryview) -> PduT:
        """Parse what `encode` wrote.  Raises RemoteProtocolError on anything else."""
        ...


@runtime_checkable
class Noticing(Protocol[PduT]):
    """A core that can replace a lost copy with a loss notice."""

    def loss_notice(self, pdu: PduT) -> PduT:
        """Return the copy's loss notice, which waits as the copy would but is not delivered."""
        ...


class Bursting(Protocol):
    """A core that accepts `Burst`. It discards a PDU only in the `receive` of that PDU."""

    def upcoming(self, now: Instant) -> tuple[int, Instant]:
        """Return the number and timestamp that a message sent now would get."""
        ...


class Ordering(Core[OrderingCommand, PduT_contra], Protocol[PduT_contra]):
    """An ordering algorithm: a core whose commands and indications are those of this module.

    Effects of `submit(Multicast)`: one Send per remote destination (ascending), Indicate(Sent), and
    Indicate(Delivered) when the sender is a destination itself.
    """
