"""The state that all hubs of a view share. A new hub gets a copy."""

import msgspec

from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.messaging.total.hub.messages import MessagePart
from orderwire.messaging.total.payload import Greeting
from orderwire.net.identity import Identity


class HubClient(msgspec.Struct, kw_only=True):
    """One session.

    States and transitions:

    - *Waiting* for the first view, if `Attached` creates it before the group `is_open`.
    - *Member*, once it has its `Welcome`. A later `Attached` with a higher turn changes its host.
    - *Ended*, by `SessionEnded` or by exceeding `BEHIND_BYTES_MAX`. It is removed once `waiting` is
      0, and if it was a member, the others then get its `Departure`.
    """

    member: Member
    """Its member id, and the session's id as the incarnation."""
    name: str
    identity: Identity
    host: Member
    """The hub that serves it. That hub may have left the view."""
    turn: int
    """The `Attach.turn` with which it attached to that hub."""
    joined: int = 0
    """The view in which it began; 0 until the group has enough members."""
    greeting: Greeting | None = None
    """Its greeting with all its open readers; None until it has sent one."""
    has_ended: bool = False
    """It is still a member until its last messages are logged."""
    is_clean: bool = False
    """Whether the client closed the session itself, so that its id needs no quarantine."""

    last_number: int = -1
    """The number of its last part that the hubs have; -1 before the first."""
    parts: list[MessagePart] = []
    """Those of its unfinished message."""
    untaken_bytes: int = 0
    """The size of its parts since the last `PartsTaken`."""
    waiting: int = 0
    """How many of its messages are in `HubState.waiting`."""
    streams: dict[int, StreamInfo] = {}
    """By id, its streams that the log has not refused."""

    first: int = 0
    """The index of the first of `items`."""
    items: list[bytes] = []
    """The encoded items that it is not known to have processed."""
    size: int = 0
    """The size of `items` in bytes, including `ITEM_BYTES` for each."""
    paused_by: set[int] = set()
    """The sessions that it writes to, and that are too far behind."""


class WaitingMessage(msgspec.Struct, array_like=True):
    """A message that waits for the log, or behind one of the same client that does."""

    ticket: int
    session: int
    parts: list[MessagePart]


class HubState(msgspec.Struct, kw_only=True):
    """The sessions, and what waits for the log."""

    era: int
    """Identifies this state. A new one begins when no hub of a view has any."""
    view: int
    """The number of the clients' view, which every session's beginning and end changes."""
    least: int
    """The number of clients that the first view needs."""
    quarantine_ns: int
    """How long the id of a client that has failed is reused only if no other is free."""
    is_open: bool = False
    """Whether the first view of the clients has formed."""
    hubs: tuple[Member, ...] = ()
    voters: tuple[str, ...] = ()
    """The names of the hubs."""
    clients: dict[int, HubClient] = {}
    """By session id."""
    quarantine: dict[int, int] = {}
    """Member id → the time until which its last client may still be using it in a trace."""
    position: int = 0
    """The number of messages that have their position in the order."""

    waiting: list[WaitingMessage] = []
    ticket: int = 0
    """That of the last message that had to wait."""
    logged: int = 0
    """The last ticket that the appender has reported as logged."""
    uses_log: bool = False
    """Whether any client has had a persistent writer or reader."""
    loggers: tuple[Member, ...] = ()
    """The hubs that have brokers."""
    appender: Member | None = None
    """The one of `loggers` that writes the log; None if there are none."""
    term: int = 0
    """Counts the appenders."""
    resignations: int = 0
    """How many appenders have resigned since the last `Logged`."""
    problem: str = ""
    """Why the last appender has resigned."""
    diverged: tuple[int, str] = (0, "")
    """The last era that ended because it disagreed with the log, and how."""
