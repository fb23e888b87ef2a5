"""A client's connection to one hub at a time, which it changes when that fails.

Time is counted in ticks of the client's own timer, so one that was frozen blames no hub.
"""

import asyncio
import random
import secrets
from collections.abc import Callable

from orderwire.base import NS_PER_S, ProcessId
from orderwire.base.backoff import Backoff
from orderwire.messaging.total.core.voting.service import GIVE_UP_SESSIONS
from orderwire.messaging.total.hub.links import LOCAL, GroupLinks
from orderwire.messaging.total.hub.messages import (
    SESSION_BITS,
    Attach,
    Busy,
    Close,
    HubAck,
    Items,
    MessagePart,
    Response,
    SessionGone,
    Start,
    Submit,
)

TICK_S = 0.3
IDLE_TICKS = 4
"""An idle client sends a sign of life at this interval, whatever its own session timeout."""
RETRY_MIN_S = 0.02
RETRY_MAX_S = 0.25
"""Limits of the pause after every voter has been tried."""


def ticks_of(session_ns: int) -> int:
    """Return a session timeout in ticks."""
    return max(IDLE_TICKS, round(session_ns / NS_PER_S / TICK_S))


class Attachment:
    """Receives a session's items once and in order, whichever hubs send them.

    States and transitions:

    - *Detached* (`_peer` is None). After a pause, it sends `Attach` to its own hub if it has one,
      or else to a random connected voter.
    - *Attaching*, until that hub responds with `Items`.
    - *Attached*. Here and while attaching, it fails over after `Busy`, a gap in the items, a lost
      connection, or half a session timeout without a response. It then attaches to the next
      voter, or is detached if it has tried them all.
    - *Closed*. The owner closes it in `on_gone`, which follows `SessionGone`, or `GIVE_UP_SESSIONS`
      timeouts without a hub once the session has begun.

    Args:
        links: The group's connections.
        session_ns: The group's session timeout.
        on_attached: Called when a hub has begun to serve. It lacks the parts sent to others.
        on_items: Takes new items.
        on_gone: Called when the session has ended.
    """

    def __init__(
        self,
        links: GroupLinks,
        session_ns: int,
        on_attached: Callable[[], None],
        on_items: Callable[[list[bytes]], None],
        on_gone: Callable[[SessionGone], None],
    ) -> None:
        self.session = secrets.randbelow((1 << SESSION_BITS) - 1) + 1
        self.start: Start | None = None
        """Set by the session from its `Welcome`."""
        self.processed = 0
        """The number of items that the session has processed."""
        self.is_attached = False
        self.is_waiting = False
        """Set by the session while it has sent parts that no hub has confirmed."""
        self.problem = ""
        """Why the group delivers no persistent messages."""
        self.obstacles: dict[str, str] = {}
        """By voter, why it has not served this session."""
        self._links = links
        self._session_ticks = ticks_of(session_ns)
        self._on_attached = on_attached
        self._on_items = on_items
        self._on_gone = on_gone
        self._peer: ProcessId | None = None
        self._tried: set[ProcessId] = set()
        """The hubs that have failed since the last attachment or pause."""
        self._turn = 0
        """Counts the attempts to attach."""
        self._received = 0
        """The number of items that have arrived."""
        self._unanswered_ticks: int | None = None
        """The time since a request that needs a response; None if there is none."""
        self._silent_ticks = 0
        """The time since the last `Items`."""
        self._unsent_ticks = 0
        """The time since the last `HubAck`."""
        self._detached_ticks = 0
        self._backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(TICK_S, self._tick)
        self._retry: asyncio.Handle = self._loop.call_soon(self._try_next)
        links.client = self

    def submit(self, after: int, parts: list[MessagePart]) -> None:
        """Send parts to the hub. It must be attached."""
        assert self._peer is not None
        self._links.send(self._peer, Submit(self.session, self._turn, after, parts))

    def acknowledge(self, *, wants_response: bool = False) -> None:
        """Report the processed items."""
        if self.is_attached and self._peer is not None:
            self._unsent_ticks = 0
            ack = HubAck(self.session, self._turn, self.processed, wants_response)
            self._links.send(self._peer, ack)

    def close(self) -> None:
        """End the session."""
        self._timer.cancel()
        self._retry.cancel()
        if self._links.client is self:
            self._links.client = None
            if self._peer is not None:
                self._links.send(self._peer, Close(self.session, self._turn))
        self._peer = None
        self.is_attached = False

    def response(self, response: Response) -> None:
        """See `ClientSide`."""
        if (response.session, response.turn) != (self.session, self._turn) or self._peer is None:
            return
        if isinstance(response, SessionGone):
            self._on_gone(response)
        elif isinstance(response, Busy):
            self._fail_over(response.why)
        elif response.first != self._received:
            self._fail_over("it has skipped items")
        else:
            self._receive_items(response)

    def reset(self, peer: ProcessId) -> None:
        """See `ClientSide`. `LOCAL` means that this voter's own hub has begun to serve."""
        if peer == LOCAL:
            if self._peer != LOCAL or not self.is_attached:
                self._attach(LOCAL)
        elif peer == self._peer:
            self._fail_over("the connection has ended")

    def _receive_items(self, items: Items) -> None:
        self._received += len(items.items)
        self._unanswered_ticks = None
        self._silent_ticks = self._detached_ticks = 0
        self.problem = items.problem
        if not self.is_attached:
            self.is_attached = True
            self.obstacles.clear()
            self._tried.clear()
            self._backoff.reset()
            self._on_attached()
        if items.items:
            self._on_items(items.items)

    def _fail_over(self, why: str) -> None:
        assert self._peer is not None
        self.obstacles[self._links.name_of(self._peer)] = why
        self._tried.add(self._peer)
        self._try_next()

    def _try_next(self) -> None:
        self._retry.cancel()
        untried = [each for each in self._links.voters() if each not in self._tried]
        if self._links.hub is not None and LOCAL not in self._tried:
            self._attach(LOCAL)
        elif untried:
            self._attach(random.choice(untried))
        else:
            self._peer = self._unanswered_ticks = None
            self.is_attached = False
            self._tried.clear()
            self._retry = self._loop.call_later(self._backoff.next(), self._try_next)

    def _attach(self, peer: ProcessId) -> None:
        self._retry.cancel()
        self._peer = peer
        self._turn += 1
        self._unanswered_ticks = 0
        self.is_attached = False
        self._links.send(peer, Attach(self.session, self._turn, self.start, self._received))

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)
        self._silent_ticks += 1
        self._unsent_ticks += 1
        if self._unanswered_ticks is not None:
            self._unanswered_ticks += 1
            if self._unanswered_ticks >= self._session_ticks // 2:
                assert self._peer is not None
                self._links.suspect(self._peer)
                self._fail_over("it does not respond")
        elif self._unsent_ticks >= IDLE_TICKS or (self.is_waiting and self._silent_ticks > 1):
            self._unanswered_ticks = 0 if self.is_attached else None
            self.acknowledge(wants_response=True)
        if not self.is_attached and self.start is not None:
            self._detached_ticks += 1
            if self._detached_ticks == GIVE_UP_SESSIONS * self._session_ticks:
                waited_s = self._detached_ticks * TICK_S
                why = f"it has not reached a majority of the voters for {waited_s:g} s"
                self._on_gone(SessionGone(self.session, self._turn, why))
