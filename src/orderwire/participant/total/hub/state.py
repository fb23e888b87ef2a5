"""The state that all hubs of a view share. A new hub gets a copy."""

import msgspec

from orderwire.aio.net.identity import Identity
from orderwire.ordering.total.pdu import Member
from orderwire.participant.total.durable.reports import StreamInfo
from orderwire.participant.total.hub.messages import Part
from orderwire.participant.total.payload import Greeting


class Client(msgspec.Struct, kw_only=True):
    """One session."""

    member: Member
    """Its member id, and the session's id as the incarnation."""
    name: str
    identity: Identity
    host: Member
    turn: int
    joined: int = 0
    """The view in which it began; 0 until the group has enough members."""
    greeting: Greeting | None = None
    has_ended: bool = False
    """It is still a member until its last messages are logged."""
    is_clean: bool = False

    last_number: int = -1
    parts: list[Part] = []
    """Those of its unfinished message."""
    untaken_bytes: int = 0
    waiting: int = 0
    """How many of its messages are in `State.waiting`."""
    streams: dict[int, StreamInfo] = {}
    """Those that the log has not refused."""

    first: int = 0
    """The index of the first of `items`."""
    items: list[bytes] = []
    size: int = 0
    paused_by: set[int] = set()


class Waiting(msgspec.Struct, array_like=True):
    """A message that waits for the log, or behind one of the same client that does."""

    ticket: int
    session: int
    parts: list[Part]


class State(msgspec.Struct, kw_only=True):
    """The sessions, and what waits for the log."""

    era: int
    """Identifies this state. A new one begins when no hub of a view has any."""
    view: int
    """The number of the clients' view, which every session's beginning and end changes."""
    least: int
    """The number of clients that the first view needs."""
    quarantine_ns: int
    is_open: bool = False
    hubs: tuple[Member, ...] = ()
    voters: tuple[str, ...] = ()
    """The names of the hubs."""
    clients: dict[int, Client] = {}
    quarantine: dict[int, int] = {}
    """Member id → the time until which its last client may still be using it in a trace."""
    position: int = 0

    waiting: list[Waiting] = []
    ticket: int = 0
    """That of the last message that had to wait."""
    logged: int = 0
    uses_log: bool = False
    loggers: tuple[Member, ...] = ()
    """The hubs that have brokers."""
    appender: Member | None = None
    term: int = 0
    """Counts the appenders."""
    resignations: int = 0
    """Since the last append."""
    problem: str = ""
    """Why the last appender has resigned."""
    diverged: tuple[int, str] = (0, "")
    """The last era that ended because it disagreed with the log, and how."""
