"""What clients and hubs send each other, and the operations that the hubs put in order."""

from typing import Annotated, Any, TypeAlias

import msgspec

from orderwire.base import GROUP_SIZE_MAX, LocalProtocolError, RemoteProtocolError, parsed
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.net.identity import Identity

SESSION_BITS = 48
ACK_BYTES = 256 << 10
"""Either side acknowledges when it has received this much."""
ITEM_BYTES = 128
"""What a part or an item counts as besides its payload."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Number = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]
_Mask = Annotated[bytes, msgspec.Meta(max_length=GROUP_SIZE_MAX // 8)]
Start: TypeAlias = tuple[_Count, _Count]
"""The era of the hubs' state, and the view in which a session began."""


class _Compact(msgspec.Struct, array_like=True, gc=False):
    pass


class MessagePart(_Compact):
    """A client's message, or a fragment of one."""

    number: _Count
    numbers: _Count
    """How many numbers it takes: one for each write of a burst."""
    payload: bytes
    destinations: _Mask | None
    """None: all members at its position in the order."""
    view: _Count
    """The view that gives the member ids in `destinations` their meaning."""
    stamp: int
    """The client's group time of the write, in nanoseconds."""
    has_more: bool = False
    """Whether another fragment of the message follows."""
    is_greeting: bool = False
    stream: _Count = 0
    """If set, the message has that stream's samples, and is delivered once they are logged."""
    info: StreamInfo | None = None
    """Comes with the first message of a stream."""


# ---------------------------------------------------------------------- items
# The hubs keep a sequence of items for each session.


class Newcomer(_Compact, tag=1):
    """A session has begun."""

    view: int
    """The clients' view in which it began."""
    member: Member
    identity: Identity
    greeting: bytes = b""
    """In a `Welcome`: its present readers."""


class Welcome(_Compact, tag=2):
    """The first item."""

    start: Start
    me: Member
    members: list[Newcomer]


class Departure(_Compact, tag=3):
    """A session has ended."""

    view: int
    process: int


class HubDelivery(_Compact, tag=4):
    """A part at its position in the order. An own one also serves as `PartsOrdered`."""

    source: int
    number: int
    numbers: int
    payload: bytes
    destinations: bytes
    """The bit mask of the members that get it; see `encode_mask`."""
    stamp: int
    position: int
    """`HubState.position` after its message."""
    causes: bytes | None
    """Those of a logged message, encoded. None if only the log has them."""


class PartsOrdered(_Compact, tag=5):
    """The client's parts up to this one have their position in the order."""

    number: int


class PartsTaken(_Compact, tag=6):
    """The hubs have the client's parts up to this one, but some wait for the log."""

    number: int


class HubRefusal(_Compact, tag=7):
    """A stream's samples that are not `PartsOrdered` will never be logged or delivered."""

    stream: int
    why: str
    is_denied: bool
    """Whether the reason is a missing permission or an invalid message."""
    is_certain: bool = True
    """False if an earlier appender may have logged some of them."""


class Pause(_Compact, tag=8):
    """The client must not write while these destinations of its messages are far behind."""

    names: list[str]


Item: TypeAlias = (
    Welcome | Newcomer | Departure | HubDelivery | PartsOrdered | PartsTaken | HubRefusal | Pause
)


# ---------------------------------------------------------------------- frames


class _Frame(_Compact):
    session: Annotated[int, msgspec.Meta(ge=1, lt=1 << SESSION_BITS)]
    turn: _Count
    """Counts the client's attempts to attach, so that frames of earlier ones are ignored."""


class Attach(_Frame, tag=1):
    """Asks a hub to begin a session, or to continue it after `received` items."""

    start: Start | None
    """None until the client has had its `Welcome`."""
    received: _Count


class Submit(_Frame, tag=2):
    """The parts that follow number `after`."""

    after: _Number
    parts: list[MessagePart]


class HubAck(_Frame, tag=3):
    """The client has processed this many items."""

    processed: _Count
    wants_response: bool


class Close(_Frame, tag=4):
    """Ends the session."""


class Items(_Frame, tag=5):
    """Encoded items. Without any, it shows that the hub works."""

    first: _Count
    """The index of the first of `items` in the session."""
    items: list[bytes]
    problem: str = ""
    """Why persistent messages are not delivered."""


class Busy(_Frame, tag=6):
    """The hub cannot serve the session now. Another may."""

    why: str


class SessionGone(_Frame, tag=7):
    """The session has ended."""

    why: str
    is_final: bool = False
    """Whether what the client has received may differ from the log."""


Request: TypeAlias = Attach | Submit | HubAck | Close
Response: TypeAlias = Items | Busy | SessionGone


# ---------------------------------------------------------------------- operations


class Attached(_Compact, tag=1):
    """The sender serves a session from now on."""

    request: Attach
    name: str
    identity: Identity


class Processed(_Compact, tag=3):
    """By session, the number of items that need not be kept."""

    counts: dict[int, int]


class SessionEnded(_Compact, tag=4):
    """Ends a session, unless it has been attached again since this turn."""

    session: int
    turn: int
    is_clean: bool


class Logged(_Compact, tag=5):
    """The log has all waiting messages up to this ticket."""

    term: int
    ticket: int
    causes: dict[int, bytes]
    """By ticket, the encoded causes of the messages in the last transaction."""


class LogRefused(_Compact, tag=6):
    """The log has refused the first waiting message of a stream."""

    term: int
    refusal: HubRefusal


class Resigned(_Compact, tag=7):
    """The appender cannot use the log, so the next voter tries."""

    term: int
    why: str


class Diverged(_Compact, tag=8):
    """The log has lost samples that were delivered."""

    term: int
    why: str


class HubStatus(_Compact, tag=9):
    """Each hub's first operation in a view."""

    view: int
    name: str
    has_state: bool
    has_log: bool
    era: int
    """A random number. It and these settings begin a new state, if no hub has one."""
    least: int
    quarantine_ns: int


class HubSnapshot(_Compact, tag=10):
    """The state as of the last `HubStatus` of a view, for the hubs that had none."""

    view: int
    state: bytes


Change: TypeAlias = (
    Attached | Submit | Processed | SessionEnded | Logged | LogRefused | Resigned | Diverged
)
Operation: TypeAlias = Change | HubStatus | HubSnapshot

encode = msgspec.msgpack.Encoder().encode
_items = msgspec.msgpack.Decoder(Item)
_frames = msgspec.msgpack.Decoder(Request | Response)
_operations = msgspec.msgpack.Decoder(Operation)


def _decode(decoder: msgspec.msgpack.Decoder[Any], data: bytes | memoryview) -> Any:
    try:
        return parsed(decoder.decode, data, "message of a group with voters")
    except LocalProtocolError as error:  # from the checks of `Persistent`
        raise RemoteProtocolError(f"invalid stream: {error}") from None


def decode_item(data: bytes) -> Item:
    """Parse an item. Raises RemoteProtocolError."""
    item: Item = _decode(_items, data)
    return item


def decode_frame(data: bytes | memoryview) -> Request | Response:
    """Parse a frame. Raises RemoteProtocolError."""
    frame: Request | Response = _decode(_frames, data)
    return frame


def decode_operation(data: bytes) -> Operation:
    """Parse an operation. Raises RemoteProtocolError."""
    operation: Operation = _decode(_operations, data)
    return operation


def encode_mask(mask: int) -> bytes:
    """Encode a bit mask of member ids."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def decode_mask(data: bytes) -> int:
    """Reverse `encode_mask`."""
    return int.from_bytes(data, "little")
