"""Sends histories over the control streams, where neither lifetimes nor message limits apply."""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from weakref import WeakValueDictionary

import msgspec

from orderwire.base import NS_PER_US, ProcessId, RemoteProtocolError, parsed
from orderwire.messaging.control import (
    HISTORY_RANGES_MAX,
    HistoryAck,
    HistoryChunk,
    HistoryEnds,
    HistoryMessage,
    HistoryRequest,
    encode,
)
from orderwire.messaging.matching import Matching
from orderwire.messaging.topics import SCHEMA_BYTES_MAX
from orderwire.messaging.transient.history import HISTORY_BYTES_MAX, HistorySnapshot
from orderwire.messaging.transient.reader import TransientReader

CHUNK_BYTES = 32 << 10
WINDOW_CHUNKS = 16
"""Unacknowledged chunks per member."""
ANNOUNCE_S = 0.1
"""How long after a write its readers learn the end of the history, and so detect a loss."""

_decode = msgspec.msgpack.Decoder(HistorySnapshot).decode

_Offer = tuple[HistorySnapshot, Callable[[], None]]
"""A snapshot, and what to call if its transfer is interrupted."""
_Announcement = Callable[[], tuple[int, int, Iterable[tuple[ProcessId, int]]]]
"""Returns a history's id, its end, and the member and token of each of its readers."""


class _Outgoing(msgspec.Struct):
    """Transfers to one member. Each carries all the histories that are due to one reader."""

    waiting: dict[int, list[_Offer]] = {}
    chunks: Iterator[HistoryChunk] = iter(())
    started: deque[list[_Offer]] = msgspec.field(default_factory=deque)
    in_flight: deque[bool] = msgspec.field(default_factory=deque)
    """Per unacknowledged chunk, whether it ends a transfer."""


def _chunks(token: int, offers: list[_Offer]) -> Iterator[HistoryChunk]:
    for count, (snapshot, _) in enumerate(offers, 1):
        data = msgspec.msgpack.encode(snapshot)
        for at in range(0, len(data), CHUNK_BYTES):
            ends = at + CHUNK_BYTES >= len(data)
            yield HistoryChunk(
                token, data[at : at + CHUNK_BYTES], ends, ends and count == len(offers)
            )


class Transfers:
    """One participant's incoming and outgoing histories."""

    def __init__(
        self, me: ProcessId, matching: Matching, send: Callable[[ProcessId, bytes], None]
    ) -> None:
        self.sequences = itertools.count()
        self.catch_up: Callable[[int], object] = lambda stamp: None
        """Advances the group time, so that a reaction to a history gets a later timestamp."""
        self.repairers: dict[int, Callable[[ProcessId, int, Sequence[tuple[int, int]]], None]] = {}
        """Local history → what serves a reader's request for missed samples."""
        self._announcements: list[_Announcement] = []
        self._last_ends: dict[ProcessId, deque[tuple[int, int, int]]] = {}
        """The ends of the latest closed histories. Every new connection repeats them."""
        self._me = me
        self._matching = matching
        self._send = send
        self._readers: WeakValueDictionary[int, TransientReader] = WeakValueDictionary()
        self._outgoing: dict[ProcessId, _Outgoing] = {}
        self._incoming: dict[ProcessId, bytearray] = {}
        self._scheduled = False
        self._finished = asyncio.Event()
        matching.on_history = self._receive
        matching.on_known = self._repeat_last_ends
        matching.on_reset.append(self._reset)

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer."""
        self._last_ends.pop(self._me, None)
        self._me = me

    def add_reader(self, reader: TransientReader) -> None:
        """Route histories to a reader that has just been advertised."""
        token = self._matching.table.token_of(reader)
        self._readers[token] = reader
        reader.request = partial(self._request, token)
        self.start()

    def offer(
        self,
        member: ProcessId,
        token: int,
        snapshot: HistorySnapshot,
        interrupted: Callable[[], None],
    ) -> None:
        """Queue a history for one reader."""
        outgoing = self._outgoing.setdefault(member, _Outgoing())
        outgoing.waiting.setdefault(token, []).append((snapshot, interrupted))
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self.start)

    def announce_soon(self, announcement: _Announcement) -> None:
        """Include a history in the next announcement."""
        if not self._announcements:
            asyncio.get_running_loop().call_later(ANNOUNCE_S, self._announce)
        self._announcements.append(announcement)

    def announce_last(
        self, history: int, end: int, readers: Iterable[tuple[ProcessId, int]]
    ) -> None:
        """Announce the end of a closed history, so that its readers can count what they lack."""
        for member, token in readers:
            ends = self._last_ends.setdefault(member, deque(maxlen=HISTORY_RANGES_MAX))
            ends.append((token, history, end))
            self._post(member, HistoryEnds([ends[-1]]))

    def _repeat_last_ends(self, member: ProcessId) -> None:
        if ends := self._last_ends.get(member):
            self._post(member, HistoryEnds(list(ends)))

    def _announce(self) -> None:
        announcements, self._announcements = self._announcements, []
        ends: dict[ProcessId, list[tuple[int, int, int]]] = {}
        for announcement in announcements:
            history, end, readers = announcement()
            for member, token in readers:
                ends.setdefault(member, []).append((token, history, end))
        for member, own in ends.items():
            for at in range(0, len(own), HISTORY_RANGES_MAX):
                self._post(member, HistoryEnds(own[at : at + HISTORY_RANGES_MAX]))

    def _request(
        self, token: int, member: ProcessId, history: int, ranges: list[tuple[int, int]]
    ) -> None:
        self._post(member, HistoryRequest(token, history, ranges))

    def _post(self, member: ProcessId, message: HistoryEnds | HistoryRequest) -> None:
        if member == self._me:
            self._receive(member, message)
        elif self._matching.is_known(member):  # otherwise the whole history follows
            self._send(member, encode(message))

    def start(self) -> None:
        """Deliver the queued local histories and start sending the others."""
        self._scheduled = False
        if (local := self._outgoing.pop(self._me, None)) is not None:
            self._finished.set()
            for token, offers in local.waiting.items():
                for count, (snapshot, _) in enumerate(offers, 1):
                    self._deliver(self._me, token, snapshot, complete=count == len(offers))
        for member, outgoing in list(self._outgoing.items()):
            self._fill_window(member, outgoing)

    async def sent(self) -> None:
        """Wait until every queued history is acknowledged or its member is disconnected."""
        while self._outgoing:
            self._finished.clear()
            await self._finished.wait()

    def _fill_window(self, member: ProcessId, outgoing: _Outgoing) -> None:
        while len(outgoing.in_flight) < WINDOW_CHUNKS:
            if (chunk := next(outgoing.chunks, None)) is not None:
                outgoing.in_flight.append(chunk.ends_transfer)
                self._send(member, encode(chunk))
            elif outgoing.waiting:
                token = next(iter(outgoing.waiting))
                outgoing.started.append(outgoing.waiting.pop(token))
                outgoing.chunks = _chunks(token, outgoing.started[-1])
            else:
                break
        if not outgoing.in_flight:
            del self._outgoing[member]
            self._finished.set()

    def _receive(self, member: ProcessId, message: HistoryMessage) -> None:
        if isinstance(message, HistoryEnds):
            for token, history, end in message.ends:
                if (reader := self._readers.get(token)) is not None and not reader.closed:
                    reader.announce(member, history, end)
            return
        if isinstance(message, HistoryRequest):
            if (repair := self.repairers.get(message.history)) is not None:
                repair(member, message.token, message.ranges)
            return
        if isinstance(message, HistoryAck):
            outgoing = self._outgoing.get(member)
            if outgoing is None or not outgoing.in_flight:
                raise RemoteProtocolError("acknowledgement of a history that was not sent")
            if outgoing.in_flight.popleft():
                outgoing.started.popleft()
            self._fill_window(member, outgoing)
            return
        self._send(member, encode(HistoryAck()))
        data = self._incoming.pop(member, bytearray())
        data += message.data
        if len(data) > HISTORY_BYTES_MAX + CHUNK_BYTES + SCHEMA_BYTES_MAX:
            raise RemoteProtocolError(f"history of more than {HISTORY_BYTES_MAX} bytes")
        snapshot = None
        if message.ends_history:
            snapshot = parsed(_decode, data, "history")
        else:
            self._incoming[member] = data
        self._deliver(member, message.token, snapshot, complete=message.ends_transfer)

    def _deliver(
        self, member: ProcessId, token: int, snapshot: HistorySnapshot | None, *, complete: bool
    ) -> None:
        reader = self._readers.get(token)
        if reader is None or reader.closed:
            return
        if (
            snapshot is not None
            and reader.wants(snapshot.topic, own=member == self._me)
            and self._matching.table.may_write(member, snapshot.topic)
        ):
            if snapshot.samples and member != self._me:
                self.catch_up(snapshot.samples[-1].stamp + NS_PER_US)
            reader.add_history(member, snapshot)
        reader.on_transfer_progress(member, complete=complete)

    def _reset(self, member: ProcessId) -> None:
        self._incoming.pop(member, None)
        if (outgoing := self._outgoing.pop(member, None)) is not None:
            self._finished.set()
            for _, interrupted in itertools.chain(*outgoing.started, *outgoing.waiting.values()):
                interrupted()
        for reader in list(self._readers.values()):
            reader.reset(member)
