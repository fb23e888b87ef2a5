"""The value on which voters agree, and the messages of their view service."""

from typing import Annotated, TypeAlias

import msgspec

from orderwire.base import GROUP_SIZE_MAX, ProcessId, RemoteProtocolError, parsed
from orderwire.messaging.total.core.pdu import ChangeView, Member
from orderwire.messaging.total.core.view_rules import StoredView

INCARNATION_BITS = 48
ANCESTORS_MAX = 16
_Number = Annotated[int, msgspec.Meta(ge=0, le=1 << INCARNATION_BITS)]
_Lineages = Annotated[tuple[_Number, ...], msgspec.Meta(max_length=ANCESTORS_MAX)]

Slot: TypeAlias = tuple[_Number, _Number]
"""The lineage and version of a `Decision`."""
Ballot: TypeAlias = tuple[_Number, str]
"""A round, and the name of its proposer."""
NO_SLOT: Slot = (0, 0)
NO_BALLOT: Ballot = (0, "")


class Node(msgspec.Struct, frozen=True, array_like=True):
    """A voter, for as long as it remembers its promises."""

    name: str
    incarnation: _Number
    """Random and never 0, so that it does not depend on a clock."""
    is_durable: bool = False
    """Whether it keeps its promises on disk, and so outlasts a restart."""


class Founding(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of a lineage."""

    number: _Number
    """Higher than that of every founding that the founders or the log know."""
    lineage: _Number
    """The incarnation of the founder."""
    ancestors: _Lineages = ()
    """The lineages that it is known to supersede, newest first."""


class Admission(msgspec.Struct, frozen=True, array_like=True):
    """The node and the request to which a member of a view belongs."""

    member: Member
    node: Node
    request: _Number


class VotedView(StoredView, frozen=True, kw_only=True):
    """A view of a group with voters."""

    admissions: tuple[Admission, ...] = ()
    host: Node | None = None
    """The voter that runs the relay."""
    voters: tuple[ProcessId, ...] = ()
    quorum: int = 0
    """See `ChangeView`."""
    failed: tuple[str, ...] = ()
    """The voters whose members this view excludes, although they have not asked to leave."""

    def newest(self) -> ChangeView:
        """Return this view as a command for ST."""
        return ChangeView(self.number, self.members, self.voters, self.quorum)


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """One version of the replicated register."""

    founding: Founding
    version: _Number
    acceptors: tuple[Node, ...]
    """One incarnation of each voter, oldest first. They decide the next version."""
    view: VotedView

    @property
    def lineage(self) -> int:
        """Identifies the versions that descend from one founding."""
        return self.founding.lineage

    @property
    def slot(self) -> Slot:
        """Identifies this decision, and the Paxos instance that decides its successor."""
        return self.lineage, self.version

    @property
    def quorum(self) -> int:
        """The size of a majority of the voters."""
        return len(self.acceptors) // 2 + 1


class _Message(msgspec.Struct, frozen=True, array_like=True):
    sender: Node


class Prepare(_Message, frozen=True, tag=1):
    """Phase 1a: asks the acceptors to refuse lower ballots."""

    slot: Slot
    ballot: Ballot


class Promise(_Message, frozen=True, tag=2):
    """Phase 1b: an acceptor's response to `Prepare`.

    With a higher ballot than was requested, it is a refusal in either phase.
    """

    slot: Slot
    ballot: Ballot
    accepted_in: Ballot
    accepted: Decision | None
    """The sender's last accepted proposal, of the ballot `accepted_in`; None if it has none."""


class Accept(_Message, frozen=True, tag=3):
    """Phase 2a: proposes the next version."""

    slot: Slot
    ballot: Ballot
    proposal: Decision


class Accepted(_Message, frozen=True, tag=4):
    """Phase 2b: an acceptor has accepted the proposal of this ballot."""

    slot: Slot
    ballot: Ballot


class Decided(_Message, frozen=True, tag=5):
    """A version that a majority has accepted, or the first one."""

    decision: Decision


class VoterHeartbeat(_Message, frozen=True, tag=6):
    """A voter's state."""

    run: _Number
    """Identifies the sender's process, and so its relay."""
    relay: str
    """The address of that relay."""
    slot: Slot
    """That of the newest decision that the sender knows; `NO_SLOT` if it knows none."""
    view_number: _Number
    is_bound: bool
    """See `PaxosRegister.is_bound`."""
    founding: Founding | None
    fenced: _Lineages
    is_told_to_found: bool
    may_found: bool
    """See `Ancestry` for this field and the three before it."""
    hears: tuple[_Number, ...]
    """The incarnations of the voters that the sender does not suspect."""
    reaches: tuple[_Number, ...]
    """The runs whose relays respond to the sender."""
    is_candidate: bool
    """Whether the sender could coordinate the group."""
    supports: Node | None
    """The sender's choice of a coordinator."""
    request: _Number
    """Identifies the sender's request for membership; 0 if it has none."""
    member: Member | None
    """The member id that the sender uses; None until a view admits its request."""
    installed: int
    """The last view that this member has installed; -1 before the first."""
    unresponsive: tuple[Member, ...]
    """The members that ignore this member's requests on the relay's channel."""


PaxosMessage: TypeAlias = Prepare | Promise | Accept | Accepted | Decided
Message: TypeAlias = PaxosMessage | VoterHeartbeat

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Return a message's bytes."""
    return _encoder.encode(message)


def decode(data: bytes | memoryview) -> Message:
    """Parse what `encode` wrote. Raises RemoteProtocolError."""
    message: Message = parsed(_decoder.decode, data, "message about a group's views")
    match message:
        case (
            Decided(decision=Decision(view=view))
            | Accept(proposal=Decision(view=view))
            | Promise(accepted=Decision(view=view))
        ):
            if view.members != tuple(each.member for each in view.admissions) or not all(
                0 <= each.process < GROUP_SIZE_MAX for each in view.members
            ):
                raise RemoteProtocolError(f"view {view.number} has invalid members")
    return message
