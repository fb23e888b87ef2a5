"""PDUs, commands and indications of selectively totally ordered broadcast.  [S003:sec.3.1]

A vector has one number per process id, and 0 for an id that is in no view. A member that knows of
fewer processes sends shorter vectors. Every PDU is broadcast on the channel, which also returns it
to its sender; only then does the sender know the PDU's position in the order.
"""

from typing import TypeAlias

import msgspec

from orderwire.base import Destinations, Instant, ProcessId

Epoch: TypeAlias = tuple[int, int]
"""(view number, recovery number within the view), ordered lexicographically."""

Numbers: TypeAlias = tuple[int, ...]
"""One number per process id."""


def number_at(numbers: Numbers, process: int) -> int:
    """Return a process's entry, or 0 if the vector is too short because the process is new."""
    return numbers[process] if process < len(numbers) else 0


class Member(msgspec.Struct, frozen=True, gc=False, order=True):
    """One incarnation of a process."""

    process: ProcessId
    incarnation: int = 0


class ChangeView(msgspec.Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """Command: the view service has agreed that these are the members now.  [S003:dec.1]

    View numbers increase. A member is notified of every view that it belongs to.
    """

    number: int
    members: tuple[Member, ...]
    voters: tuple[ProcessId, ...] = ()
    """Internal: the members that vote on views, if any."""
    quorum: int = 0
    """Internal: how many voters must acknowledge a message, so that a minority delivers none."""


class Installed(msgspec.Struct, frozen=True, gc=False):
    """A new membership view, at its position in the total order.

    Each surviving member has already received all messages addressed to it in the previous view.
    New members receive none of those; state transfer is up to the application.
    """

    number: int
    """View number."""
    members: tuple[Member, ...]
    """The members of the new view."""
    joined: tuple[ProcessId, ...]
    """Ids of the members that joined. A new member sees all members here."""
    departed: tuple[ProcessId, ...]
    """Ids of the members that left or failed."""


class Excluded(msgspec.Struct, frozen=True, gc=False):
    """Indication: this process is in no view any more and has stopped."""

    number: int
    unsent: int
    """The number of application messages that were never sent."""


class Suspected(msgspec.Struct, frozen=True, gc=False):
    """Indication: a member does not respond to requests. Only the view service may remove it."""

    process: ProcessId


class Turn(msgspec.Struct, frozen=True, gc=False):
    """Indication to the runtime: call `turn` when the channel can take a PDU of this process.

    The PDU is built only then, so it carries current state, however long it had to wait.
    """


class Data(msgspec.Struct, frozen=True, gc=False):
    """A message or, without destinations, a NULL, which carries only its sender's state."""

    epoch: Epoch
    tseq: int
    destinations: Destinations
    pseq: Numbers
    ack: Numbers
    buffers: int
    """BUF: free buffers at the sender."""
    poll: bool = False
    number: int = 0
    """How many messages its sender had sent before; of no meaning in a NULL."""
    stamp: Instant = Instant(0)
    """The sender's clock when the application submitted the message."""
    payload: bytes = b""
    control_bytes: int = 0
    """Bytes of the encoded PDU that are not payload. Set by the decoder, and not transmitted."""


class Rtx(msgspec.Struct, frozen=True, gc=False):
    """A retransmitted message."""

    epoch: Epoch
    tseq: int
    destinations: Destinations
    pseq: Numbers
    number: int
    stamp: Instant
    payload: bytes
    control_bytes: int = 0


class Nak(msgspec.Struct, frozen=True, gc=False):
    """A request to retransmit missing messages."""

    epoch: Epoch
    missing: tuple[tuple[ProcessId, Numbers], ...]
    """(source, its missing PSEQs for the sender of this PDU, ascending). An empty list requests the
    source's latest PDU."""


class Rst(msgspec.Struct, frozen=True, gc=False):
    """Reports a loss, and starts the recovery into this epoch."""

    epoch: Epoch


class Has(msgspec.Struct, frozen=True, gc=False):
    """A_j: which of one source's messages a member has received."""

    preq: int
    """PSEQ expected next."""
    holes: Numbers = ()
    """The missing PSEQs below `preq`, ascending."""
    held: Numbers = ()
    """The received PSEQs beyond `preq`, ascending."""

    def first_missing(self) -> int:
        """Return the lowest missing PSEQ."""
        if self.holes:
            return self.holes[0]
        at = self.preq
        for number in self.held:
            if number != at:
                break
            at += 1
        return at

    def missing(self, end: int) -> Numbers:
        """Return the missing PSEQs below `end`, ascending."""
        held = set(self.held)
        return self.holes + tuple(n for n in range(self.preq, end) if n not in held)


class Header(msgspec.Struct, frozen=True, gc=False):
    """Describes a message that a member lacks, or whose source has departed."""

    source: ProcessId
    tseq: int
    destinations: Destinations
    pseq: Numbers


class Record(msgspec.Struct, frozen=True, gc=False):
    """REC: the result of a recovery, which is the same at all members. [S003:dec.1]"""

    epoch: Epoch
    lines: tuple[tuple[ProcessId, int], ...]
    """V of every member: the failure line."""
    departed: tuple[tuple[ProcessId, int], ...]
    """The failure line of each departed source that has undelivered messages."""
    sent: tuple[tuple[ProcessId, int, Numbers], ...]
    """(member, N, D) for every member; see `Known`."""
    order: tuple[ProcessId, ...]
    """The rank of the sources, first to last."""


class Known(msgspec.Struct, frozen=True, gc=False):
    """The state that a member reports in RST_PAK and RST_ACK."""

    has: tuple[Has, ...]
    """A: the messages received from each source."""
    pseq: Numbers
    """D: the number that the sender's next message to each process will have."""
    tseq: int
    """N: the sender's next TSEQ."""
    ack: Numbers
    record: Record | None = None
    """The sender's last record, in a view change; None from a joining member."""
    headers: tuple[Header, ...] = ()


class RstPak(msgspec.Struct, frozen=True, gc=False):
    """First phase of a recovery: the sender has paused, and reports its state."""

    epoch: Epoch
    need: Destinations
    """The members whose RST_PAK the sender has not yet received."""
    known: Known


class RstAck(msgspec.Struct, frozen=True, gc=False):
    """Second phase of a recovery: the sender has every RST_PAK, so its state is final."""

    epoch: Epoch
    need: Destinations
    """The members whose RST_ACK the sender has not yet received."""
    known: Known
    line: int
    """V: the first TSEQ of the sender that some destination misses; N when none is."""
    order: tuple[ProcessId, ...]
    """ORDR: the members in the order of their first RST_PAK here."""


Pdu: TypeAlias = Data | Rtx | Nak | Rst | RstPak | RstAck
Control: TypeAlias = RstPak | RstAck


def is_request(pdu: Pdu) -> bool:
    """Whether a PDU asks other members for a response, and is repeated until they give it."""
    return pdu.poll if isinstance(pdu, Data) else not isinstance(pdu, Rtx | Rst)


def traced_kind(pdu: object) -> str:
    """Return a control PDU's kind as traces name it, or an empty string for a message."""
    if isinstance(pdu, Rtx) or (isinstance(pdu, Data) and pdu.destinations):
        return ""
    return "null" if isinstance(pdu, Data) else type(pdu).__name__.lower()
