"""The path to a member on this host: a Unix socket, and shared memory.  Decision 0143.

It carries the datagrams of `frames`, of any size, without loss or reordering. Packets stay numbered
and are kept until they are acknowledged, so the network path can take over at any time.

    DATA     a datagram
    SLOT     slot u64, with its descriptor
    SHARED   slot u64 · offset u32 · size u32 of a payload; then a DATA datagram of one PDU, which
             lacks that payload
    RELEASE  slot u64 · whether it may be overwritten u8
    RETIRE   slot u64: unmap it. With the number of no slot, it only wakes the member
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from typing import Any

from orderwire.base import NS_PER_MS, Instant, RemoteProtocolError
from orderwire.messaging.transport import frames
from orderwire.messaging.transport.local_socket import DATA, HEADER, LocalSocket
from orderwire.messaging.transport.outbound import LaneOutbound
from orderwire.messaging.transport.packet import LARGE_BYTES, OVERHEAD_BYTES, Gathered, Packet
from orderwire.messaging.transport.shared_memory import Mappings, MemorySlot, Pool
from orderwire.net.turn import LoopTurn

SLOT, SHARED, RELEASE, RETIRE = range(1, 5)

WINDOW_BYTES = 8 << 20
"""What a lane may send without acknowledgement. It bounds the backlog of a paused lane."""
HEARTBEAT_PAUSE_NS = 250 * NS_PER_MS
"""Nothing is lost here, so acknowledgements are requested this seldom, unless something waits."""
UNSENT_PARTS_MAX = 4_096
"""Beyond this, signals to a member that does not read are dropped, as on a network."""
RELEASE_CHECK_S = 0.05
"""How often a reader that receives nothing looks for views that were dropped."""

POLL_COST = WINDOW_BYTES >> 2
"""An acknowledgement is also requested after this much."""

_NUMBER = struct.Struct("<Q")
_SHARED = struct.Struct("<QII")
_RELEASE = struct.Struct("<Q?")
_pack_shared, _unpack_shared, _SHARED_BYTES = _SHARED.pack, _SHARED.unpack_from, _SHARED.size
_DATA_DATAGRAM, _LONG, _HEAD_BYTES = frames.DATA, frames.LONG, frames.HEAD_BYTES
_LARGE_BYTES, _POLL, _unpack_number = LARGE_BYTES, frames.POLL, _NUMBER.unpack
_unpack_head = frames.HEAD.unpack_from
_NO_SLOT = (1 << 64) - 1
_ALERT = HEADER.pack(_NUMBER.size + 1, RETIRE) + _NUMBER.pack(_NO_SLOT)


def _is_unpolled_data(datagram: bytes | memoryview) -> bool:
    if len(datagram) < _HEAD_BYTES:
        return False
    kind, flags, _, _, pdus = _unpack_head(datagram)[:5]
    return bool(kind == _DATA_DATAGRAM and pdus and not flags & _POLL)  # a heartbeat has no PDU


class LocalLink:
    """One member's end of a local link.

    `received` takes a datagram; if its `obj` is `Gathered`, that has the payload. `drained` follows
    each read, and `acknowledge` sends reports. `unblocked` is called when the socket accepts output
    again, and `closed` once, with the peer's protocol error if there was one.
    """

    def __init__(
        self,
        connected: socket.socket,
        pool: Pool,
        turn: LoopTurn,
        *,
        received: Callable[[memoryview], bool | None],
        drained: Callable[[], None],
        acknowledge: Callable[[], None],
        unblocked: Callable[[], None],
        closed: Callable[[RemoteProtocolError | None], None],
    ) -> None:
        self.borrowed: dict[int, MemorySlot] = {}
        """This endpoint's slots that the member has not released, by number."""
        self.unblocked = unblocked
        self.take_data, self._drained, self._closed = received, drained, closed
        self._acknowledge, self._turn = acknowledge, turn
        self.pool = pool
        self._mappings = Mappings()
        """The member's slots that this endpoint has mapped."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        """Repeats `release` while any of those slots is still borrowed."""
        self._owes_release = False
        """Whether this read ends with `release`. That acknowledges, so only the frames may decide
        it, and not whether they were predicted."""
        self.socket = LocalSocket(connected, self, turn)

    # Sending.

    def has_room(self, out: LaneOutbound) -> bool:
        """Whether this lane may send a packet."""
        return out.flight_cost < WINDOW_BYTES and not self.socket.unsent

    def send(self, out: LaneOutbound, packet: Packet, now: Instant) -> int:
        """Send a packet for the first time; return its cost."""
        packet.streamed, packet.segments = False, 1
        cost = packet.cost = packet.size + OVERHEAD_BYTES * (packet.last - packet.first + 1)
        out.on_packet_sent(packet, now)
        out.steady_pause_ns = HEARTBEAT_PAUSE_NS
        if not self._send_shared(packet.data, packet.body):  # those are acknowledged with a release
            # Without a sole PDU's header, whose form differs if it is predicted.
            out.unpolled_cost += cost - len(packet.data) if packet.body else cost
            if poll := packet.large or out.unpolled_cost > POLL_COST or now > out.poll_at:
                out.unpolled_cost, out.poll_at = 0, now + HEARTBEAT_PAUSE_NS
            self.socket.send(
                DATA, frames.polling(packet.data) if poll else packet.data, packet.body
            )
        return cost

    def resend(self, packet: Packet) -> None:
        """Send a packet that the network or an earlier local link has lost."""
        self.socket.send(DATA, packet.data, packet.body)

    def _send_shared(self, head: bytes, body: bytes | memoryview) -> bool:
        """Send a body by reference, if it is in a slot that this member may map."""
        slot = body.obj if type(body) is memoryview else None
        if not isinstance(slot, MemorySlot) or self not in slot.addressees:
            return False
        if self not in slot.audience:
            if not self.socket.send_descriptor(SLOT, _NUMBER.pack(slot.number), slot.descriptor):
                return False
            slot.audience.add(self)
        if not self.lend(head, body):
            self.socket.watch()
        return True

    def alert(self) -> None:
        """Wake the member for a large payload. That takes about as long as preparing one."""
        self.socket.offer(_ALERT)

    def lend(self, head: bytes, body: Any) -> bool:
        """Refer to a view of a slot that the member has mapped. Returns as `LocalSocket.write`."""
        slot = body.obj
        is_sent = self.socket.write(SHARED, _pack_shared(slot.number, slot.offset, len(body)), head)
        slot.borrowers.add(self)
        self.borrowed[slot.number] = slot
        return is_sent

    def send_signals(self, datagrams: list[bytes]) -> None:
        """Send datagrams that may be lost."""
        if len(self.socket.unsent) < UNSENT_PARTS_MAX:
            for datagram in datagrams:
                self.socket.send(DATA, datagram)

    def retire(self, slot: MemorySlot) -> None:
        """Tell the member to unmap a slot once it has no views of it."""
        self.borrowed.pop(slot.number, None)
        self.socket.send(RETIRE, _NUMBER.pack(slot.number))

    # Receiving: the socket's callbacks.

    def take_frame(self, kind: int, content: memoryview) -> bool:
        """Take a frame; return whether it needs no `end_read`. Raises RemoteProtocolError."""
        if kind == DATA:
            is_done = self.take_data(content) is True
            if self._mappings.borrowed and not _is_unpolled_data(content):
                self._owes_release = True
            return is_done and not self._owes_release
        try:
            if kind == SHARED:
                return self._take_shared(content)
            if kind == RETIRE:
                self._mappings.remove(_unpack_number(content)[0])
                return True
            if kind == RELEASE:
                self._released(*_RELEASE.unpack(content))
            elif kind == SLOT and self.socket.descriptors:
                (number,) = _NUMBER.unpack(content)
                self._mappings.add(number, self.socket.descriptors.popleft())
            else:
                raise RemoteProtocolError(f"unexpected local frame of kind {kind}")
        except struct.error:
            raise RemoteProtocolError(f"frame of kind {kind} has {len(content)} bytes") from None
        self._owes_release = True
        return False

    def _take_shared(self, content: memoryview) -> bool:
        number, offset, size = _unpack_shared(content)
        head = content[_SHARED_BYTES:].tobytes()
        if not _HEAD_BYTES <= len(head) <= _LARGE_BYTES:
            raise RemoteProtocolError(f"shared payload with a datagram of {len(head)} bytes")
        if head[0] != _DATA_DATAGRAM or not head[1] & _LONG:
            raise RemoteProtocolError(f"shared payload with a datagram of kind {head[0]:#x}")
        payload = self._mappings.view(number, offset, size)
        is_done = self.take_data(memoryview(Gathered(head, payload))) is True
        if self._mappings.is_release_due() or not _is_unpolled_data(head):
            self._owes_release = True
        return is_done and not self._owes_release

    def _released(self, number: int, reusable: bool) -> None:
        if (slot := self.borrowed.pop(number, None)) is not None:
            slot.borrowers.remove(self)
            if not reusable:
                self.pool.discard(number)

    def end_read(self) -> None:
        """End the batch. Return slots if many are borrowed, or after a poll or a signal."""
        owes_release, self._owes_release = self._owes_release, False
        self._drained()
        if owes_release and self._mappings.borrowed:
            self._turn.after_reader(self.release)

    def release(self) -> None:
        """Return the slots that have no views."""
        if self._mappings.borrowed:
            self._acknowledge()  # until then, the writer keeps the payloads for retransmission
        if released := self._mappings.release():
            self.socket.send_many(RELEASE, [_RELEASE.pack(*each) for each in released])
        if self._mappings.borrowed and self._timer is None:
            self._timer = self._loop.call_later(RELEASE_CHECK_S, self._check_views)

    def _check_views(self) -> None:
        self._timer = None
        self.release()

    def closed(self, error: RemoteProtocolError | None) -> None:
        """Free both sides' slots. Views that the application has stay valid."""
        if self._timer is not None:
            self._timer.cancel()
        self._mappings = Mappings()
        self.pool.forget(self)
        self._closed(error)
