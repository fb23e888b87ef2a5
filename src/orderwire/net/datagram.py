"""UDP sockets with batched reads, and with segmentation offload where the kernel has it.

asyncio's datagram transport reads one datagram per event-loop iteration, each into a new buffer.
`add_reader` with a drain loop reads many into one reused buffer, and works on any event loop.
"""

import asyncio
import contextlib
import logging
import os
import select
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from typing import cast

from orderwire.base import Instant
from orderwire.net.addresses import family_of, join_address, unmapped
from orderwire.net.fork import close_on_fork
from orderwire.net.turn import RECEIVE_NS, LoopTurn, add_input

_LOG = logging.getLogger(__name__)

Address = tuple[str, int]
"""Host and port."""

Protect = Callable[[list[bytes], Address], list[tuple[list[bytes], Address]]]
"""Encrypts datagrams for an address; returns the records and where to send them."""

Merged = Callable[[bytes | bytearray, int, int, Address, Instant], None]
"""Takes datagrams that the kernel merged: a buffer, their total size, and the size of each.

The last may be shorter. The buffer is valid until the call returns.
"""

DATAGRAM_BYTES_MAX = 60_000
"""Upper limit of the datagram size, even if the path MTU is larger."""

DATAGRAM_BYTES_MIN = 508
"""Lower limit of the datagram size, even if the path MTU is smaller."""

SOCKET_BUFFER_BYTES = 4 << 20
"""The requested size. The kernel may grant less."""

DRAIN_MAX = 64
DRAIN_NS_MAX = RECEIVE_NS
"""Receive calls, and time, per event-loop iteration."""


READS_MAX = 1_000
"""Limit on the drains of one `read_all`. A full socket buffer needs fewer."""

SEGMENTS_MAX = 64
SEGMENTED_BYTES_MAX = 65_000
"""Datagrams, and their bytes, that one system call sends."""

_UDP_SEGMENT = 103
_UDP_GRO = 104
_IP_MTU = 14
_ETHERNET_MTU = 1_500
_IPV6_MTU = 24
_UDP_IP_HEADERS = 28
_UDP_IPV6_HEADERS = 48
_RECEIVE_BYTES = 1 << 16
_BOOKED_BYTES_MIN = 256
"""What the kernel charges to the receive buffer for a datagram besides its content, at least."""
_SIZE = struct.Struct("=H")
_ANCILLARY_BYTES = socket.CMSG_SPACE(4) * 2


def open_socket(address: Address, *, offload: bool = True) -> tuple[socket.socket, bool]:
    """Return a bound UDP socket with large buffers, and whether the kernel segments."""
    udp = socket.socket(family_of(address[0]), socket.SOCK_DGRAM)
    try:
        close_on_fork(udp)
        udp.setblocking(False)
        if address[0] == "::":
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        enlarge_buffers(udp)
        _bind(udp, address)
        return udp, offload and _enable_offload(udp)
    except BaseException:
        udp.close()
        raise


def open_multicast_socket(group: Address, interface: str, *, offload: bool = True) -> socket.socket:
    """Return a socket that receives what is sent to this group on this interface."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        close_on_fork(udp)
        udp.setblocking(False)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        enlarge_buffers(udp)
        _bind(udp, group)
        member = socket.inet_aton(group[0]) + socket.inet_aton(interface)
        with _error_context(f"multicasts to {group[0]} on interface {interface}"):
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
        if offload:
            _enable_offload(udp)
        return udp
    except BaseException:
        udp.close()
        raise


def send_multicasts_on(udp: socket.socket, interface: str) -> None:
    """Send this socket's multicasts on an interface, with a TTL of 1 and with local loopback."""
    ip = socket.IPPROTO_IP
    with _error_context(f"multicasts on interface {interface}"):
        udp.setsockopt(ip, socket.IP_MULTICAST_IF, socket.inet_aton(interface))
    udp.setsockopt(ip, socket.IP_MULTICAST_TTL, 1)
    udp.setsockopt(ip, socket.IP_MULTICAST_LOOP, 1)


def _bind(udp: socket.socket, address: Address) -> None:
    with _error_context(join_address(*address)):
        udp.bind(address)


@contextlib.contextmanager
def _error_context(where: str) -> Iterator[None]:
    """Prefix the message of an OSError with `where`."""
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, f"{where}: {error.strerror or error}") from None


def enlarge_buffers(udp: socket.socket) -> None:
    """Ask for SOCKET_BUFFER_BYTES in both directions."""
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        # Linux caps a request that is too large; macOS rejects it.
        size = SOCKET_BUFFER_BYTES
        while size:
            with contextlib.suppress(OSError):
                udp.setsockopt(socket.SOL_SOCKET, option, size)
                break
            size //= 2


def _has_linux_options() -> bool:
    """Whether the numeric socket options apply: other systems give them other meanings."""
    return sys.platform == "linux"


def _enable_offload(udp: socket.socket) -> bool:
    if not _has_linux_options():
        return False
    try:
        udp.setsockopt(socket.IPPROTO_UDP, _UDP_GRO, 1)
        udp.setsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT, 0)
    except OSError:
        return False
    return True


def datagram_bytes(address: Address) -> int:
    """Return how large a datagram to this address may be without being fragmented."""
    host, mtu = unmapped(address[0]), _ETHERNET_MTU
    option, headers = (socket.IPPROTO_IP, _IP_MTU), _UDP_IP_HEADERS
    if ":" in host:
        option, headers = (socket.IPPROTO_IPV6, _IPV6_MTU), _UDP_IPV6_HEADERS
    if _has_linux_options() and address[1]:
        with contextlib.suppress(OSError), socket.socket(family_of(host), socket.SOCK_DGRAM) as udp:
            udp.connect((host, address[1]))
            mtu = udp.getsockopt(*option)
    return max(DATAGRAM_BYTES_MIN, min(DATAGRAM_BYTES_MAX, mtu - headers))


def as_received(own: str, address: Address) -> Address | None:
    """Return an address as a socket bound to `own` reports it, or None if it cannot send there."""
    host, port = address
    if ":" not in own:
        return None if ":" in host else address
    if ":" not in host:
        if own != "::":
            return None
        host = f"::ffff:{host}"
    return cast(Address, (host, port, 0, 0))


class DatagramSocket:
    """DatagramSocket(udp, *, offload, received, drained, now, merged=None, turn=None)\n--\n
    One UDP socket on the loop.

    `received(data, address, arrived)` gets every datagram, valid until it returns; `drained()`
    follows each drain.  The arrival instant is read once per receive call.  `merged`, if given,
    replaces `received` when a call returns several datagrams.
    """

    def __init__(
        self,
        udp: socket.socket,
        *,
        offload: bool,
        received: Callable[[memoryview, Address, Instant], None],
        drained: Callable[[], None],
        now: Callable[[], Instant],
        merged: Merged | None = None,
        turn: LoopTurn | None = None,
    ) -> None:
        self._turn = turn or LoopTurn()
        self._merged = merged
        self._socket = udp
        self.offload = offload
        """Whether the kernel segments sends and merges received datagrams."""
        self._received = received
        self._drained = drained
        self._protect: Protect | None = None
        self._now = now
        self._buffer = bytearray(_RECEIVE_BYTES)
        self._view = memoryview(self._buffer)
        self._loop = asyncio.get_running_loop()
        self.send_errors = 0
        """Datagrams that the kernel refused. They are treated as network loss."""
        self.calls = 0
        """Send calls."""
        self.receive_bytes = udp.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2
        self._buffers = [self._buffer]
        self._poll = select.poll()  # cheaper than the exception of a receive that would block
        self._poll.register(udp, select.POLLIN)
        self._read_bytes = 0
        self._after_backlog: dict[int, tuple[int, Callable[[], None]]] = {}
        add_input(udp, self._on_readable)

    def shorten_drain(self, by_ns: int) -> None:
        """See `LoopTurn.shorten`."""
        self._turn.shorten(by_ns)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """See `LoopTurn.call_soon`."""
        self._turn.call_soon(callback)

    def close(self) -> None:
        """Stop reading and close the socket."""
        self._loop.remove_reader(self._socket)
        self._socket.close()

    def rebind(self, address: Address) -> None:
        """Continue at another local address of the same family. Raises OSError."""
        with open_socket(address, offload=self.offload)[0] as fresh:
            self._loop.remove_reader(self._socket)
            os.dup2(fresh.fileno(), self._socket.fileno(), inheritable=False)
            close_on_fork(self._socket)
            add_input(self._socket, self._on_readable)

    def encrypt(
        self,
        protect: Protect,
        receive: Callable[[memoryview, Address, Instant], None],
        merged: Merged | None = None,
    ) -> None:
        """Pass outgoing datagrams through `protect`, and incoming ones to `receive` instead."""
        self._protect = protect
        self._received = receive
        self._merged = merged

    def send(self, data: list[bytes], address: Address) -> None:
        """Send these datagrams, runs of them in one call."""
        if self._protect is not None:
            for records, to in self._protect(data, address):
                self.send_unprotected(records, to)
        elif len(data) == 1:
            self.send_one(data[0], address)
        else:
            self.send_unprotected(data, address)

    def send_unprotected(self, data: list[bytes], address: Address) -> None:
        """Send these datagrams as they are."""
        if self.offload and len(data) > 1:
            self._send_segmented(data, address)
            return
        for datagram in data:
            self.send_one(datagram, address)

    def send_one(self, datagram: bytes, address: Address) -> None:
        """Internal: send one datagram as it is."""
        self.calls += 1
        try:
            self._socket.sendto(datagram, address)
        except OSError:
            # The link treats a full socket buffer or an unreachable network as packet loss.
            self.send_errors += 1

    def _send_segmented(self, data: list[bytes], address: Address) -> None:
        """Send runs: all datagrams of a run have one size, padded, but the last may be shorter."""
        start = 0
        while start < len(data):
            limit = start + max(
                1, min(SEGMENTS_MAX, SEGMENTED_BYTES_MAX // (len(data[start]) or 1))
            )
            run = data[start:limit]
            size = max(map(len, run))
            if size * len(run) > SEGMENTED_BYTES_MAX:
                run = run[: max(1, SEGMENTED_BYTES_MAX // size)]
            # Padding costs bytes, a run's end costs a call: pad up to a third of a datagram.
            for at, datagram in enumerate(run):
                length = len(datagram)
                if length * 3 < size * 2:
                    run = run[: at + 1]
                    break
                if length < size:
                    run[at] = datagram.ljust(size, b"\0")
            if len(run) == 1:
                self.send_one(data[start], address)
            elif not self._send_run(run, size, address):
                # The cause may be temporary or concern one route, so later sends try again.
                for datagram in data[start:]:
                    self.send_one(datagram, address)
                return
            start += len(run)

    def _send_run(self, run: list[bytes], size: int, address: Address) -> bool:
        """Send one run; False when the kernel cannot segment after all."""
        self.calls += 1
        option = (socket.IPPROTO_UDP, _UDP_SEGMENT, _SIZE.pack(size))
        try:
            self._socket.sendmsg(run, [option], 0, address)
        except BlockingIOError:
            self.send_errors += len(run)
        except OSError as error:
            _LOG.debug("segmentation offload refused (%s): sending datagrams one by one", error)
            return False
        return True

    def read_all(self) -> None:
        """Read the datagrams that have arrived, ahead of an event that must follow them."""
        for _ in range(READS_MAX):
            self._turn.left_ns = DRAIN_NS_MAX
            if not self._readable():
                break
        if self._after_backlog:
            self._check_backlog()

    def after_backlog(self, key: int, callback: Callable[[], None]) -> None:
        """Call back once the datagrams that wait now have been read; this replaces `key`'s last.

        Unlike `read_all`, it keeps the usual pace and so does not overflow readers' queues.
        """
        self._after_backlog[key] = self._read_bytes + 2 * self.receive_bytes, callback
        self._check_backlog()

    def _check_backlog(self) -> None:
        empty = not self._poll.poll(0)
        for key, (position, callback) in list(self._after_backlog.items()):
            if empty or self._read_bytes > position:
                del self._after_backlog[key]
                callback()

    def _on_readable(self) -> bool:
        """Pass a lone message to the application first; return whether more may wait."""
        turn = self._turn
        began = turn.receive(self._receive, DRAIN_NS_MAX)
        if turn.called_back:  # a slow application must not shorten the drain
            began = None
        more = bool(self._poll.poll(0))
        if more and (0 if began is None else self._now() - began) <= turn.left_ns:
            more = self._readable()
        else:
            self._drained()
        if self._after_backlog:
            self._check_backlog()
        turn.left_ns = DRAIN_NS_MAX
        return more

    def _readable(self) -> bool:
        """Receive for one turn; return whether more may wait."""
        began = self._now()
        for _ in range(DRAIN_MAX):
            arrived = self._receive()
            if arrived is None or arrived > began + self._turn.left_ns:
                break
        self._drained()
        return arrived is not None

    def _receive(self) -> Instant | None:
        """Make one receive call; return its time, or None if nothing waits."""
        ancillary = None
        try:
            if self.offload:
                size, ancillary, _, address = self._socket.recvmsg_into(
                    self._buffers, _ANCILLARY_BYTES
                )
            else:
                size, address = self._socket.recvfrom_into(self._buffer)
        except BlockingIOError:
            return None
        except OSError as error:
            _LOG.debug("receive: %s", error)  # the ICMP error of an earlier send
            return self._now()
        arrived = self._now()
        self._read_bytes += size + _BOOKED_BYTES_MIN
        segment = _segment_bytes(ancillary) if ancillary else size
        if segment >= size:
            self._received(self._view[:size], address, arrived)
        elif self._merged is not None:
            self._merged(self._buffer, size, segment, address, arrived)
        else:
            for at in range(0, size, segment):
                self._received(self._view[at : min(size, at + segment)], address, arrived)
        return arrived


def _segment_bytes(ancillary: list[tuple[int, int, bytes]]) -> int:
    """Return the size of the datagrams that the kernel merged into one buffer."""
    for level, kind, data in ancillary:
        if level == socket.IPPROTO_UDP and kind == _UDP_GRO:
            return max(1, int.from_bytes(data[:2], "little"))
    return 1 << 16
