"""A hub's side of the sessions: it forwards requests, sends items and detects failed clients.

Time is counted in ticks of the hub's own timer, and only while its group works. So no client is
blamed for an outage of the voters.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from orderwire.base import ProcessId
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.hub.attachment import IDLE_TICKS, TICK_S, ticks_of
from orderwire.messaging.total.hub.links import LOCAL, GroupLinks
from orderwire.messaging.total.hub.messages import (
    ACK_BYTES,
    ITEM_BYTES,
    Attach,
    Attached,
    Busy,
    Change,
    HubAck,
    Items,
    Processed,
    Request,
    SessionEnded,
    SessionGone,
    Start,
    Submit,
)
from orderwire.messaging.total.hub.sessions import HubSessions
from orderwire.messaging.total.hub.state import HubClient

UNRESPONSIVE_SESSIONS = 3
"""A client that sends nothing for this many session timeouts is excluded."""
CLOSED_SESSIONS = 1
ORPHAN_SESSIONS = 2
"""How long a client has to find another hub after its connection has ended, or its hub has."""
WINDOW_BYTES = 16 * ACK_BYTES
"""Limit of the items that are sent but not processed, so that no socket's buffer overflows."""
REPORT_BYTES = 4 * ACK_BYTES
"""The other hubs learn of processed items at each tick, or when they can free this much."""


@dataclass
class _Link:
    """A client's attachment to this hub.

    States and transitions:

    - *Deferred*, if a new session's `Attach` arrives before the hub has a state. `Serving.begin`
      orders it, unless it has expired after `IDLE_TICKS`.
    - *Ordered*, once `Attached` is submitted to the group.
    - *Confirmed*, once the group has delivered that. Only then is the client sent items.

    It is removed by the client's `Close`, the end of the connection, or a `Busy` or `SessionGone`.
    """

    peer: ProcessId
    request: Attach
    start: Start | None
    """The session's era and first view; None while it is in no view."""
    is_ordered: bool = False
    is_confirmed: bool = False
    sent: int = 0
    """The index of the next item to send."""
    sizes: deque[int] = field(default_factory=deque)
    """Those of the last items sent, which the client has not processed."""
    size: int = 0
    """The sum of `sizes`, in bytes."""
    age_ticks: int = 0


class Serving:
    """The clients of one hub.

    Args:
        links: The group's connections.
        session_ns: The group's session timeout.
        order: Passes an operation to the group.
        obstacle: Returns why the hub cannot serve now, or an empty string.
    """

    def __init__(
        self,
        links: GroupLinks,
        session_ns: int,
        order: Callable[[Change], None],
        obstacle: Callable[[], str],
    ) -> None:
        self._links = links
        self._order = order
        self._obstacle = obstacle
        self._sessions: HubSessions | None = None
        """None while the hub has no state."""
        self._me = Member(ProcessId(0))
        self._attached: dict[int, _Link] = {}
        """By session id."""
        self._ticks_left: dict[int, int] = {}
        """The time until each session's exclusion, if this hub serves it. The first hub of the view
        also counts for the sessions whose hub has left."""
        self._processed: dict[int, int] = {}
        """The counts for the next `Processed`, which frees `_processed_bytes`."""
        self._processed_bytes = 0
        self._is_sending = False
        """Whether `_send_items` is scheduled."""
        self._session_ticks = ticks_of(session_ns)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(TICK_S, self._tick)
        links.hub = self

    @property
    def is_idle(self) -> bool:
        """Whether every attached client has been sent all its items."""
        clients = {} if self._sessions is None else self._sessions.state.clients
        return all(
            link.sent >= client.first + len(client.items)
            for session, link in self._attached.items()
            if link.is_confirmed and (client := clients.get(session)) is not None
        )

    def begin(self, sessions: HubSessions, me: Member) -> None:
        """Serve from this state. Clients that have just asked are in the first view."""
        self._sessions = sessions
        self._me = me
        for link in self._attached.values():
            self._order_attach(link)
        if self._links.client is not None:
            self._links.client.reset(LOCAL)

    def end(self, why: str) -> None:
        """Send the clients to other hubs."""
        self._send_items()
        self._sessions = None
        self._processed.clear()
        self._redirect_clients(why)

    def dismiss(self, why: str) -> None:
        """Tell the clients that their sessions have ended with this voter's founding."""
        self._send_items()
        for session, link in self._attached.items():
            self._links.send(link.peer, SessionGone(session, link.request.turn, why))
        self._attached.clear()

    def close(self) -> None:
        """Stop for good."""
        self._timer.cancel()
        self.end("it is closing")

    def _redirect_clients(self, why: str) -> None:
        for session, link in list(self._attached.items()):
            if link.is_ordered:
                del self._attached[session]
                self._links.send(link.peer, Busy(session, link.request.turn, why))
        self._ticks_left.clear()

    # ------------------------------------------------------------------ requests

    def request(self, peer: ProcessId, request: Request) -> None:
        """See `HubSide`."""
        session = request.session
        if isinstance(request, Attach):
            self._attach(peer, request)
            return
        link = self._attached.get(session)
        if link is None or (link.peer, link.request.turn) != (peer, request.turn):
            return
        self._ticks_left[session] = UNRESPONSIVE_SESSIONS * self._session_ticks
        if isinstance(request, Submit):
            self._order(request)
        elif isinstance(request, HubAck):
            self._acknowledged(link, request)
        else:
            del self._attached[session]
            self._order(SessionEnded(session, request.turn, is_clean=True))

    def reset(self, peer: ProcessId) -> None:
        """See `HubSide`."""
        for session in [key for key, link in self._attached.items() if link.peer == peer]:
            del self._attached[session]
            self._ticks_left[session] = CLOSED_SESSIONS * self._session_ticks

    def _attach(self, peer: ProcessId, request: Attach) -> None:
        link = _Link(peer, request, request.start, sent=request.received)
        if not (why := self._obstacle()):
            self._attached[request.session] = link
            self._order_attach(link)
            return
        self._attached.pop(request.session, None)
        if request.start is None and self._sessions is None and peer != LOCAL:
            self._attached[request.session] = link
        self._links.send(peer, Busy(request.session, request.turn, why))

    def _order_attach(self, link: _Link) -> None:
        link.is_ordered = True
        self._ticks_left[link.request.session] = UNRESPONSIVE_SESSIONS * self._session_ticks
        links = self._links
        self._order(Attached(link.request, links.name_of(link.peer), links.identity_of(link.peer)))

    def _acknowledged(self, link: _Link, ack: HubAck) -> None:
        if self._sessions is None or not link.is_confirmed:
            return
        while link.sizes and link.sent - len(link.sizes) < ack.processed:
            size = link.sizes.popleft()
            link.size -= size
            self._processed_bytes += size
        client = self._sessions.state.clients.get(ack.session)
        if client is not None and ack.processed > client.first:
            self._processed[ack.session] = min(ack.processed, link.sent)
        if self._processed_bytes >= REPORT_BYTES:
            self._report_processed()
        self._serve(self._sessions, ack.session, must_respond=ack.wants_response)

    def _report_processed(self) -> None:
        if self._processed:
            self._order(Processed(self._processed))
        self._processed = {}
        self._processed_bytes = 0

    # ------------------------------------------------------------------ items

    def applied(self, hub: Member, change: Change | None) -> None:
        """Send what an operation has added, together with that of the next ones."""
        if isinstance(change, Attached) and hub == self._me:
            link = self._attached.get(change.request.session)
            if link is not None and link.request == change.request:
                link.is_confirmed = True
                assert self._sessions is not None
                self._serve(self._sessions, change.request.session, must_respond=True)
        if not self._is_sending:
            self._is_sending = True
            self._loop.call_soon(self._send_items)

    def _send_items(self) -> None:
        self._is_sending = False
        if (sessions := self._sessions) is not None:
            for session in sessions.changed.intersection(self._attached):
                self._serve(sessions, session, must_respond=False)
            sessions.changed.clear()

    def _serve(self, sessions: HubSessions, session: int, *, must_respond: bool) -> None:
        link = self._attached[session]
        if not link.is_confirmed:
            return
        state = sessions.state
        turn = link.request.turn
        start = link.start
        client = state.clients.get(session)
        if client is None or client.has_ended or start not in (None, (state.era, client.joined)):
            del self._attached[session]
            self._links.send(link.peer, SessionGone(session, turn, *_why_gone(sessions, start)))
        elif (client.host, client.turn) != (self._me, turn) or link.sent < client.first:
            del self._attached[session]
            self._links.send(link.peer, Busy(session, turn, "another voter serves this session"))
        else:
            link.start = (state.era, client.joined) if client.joined else None
            while (items := _next_items(link, client)) or must_respond:
                must_respond = False
                first = link.sent - len(items)
                self._links.send(link.peer, Items(session, turn, first, items, state.problem))

    # ------------------------------------------------------------------ failure detection

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)
        for session, link in list(self._attached.items()):
            link.age_ticks += 1
            if not link.is_ordered and link.age_ticks > IDLE_TICKS:
                del self._attached[session]
        if (why := self._obstacle()) or self._sessions is None:
            self._redirect_clients(why)
            return
        self._report_processed()
        state = self._sessions.state
        is_first = state.hubs[0] == self._me
        before = self._ticks_left
        self._ticks_left = {}
        for session, client in state.clients.items():
            if client.host == self._me:
                left = before.get(session, UNRESPONSIVE_SESSIONS * self._session_ticks) - 1
            elif is_first and client.host not in state.hubs:
                left = before.get(session, ORPHAN_SESSIONS * self._session_ticks) - 1
            else:
                continue
            self._ticks_left[session] = left
            if not left:
                self._order(SessionEnded(session, client.turn, is_clean=False))


def _next_items(link: _Link, client: HubClient) -> list[bytes]:
    """Take the items of one frame."""
    items = []
    limit = min(WINDOW_BYTES, link.size + ACK_BYTES)
    while link.size < limit and (at := link.sent - client.first) < len(client.items):
        items.append(item := client.items[at])
        link.sent += 1
        link.sizes.append(len(item) + ITEM_BYTES)
        link.size += len(item) + ITEM_BYTES
    return items


def _why_gone(sessions: HubSessions, start: Start | None) -> tuple[str, bool]:
    state = sessions.state
    if start is not None and start[0] == state.diverged[0]:
        return state.diverged[1], True
    if start is not None and start[0] != state.era:
        return "all voters that knew its session have restarted or been replaced", False
    return (
        "it did not respond in time or fell too far behind; it was stopped or cut off, or its "
        "event loop was blocked",
        False,
    )
