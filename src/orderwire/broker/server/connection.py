"""One client's connection to a broker: frames in, replies out, in request order."""

from asyncio import AbstractEventLoop, BaseTransport, BufferedProtocol, TimerHandle, Transport
from collections import deque
from collections.abc import Callable
from typing import Protocol, cast

from orderwire.base import NS_PER_S, Instant
from orderwire.base.errors import OrderwireError, RemoteProtocolError
from orderwire.broker.log import StorageError
from orderwire.broker.node import Broker
from orderwire.broker.quotas import QuotaMeter
from orderwire.broker.replies import Client, Outcome, Reply
from orderwire.broker.requests.produce_run import produce_run
from orderwire.broker.security.login import Login
from orderwire.broker.server.limits import BrokerLimits
from orderwire.broker.server.listener import Listener
from orderwire.broker.server.outbox import ServerOutbox
from orderwire.broker.server.request_latency import (
    SAMPLE_INTERVAL_NS,
    UNSPACED_REQUESTS,
    RequestLatency,
)
from orderwire.broker.server.tls_outbox import TlsOutbox
from orderwire.broker.wire.produce_run import ProduceShape
from orderwire.kafka.parts import FileSlice, joined
from orderwire.net.clock import GroupClock
from orderwire.net.deployment import TCP_REQUEST

BUFFER_BYTES = 64 << 10
"""Size of an idle connection's receive buffer."""
_GROW_AT_ONCE_BYTES = 1 << 20
"""A frame up to this size gets its buffer at once; a larger one as its bytes arrive."""
_LENGTH_BYTES = 4
_TURN_NS = NS_PER_S // 100
"""After serving pipelined requests for this long, a connection lets the others go first."""
_SKIP_RUNS_MAX = 32
_WINDOW_NS = NS_PER_S
_WINDOW_BYTES_MIN = 256 << 10
"""A connection's unanswered requests, beyond the first, are limited to the bytes that were answered
in about the last second. Otherwise a producer that outruns replication would queue its whole buffer
on the links between brokers, until its requests time out and are repeated.
"""
_JOIN_BYTES_MAX = 64 << 10
"""Replies up to this total size are joined, which is cheaper than writing many small buffers."""


class ReplySlot:
    """Reserves a reply's position in the request order of its connection."""

    __slots__ = (
        "after_bytes",
        "busy",
        "connection",
        "meter",
        "parks",
        "reply",
        "requests",
        "token",
    )

    def __init__(
        self, connection: "ClientConnection", token: int, *, parks: bool, requests: int = 1
    ) -> None:
        self.connection = connection
        self.token = token
        self.after_bytes = connection.served_bytes
        """The size of the connection's requests up to and including this one."""
        self.requests = requests
        """How many requests the reply answers."""
        self.parks = parks
        """Whether the connection takes no more requests until this one is answered."""
        self.busy = False
        """Whether the request is completed even after the client has stopped sending."""
        self.meter: QuotaMeter | None = None
        self.reply: Reply | None = None

    def fill(self, reply: Reply) -> None:
        """Send the reply when those before it are sent."""
        self.reply = reply
        self.connection.filled(self)


class ConnectionOwner(Protocol):
    """What a connection uses of the server that accepted it."""

    broker: Broker
    clock: GroupClock
    deployment_ports: bytes
    latency: RequestLatency
    limits: BrokerLimits
    loop: AbstractEventLoop
    next_token: Callable[[], int]

    def login(self, listener: Listener | None) -> Login | None:
        """Start authentication; None if it is not required."""

    def describe_deployment(self) -> bytes:
        """Return the response to `TCP_REQUEST`."""

    def advertised_to(self, host: str, port: int) -> tuple[str, int]:
        """Return the address advertised to clients of this socket address."""

    def admit(self, connection: "ClientConnection") -> bool:
        """Register a connection unless a limit is reached."""

    def dismiss(self, connection: "ClientConnection") -> None:
        """Unregister a connection."""

    def refused(self, connection: "ClientConnection", error: OrderwireError) -> None:
        """Record why a connection is being closed."""

    def reserve(self, more: int) -> None:
        """Account for a resized buffer. Raises RemoteProtocolError over the limit."""

    def park(self, slot: ReplySlot) -> None:
        """Keep a slot until the broker answers its request."""

    def forget(self, slot: ReplySlot) -> None:
        """Drop a parked request."""

    def fill_later(self, slot: ReplySlot, reply: Reply) -> None:
        """Send a reply after its delay."""

    def fill_when_durable(self, slot: ReplySlot, reply: Reply) -> None:
        """Send a reply once all earlier writes are on disk."""

    def after_turn(self) -> None:
        """Send the replies that are ready and rearm the timer."""


class ClientConnection(BufferedProtocol):
    """Parses every complete frame of a read, and sends the replies of a read together."""

    def __init__(self, server: ConnectionOwner, listener: Listener | None = None) -> None:
        self._server = server
        self._listener = listener
        self._limits = server.limits
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._head = 0
        self._tail = 0
        self._need = _LENGTH_BYTES
        """Size of the frame at `_head`, or of its length field until that has arrived."""
        self._starved = True
        """Whether the buffer is known to hold no complete frame."""
        self._slots: deque[ReplySlot] = deque()
        self._waiting = 0
        """Number of requests that the slots cover."""
        self._shape: ProduceShape | None = None
        """The cached layout of recent Produce requests, for detecting runs of similar ones."""
        self._run_misses = self._skip_runs = 0
        """A client that alternates between partitions sends no runs, so look less often."""
        self._out: list[Reply] = []
        self._held_bytes = 0
        """Bytes of replies that are ready and not yet in the outbox."""
        self._mute = 0
        """Number of reasons to pause parsing: parked requests, a quota, or a spent time slice."""
        self._throttle: TimerHandle | None = None
        """Ends the muting for an exceeded quota."""
        self._reading = True
        self._ended = False
        """The peer will send no more: close when everything is answered."""
        self._closing = False
        """No more requests are read, and the connection closes once its outbox is empty."""
        self._draining = False
        """The broker is stopping: only requests that were already accepted get a response."""
        self._transport: Transport | None = None
        self.descriptor = -1
        self._outbox: ServerOutbox | TlsOutbox | None = None
        self.client = Client(host="", advertised_host="", advertised_port=0)
        self.opened = Instant(0)
        self.frame_since = Instant(0)
        """When the frame that is being received began."""
        self.last = Instant(0)
        """When bytes last went in or out."""
        self.served_bytes = 0
        self._answered_bytes = self._window_bytes = 0
        self._answered_at = Instant(0)
        self.served = 0
        """Requests answered or parked so far."""
        self._sample_at = 0
        self._sample: tuple[int, int, Instant] | None = None
        """The request that is being timed: its number, API key and arrival."""

    # -- asyncio's calls --------------------------------------------------------------------

    def connection_made(self, transport: BaseTransport) -> None:
        """Register the connection, or close it if a limit is reached."""
        self._transport = cast(Transport, transport)
        peer = self._transport.get_extra_info("peername") or ("",)
        own = self._transport.get_extra_info("sockname") or ("", 0)
        server = self._server
        listener = self._listener
        host, port = (listener or server).advertised_to(str(own[0]), int(own[1]))
        name = "" if listener is None else listener.name
        self.client = Client(
            str(peer[0]), host, port, server.login(listener), server.next_token(), listener=name
        )
        self.opened = self.last = self.frame_since = self._server.clock.now()
        if not self._server.admit(self):
            self._transport.abort()
            return
        loop = self._server.loop
        self.descriptor = self._transport.get_extra_info("socket").fileno()
        if self._transport.get_extra_info("ssl_object") is not None:
            self._outbox = TlsOutbox(
                loop, self._transport, sent=self._sent, broken=self._send_failed
            )
        else:
            try:
                self._outbox = ServerOutbox(
                    loop, self.descriptor, sent=self._sent, broken=self._send_failed
                )
            except OSError as error:  # a burst of connections took the last descriptor
                self._server.dismiss(self)
                why = f"{error.strerror}; raise the hard limit (ulimit -Hn, LimitNOFILE)"
                self._server.refused(self, OrderwireError(why))
                self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        """Discard the pending requests and replies."""
        if self._outbox is not None:
            self._outbox.close()
            self._outbox = None
            self._server.dismiss(self)
        self._forget_parked()
        for slot in self._slots:
            if slot.reply is None:
                self._server.forget(slot)
        self._slots.clear()
        if self._throttle is not None:
            self._throttle.cancel()
        self._waiting = 0
        self._transport = None

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the free part of the buffer. A large frame is not read beyond its end."""
        end = len(self._buffer)
        if self._need > BUFFER_BYTES:
            end = min(end, self._head + self._need)
        return self._buffer[self._tail : end]

    def buffer_updated(self, nbytes: int) -> None:
        """Serve the requests that have arrived."""
        if self._tail == self._head:
            self.frame_since = self._server.clock.now()
        self._tail += nbytes
        self._starved = False
        self._run()
        self._server.after_turn()

    def pause_writing(self) -> None:
        """Do nothing: the TLS outbox checks the transport's buffer itself."""

    def resume_writing(self) -> None:
        """Let the TLS outbox continue."""
        if isinstance(self._outbox, TlsOutbox):
            self._outbox.resume()

    def eof_received(self) -> bool:
        """Close after responding to the requests that were already received."""
        self._ended = True
        self._forget_parked()
        if self._outbox is None:
            return False
        if isinstance(self._outbox, TlsOutbox):  # asyncio closes it in any case
            return False
        return bool(self._slots or self._outbox.backlog_bytes or not self._starved)

    # -- requests ---------------------------------------------------------------------------

    def _run(self) -> None:
        """Serve every complete frame, send the replies and prepare the buffer for the next read."""
        try:
            while not self._is_stopped() and not self._starved:
                self._serve_frames()
                self._flush()
            if self._outbox is not None and not self._closing:
                self._prepare_buffer()
        except (RemoteProtocolError, StorageError) as error:
            self._server.refused(self, error)
            self._flush()
            self.close()

    def _serve_frames(self) -> None:
        server = self._server
        serve = server.broker.serve
        quotas = server.broker.quotas
        limit = self._limits.request_bytes_max
        buffer = self._buffer
        until = 0
        while not self._is_stopped():
            have = self._tail - self._head
            if have < _LENGTH_BYTES:
                self._need = _LENGTH_BYTES
                self._starved = True
                return
            start = self._head + _LENGTH_BYTES
            size = int.from_bytes(buffer[self._head : start], "big", signed=True)
            if not 0 < size <= limit:
                if server.deployment_ports and buffer[self._head : start] == TCP_REQUEST:
                    ports = server.describe_deployment()
                    self._queue_reply(Reply([ports], len(ports), is_last=True), server.next_token())
                    self._head = self._tail
                    self._starved = True
                    return
                raise RemoteProtocolError(f"a request of {size} bytes; expected 1 … {limit}")
            self._need = _LENGTH_BYTES + size
            if have < self._need:
                self._starved = True
                return
            self.last = self.frame_since = now = server.clock.now()
            if now > (until := until or now + _TURN_NS):
                self._mute += 1
                server.loop.call_soon(self._end_pause)
                return
            if now >= self._sample_at and self._sample is None:
                key = int.from_bytes(buffer[start : start + 2], "big")
                self._sample = self.served + 1, key, now
            meter = None
            if quotas.active:
                meter = quotas.meter(self.client, buffer[start : start + size], now)
            if self._skip_runs > 0:
                self._skip_runs -= 1
            elif have >= 2 * self._need and meter is None:
                if self._serve_run(now):
                    self._run_misses = 0
                    continue
                self._run_misses += 1
                self._skip_runs = min(self._run_misses // 4, _SKIP_RUNS_MAX)
            token = server.next_token()
            outcome = serve(buffer[start : start + size], self.client, token, now)
            self._head = start + size
            self._need = _LENGTH_BYTES
            self.served += 1
            self.served_bytes += size
            if meter is not None:
                meter.served(size, server.clock.now() - now, now)
                if isinstance(outcome, Reply):
                    outcome = meter.answered(outcome, now)
                self._throttle_for(meter.delay_ms(now))
            if isinstance(outcome, Reply):
                self._queue_reply(outcome, token)
            elif outcome is not Outcome.NOTHING:
                slot = self._slot(token, parks=outcome is not Outcome.PENDING)
                slot.meter = meter
                if slot.parks:
                    self._mute += 1
                    slot.busy = outcome is Outcome.BUSY
                server.park(slot)

    def _throttle_for(self, delay_ms: int) -> None:
        """Serve no more requests for this long."""
        if not delay_ms:
            return
        if self._throttle is None:
            self._mute += 1
            self._server.broker.quotas.throttled += 1
            self._server.broker.quotas.throttled_ms += delay_ms
        else:
            self._throttle.cancel()
        self._throttle = self._server.loop.call_later(delay_ms / 1_000, self._end_throttle)

    def _end_throttle(self) -> None:
        self._throttle = None
        self._end_pause()

    def _end_pause(self) -> None:
        self._mute -= 1
        self.frame_since = self._server.clock.now()
        self._resume_or_close()

    def _serve_run(self, now: Instant) -> bool:
        """Try to serve, in one step, consecutive Produce requests that differ only in records."""
        broker = self._server.broker
        head = self._head
        shape = self._shape
        if shape is None or not shape.fits(self._buffer, head):
            frame = self._buffer[head + _LENGTH_BYTES : head + self._need]
            shape = self._shape = broker.shape(frame)
            if shape is None:
                return False
        token = self._server.next_token()
        run = produce_run(
            broker,
            shape,
            self._buffer[: self._tail],
            head,
            now,
            token=token,
            client=self.client,
            requests_max=self._limits.pipelined_max - self._waiting,
            request_bytes_max=self._limits.request_bytes_max,
        )
        if run is None:
            self._shape = None  # the next one may be longer, hence of another shape
            return False
        self._head = run.end
        self._need = _LENGTH_BYTES
        self.served += run.requests
        self.served_bytes += run.end - head
        if run.reply is not None:
            self._queue_reply(run.reply, token, run.requests)
        else:
            self._server.park(self._slot(token, parks=False, requests=run.requests))
        return True

    def _slot(self, token: int, *, parks: bool, requests: int = 1) -> ReplySlot:
        slot = ReplySlot(self, token, parks=parks, requests=requests)
        self._slots.append(slot)
        self._waiting += requests
        return slot

    def _queue_reply(self, reply: Reply, token: int, requests: int = 1) -> None:
        if reply.delay_ns:
            self._mute += 1
            self._server.fill_later(self._slot(token, parks=True), reply)
        elif reply.durable:
            slot = self._slot(token, parks=False, requests=requests)
            self._server.fill_when_durable(slot, reply)
        elif self._slots:
            self._slot(token, parks=False, requests=requests).reply = reply
            self._held_bytes += reply.length
        else:
            self._out.append(reply)
            self._held_bytes += reply.length

    def filled(self, slot: ReplySlot) -> None:
        """Send the replies that are now next in order, and resume parsing."""
        self.take_filled(slot)
        self.send_filled()

    def take_filled(self, slot: ReplySlot) -> None:
        """Collect the replies that are now next in order. Call `send_filled` afterwards."""
        assert slot.reply is not None
        if self._outbox is None or self._closing:
            return
        if slot.meter is not None:
            now = self._server.clock.now()
            slot.reply = slot.meter.answered(slot.reply, now)
            self._throttle_for(slot.meter.delay_ms(now))
        self._held_bytes += slot.reply.length
        if slot.parks:
            slot.parks = False
            self._mute -= 1
        slots = self._slots
        while slots:
            reply = slots[0].reply
            if reply is None:
                break
            self._out.append(reply)
            answered = slots.popleft()
            self._waiting -= answered.requests
            self._window_bytes += answered.after_bytes - self._answered_bytes
            self._answered_bytes = answered.after_bytes
        elapsed_ns = max(1, self.last - self._answered_at)
        self._answered_at = self.last
        self._window_bytes = self._window_bytes * _WINDOW_NS // (_WINDOW_NS + elapsed_ns)

    def send_filled(self) -> None:
        """Send the collected replies together, and resume parsing."""
        if self._outbox is not None and not self._closing:
            self._flush()
            self._resume_or_close()

    def _is_stopped(self) -> bool:
        outbox = self._outbox
        return (
            self._mute > 0
            or self._closing
            or self._draining
            or outbox is None
            or self._waiting >= self._limits.pipelined_max
            or outbox.backlog_bytes + self._held_bytes > self._limits.backlog_bytes_max
            or (
                self._waiting > 1
                and self.served_bytes - self._slots[0].after_bytes
                > max(self._window_bytes, _WINDOW_BYTES_MIN)
            )
        )

    def _resume_or_close(self) -> None:
        """Resume parsing if nothing blocks it, or close a connection that has finished."""
        outbox = self._outbox
        if outbox is None or self._transport is None:
            return
        if self._closing:
            if outbox.backlog_bytes == 0:
                self._transport.close()
        elif not self._starved and not self._is_stopped():
            self._server.loop.call_soon(self._resume)
        elif self._ended and self._starved and not self._slots and outbox.backlog_bytes == 0:
            self._transport.close()

    def _resume(self) -> None:
        if self._outbox is not None and not self._is_stopped():
            self._run()
            self._server.after_turn()
            if self._ended:
                self._resume_or_close()

    # -- sending ----------------------------------------------------------------------------

    def _flush(self) -> None:
        sample = self._sample
        if sample is not None and self.served - self._waiting >= sample[0]:
            now = self._server.clock.now()
            self._server.latency.observe(sample[1], now - sample[2])
            self._sample = None
            if self.served > UNSPACED_REQUESTS:
                self._sample_at = now + SAMPLE_INTERVAL_NS
        out = self._out
        if not out or self._outbox is None:
            return
        self._out = []
        is_over = out[-1].is_last
        if len(out) == 1:
            self._held_bytes -= out[0].length
            self._outbox.send(out[0].parts)
        else:
            length = sum(reply.length for reply in out)
            self._held_bytes -= length
            parts = [part for reply in out for part in reply.parts]
            if length <= _JOIN_BYTES_MAX and not any(isinstance(p, FileSlice) for p in parts):
                parts = [joined(parts)]
            self._outbox.send(parts)
        if is_over:
            self.close()

    def _sent(self) -> None:
        self.last = self._server.clock.now()
        self._resume_or_close()

    def _send_failed(self, error: OSError) -> None:
        self.abort()

    # -- receiving --------------------------------------------------------------------------

    def _prepare_buffer(self) -> None:
        """Ensure buffer space for the next read, or pause reading."""
        have = self._tail - self._head
        if have == 0:
            self._head = self._tail = 0
        elif not self._starved:
            self._set_reading(len(self.get_buffer(-1)) > 0)
            return
        elif self._head + self._need > len(self._buffer):
            self._rearrange(have)
        self._set_reading(True)

    def _rearrange(self, have: int) -> None:
        """Move the incomplete frame to the front of the buffer, which grows if necessary.

        A declared length above 1 MiB is not trusted, so the buffer doubles only as bytes arrive.
        """
        old = self._buffer
        size = len(old)
        if self._need > size and (have == size or size < _GROW_AT_ONCE_BYTES):
            grown = min(self._need, max(_GROW_AT_ONCE_BYTES, 2 * size))
            self._server.reserve(grown - size)
            self._buffer = memoryview(bytearray(grown))
        elif self._head == 0:
            return
        self._buffer[:have] = old[self._head : self._tail]
        self._head = 0
        self._tail = have

    def _set_reading(self, wanted: bool) -> None:
        if self._transport is None or wanted == self._reading or self._ended:
            return
        self._reading = wanted
        if wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    # -- the server's calls -----------------------------------------------------------------

    @property
    def buffer_bytes(self) -> int:
        """How large the receive buffer is."""
        return len(self._buffer)

    def overdue(self, now: Instant) -> str | None:
        """Describe the timeout that the client has exceeded, or return None."""
        limits = self._limits
        if self.served == 0 and now - self.opened > limits.first_request_ns:
            return "timed out waiting for the first request"
        have = self._tail - self._head
        if have and self._starved:
            granted_ns = limits.frame_ns + have * NS_PER_S // limits.frame_bytes_per_s_min
            if now - self.frame_since > granted_ns:
                return f"timed out after {have} of a request's {self._need} bytes"
        if not self._slots and now - self.last > limits.idle_ns:
            return "idle"
        return None

    def shrink(self, now: Instant) -> None:
        """Free a large buffer that is empty and idle."""
        large = len(self._buffer) > BUFFER_BYTES
        if large and self._head == self._tail and now - self.last > self._limits.shrink_ns:
            self._server.reserve(BUFFER_BYTES - len(self._buffer))
            self._buffer = memoryview(bytearray(BUFFER_BYTES))
            self._head = self._tail = 0

    def close(self) -> None:
        """Stop reading, and close once the outbox is empty."""
        self._closing = True
        self._forget_parked()
        self._set_reading(False)
        self._resume_or_close()

    def drain(self) -> None:
        """Stop reading requests, but respond to those that were accepted."""
        self._draining = True
        self._forget_parked()
        self._set_reading(False)

    @property
    def backlog_bytes(self) -> int:
        """Reply bytes that the kernel has not taken yet."""
        return 0 if self._outbox is None else self._outbox.backlog_bytes

    def abort(self) -> None:
        """Close at once."""
        if self._transport is not None:
            self._transport.abort()

    def _forget_parked(self) -> None:
        kept: deque[ReplySlot] = deque()
        for slot in self._slots:
            if slot.parks and not slot.busy:
                self._server.forget(slot)
                self._mute -= 1
                self._waiting -= slot.requests
            else:
                kept.append(slot)
        self._slots = kept
