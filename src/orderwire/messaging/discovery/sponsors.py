"""Gives a member what it cannot learn from its data connections, because it may have none.

A newcomer asks one older member, its *sponsor*, over the connections of discovery. The sponsor
responds with the group time, and with how long ago each member id was last in use, which shows
whether the newcomer has restarted (see `quiet`). It responds only once it has its own sponsor's
response, so the list also covers the time before it joined.

A member keeps measuring its sponsor's clock, and takes another if that one leaves. Sponsors form
a tree, along which the whole domain follows one group time. A member whose wall clock may be
wrong changes to one with a better clock, also to a younger one.
"""

import asyncio
from typing import Annotated

import msgspec

from orderwire.base import GROUP_SIZE_MAX, ProcessId, parsed
from orderwire.messaging.clocks import READING_PREFIX, Clocks
from orderwire.messaging.discovery.core.messages import Note
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.quiet import VACANCY_PREFIX, Quiet

CLOCK = "clock"
"""The MAP property with the quality of a member's wall clock when it opened."""
_QUALITIES = ("unset", "set", "trusted")
RETRY_S = 0.5
RETRY_MAX_S = 4.0
"""Bounds of the wait for a response, after which the next candidate is asked."""
_REQUEST = b"\xc4"

_Id = Annotated[int, msgspec.Meta(ge=0, lt=GROUP_SIZE_MAX)]
_decode_vacancies = msgspec.msgpack.Decoder(dict[_Id, Annotated[int, msgspec.Meta(ge=0)]]).decode


class Sponsors:
    """Both sides of the exchange.

    States and transitions:

    - *Without a sponsor*, as long as no peer is a candidate. The announcement of one ends that.
    - *Requesting* (`_timer` is set), until the sponsor responds. After a timeout it tries the next.
    - *Following* the sponsor, until that departs or a better one appears. It then chooses again.

    In each of these states, it responds to others once it is `informed`.
    """

    def __init__(self, discovering: Discovering, clocks: Clocks, quiet: Quiet) -> None:
        self._discovering = discovering
        self._clocks = clocks
        self._quiet = quiet
        self.informed = asyncio.Event()
        """Set once a sponsor has responded, or no member could have anything to report."""
        self._sponsor: Peer | None = None
        self._tried: set[ProcessId] = set()
        """The candidates that have not responded yet."""
        self._requests: dict[ProcessId, int] = {}
        """The incarnation of each member that waits for a response."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._retry_s = RETRY_S
        wall_time = clocks.wall_time
        self._quality = 2 if clocks.is_trusted else int(wall_time.is_set(wall_time.origin_ns()))
        """That of this member's wall clock, as an index of `_QUALITIES`."""
        discovering.add_properties((CLOCK, _QUALITIES[self._quality]))
        discovering.on_note = self._receive
        clocks.send_indirectly = discovering.send_note

    def start(self) -> None:
        """Ask the first sponsor, once this member has joined."""
        self._choose_sponsor()

    def announced(self, peer: Peer) -> None:
        """Take a peer's announcement, which its request may have overtaken."""
        if self._timer is None and self._is_better(peer):
            self._choose_sponsor()
        self._respond()

    def departed(self, peer: Peer) -> None:
        """Replace the sponsor if it has gone."""
        if self._sponsor is not None and peer.id == self._sponsor.id:
            self._choose_sponsor()

    def close(self) -> None:
        """Stop asking and responding."""
        self._discovering.on_note = None
        self._stop_timer()

    def _is_candidate(self, peer: Peer) -> bool:
        if peer.address is None:
            return False
        if (peer.inc, peer.id) < (self._discovering.inc, self._discovering.id or 0):
            return True
        # A younger member may be waiting for this one's response.
        return self.informed.is_set() and _quality_of(peer) > self._quality

    def _is_better(self, peer: Peer) -> bool:
        if self._sponsor is None:
            return self._is_candidate(peer)
        quality = max(self._quality, _quality_of(self._sponsor))
        return _quality_of(peer) > quality and self._is_candidate(peer)

    def _choose_sponsor(self) -> None:
        self._stop_timer()
        self._clocks.set_sponsor(None)
        self._sponsor = None
        candidates = list(filter(self._is_candidate, self._discovering.peers.values()))
        if not candidates:
            if not self.informed.is_set():
                self._set_informed()
                self._choose_sponsor()  # younger members qualify now
            return
        if self._tried.issuperset(peer.id for peer in candidates):
            self._tried.clear()
            self._retry_s = min(2 * self._retry_s, RETRY_MAX_S)
        neighbours = self._discovering.neighbours
        own, size = self._discovering.id or 0, len(self._discovering.names)

        def rank(peer: Peer) -> tuple[bool, int, bool, int]:
            is_far = peer.id not in neighbours
            return peer.id in self._tried, -_quality_of(peer), is_far, (own - peer.id) % size

        self._sponsor = sponsor = min(candidates, key=rank)
        self._tried.add(sponsor.id)
        self._clocks.set_sponsor(sponsor.id)
        self._discovering.send_note(sponsor.id, _REQUEST)
        self._timer = self._loop.call_later(self._retry_s, self._choose_sponsor)

    def _receive(self, note: Note) -> None:
        member, data = ProcessId(note.frm), memoryview(note.data)
        peer = self._discovering.peers.get(member)
        if data == _REQUEST:
            self._requests[member] = note.inc
            self._respond()
        elif peer is None or peer.inc != note.inc:
            return
        elif data[:1] == READING_PREFIX:
            self._clocks.receive_indirectly(member, data)
        elif data[:1] == VACANCY_PREFIX:
            self._on_response(member, parsed(_decode_vacancies, data[1:], "list of vacant ids"))

    def _on_response(self, member: ProcessId, vacancies: dict[int, int]) -> None:
        if not self.informed.is_set():
            self._quiet.inherit(vacancies)
            self._set_informed()
        if self._sponsor is not None and member == self._sponsor.id:
            self._stop_timer()
            self._tried.clear()
            self._retry_s = RETRY_S
            if any(map(self._is_better, self._discovering.peers.values())):
                self._timer = self._loop.call_later(RETRY_S, self._choose_sponsor)

    def _set_informed(self) -> None:
        self.informed.set()
        self._quiet.informed()
        self._respond()

    def _respond(self) -> None:
        if not self.informed.is_set():
            return
        for member, inc in list(self._requests.items()):
            peer = self._discovering.peers.get(member)
            if peer is not None and peer.inc == inc:
                del self._requests[member]
                self._discovering.announce_now()  # so that the newcomer knows our latest readers
                self._clocks.introduce(member)
                vacancies = msgspec.msgpack.encode(self._quiet.vacancies())
                self._discovering.send_note(member, VACANCY_PREFIX + vacancies)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _quality_of(peer: Peer) -> int:
    quality = peer.known.participant.property(CLOCK)
    return _QUALITIES.index(quality) if quality in _QUALITIES else 0
