"""The host of one discovery core: feeds it, applies its effects in order, re-arms one timer."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Generic, Protocol, TypeVar

from orderwire.base import Instant, LocalProtocolError, RemoteProtocolError
from orderwire.messaging.discovery.core import messages
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.messages import (
    Heartbeat,
    JoinAck,
    LeaveAck,
    Note,
    NotMe,
    Renew,
)
from orderwire.messaging.discovery.sockets.listener import BoundedCounter
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.net.timer import DeadlineTimer

CommandT = TypeVar("CommandT")
CommandT_contra = TypeVar("CommandT_contra", contravariant=True)
IndicationT = TypeVar("IndicationT")


class AddressedCore(Protocol[CommandT_contra]):
    """Like `orderwire.base.Core`, but peers are identified by address instead of id."""

    def submit(self, command: CommandT_contra, now: Instant) -> DiscoveryEffects:
        """Take a command from the application.  Raises LocalProtocolError."""
        ...

    def receive(self, source: Address, message: Any, now: Instant) -> DiscoveryEffects:
        """Handle a message that was received at `now`. Raises RemoteProtocolError."""
        ...

    def wake(self, now: Instant) -> DiscoveryEffects:
        """Act on every deadline at or before `now`."""
        ...

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        ...


class MessageObserver(Protocol):
    """Observes every message, for a trace."""

    def posted(self, now: Instant, message: Any, size_bytes: int) -> None:
        """Record a sent message."""
        ...

    def heard(self, now: Instant, message: Any, size_bytes: int) -> None:
        """Record a received message that the core has accepted."""
        ...


def is_urgent(message: Any) -> bool:
    """Whether a message may overtake others to the same address.

    That holds if it carries neither a MAP nor a delta, because the receiver then accepts it in any
    order. [FDP/1 R11]
    """
    if isinstance(message, JoinAck):
        return message.maps is None
    return isinstance(message, Heartbeat | NotMe | LeaveAck | Renew | Note)


def monotonic_now() -> Instant:
    """Return the time on the hosts' clock. Cores must be created with the same clock."""
    return Instant(time.monotonic_ns())


class DiscoveryHost(Generic[CommandT, IndicationT]):
    """Runs one core on one transport, on the monotonic clock.

    `tell(indication)` may call `submit`; the new effects follow those that are being applied.
    `unreachable(address)`, if given, builds the command that reports a failed address to the core.
    """

    def __init__(
        self,
        core: AddressedCore[CommandT],
        transport: DiscoveryTransport,
        tell: Callable[[IndicationT], None],
        *,
        unreachable: Callable[[Address], CommandT] | None = None,
        encode: Callable[[Any], bytes] = messages.encode,
        decode: Callable[[bytes | bytearray], Any] = messages.decode,
    ) -> None:
        """Start accepting connections. The caller submits the core's first command."""
        self._core = core
        self.transport = transport
        self._indicate = tell
        self._unreachable_command = unreachable
        self._encode = encode
        self._decode = decode
        self.record: MessageObserver | None = None
        self._loop = asyncio.get_running_loop()
        self._pending: deque[DiscoveryEffects] = deque()
        self._applying = False
        self._timer = DeadlineTimer(core.next_deadline, lambda: self.now, self._wake)
        self._closed = False
        self._now = monotonic_now()
        self.malformed = BoundedCounter()
        """Invalid messages that were dropped, by source address."""
        self.received: Counter[str] = Counter()
        """Received messages, by type."""
        self.posted: Counter[str] = Counter()
        """Sent messages, by type."""
        self.on_note: Callable[[Note], None] | None = None
        """Takes the notes in place of the core. It may raise RemoteProtocolError."""
        transport.start(self._on_message, self._on_unreachable)

    @property
    def address(self) -> Address:
        """The advertised discovery address."""
        return self.transport.address

    @property
    def hosts(self) -> "tuple[DiscoveryHost[CommandT, IndicationT], ...]":
        """All hosts that run the core, one per transport."""
        return (self,)

    @property
    def now(self) -> Instant:
        """The core's time: nanoseconds of the monotonic clock; never goes back."""
        self._now = max(self._now, monotonic_now())
        return self._now

    def submit(self, command: CommandT) -> None:
        """Give the core a command at the present instant.  Raises LocalProtocolError."""
        if self._closed:
            raise LocalProtocolError(f"the discovery of {self.address} is closed")
        self._apply(self._core.submit(command, self.now))
        self._timer.rearm()

    def send_note(self, to: Address, note: Note) -> None:
        """Send a note, unless the host is closed. It is lost if the connection fails."""
        if not self._closed:
            self.posted[Note.__name__] += 1
            self.transport.post(to, self._encode(note), urgent=is_urgent(note))

    async def close(self) -> None:
        """Stop the core, flush queued messages and close the transport."""
        self._closed = True
        self._timer.close()
        await self.transport.close()

    def _on_message(self, source: Address, data: bytes | bytearray) -> None:
        if self._closed:
            return
        try:
            message = self._decode(data)
            if isinstance(message, Note):
                self.received[Note.__name__] += 1
                if self.on_note is not None:
                    self.on_note(message)
                return
            effects = self._core.receive(source, message, self.now)
        except RemoteProtocolError:
            self.malformed.note(source)
            return
        self.received[type(message).__name__] += 1
        if self.record is not None:
            self.record.heard(self._now, message, len(data))
        self._apply(effects)
        self._timer.rearm()

    def _on_unreachable(self, address: Address) -> None:
        if not self._closed and self._unreachable_command is not None:
            self._apply(self._core.submit(self._unreachable_command(address), self.now))
            self._timer.rearm()

    def _apply(self, effects: DiscoveryEffects) -> None:
        """Apply effects in order. Those of a reentrant call are queued after them."""
        self._pending.append(effects)
        if self._applying:
            return
        self._applying = True
        try:
            while self._pending:
                for effect in self._pending.popleft():
                    if isinstance(effect, Post):
                        message = effect.message
                        self.posted[type(message).__name__] += 1
                        data = self._encode(message)
                        if self.record is not None:
                            self.record.posted(self._now, message, len(data))
                        self.transport.post(effect.to, data, urgent=is_urgent(message))
                    else:
                        try:
                            self._indicate(effect.indication)
                        except Exception as error:
                            self._failed(error)  # the remaining effects must still be applied
        finally:
            self._applying = False

    def _failed(self, error: Exception) -> None:
        self._loop.call_exception_handler(
            {"message": "application callback failed", "exception": error}
        )

    def _wake(self) -> None:
        deadline = self._core.next_deadline()
        if deadline is not None and deadline <= self.now:
            self._apply(self._core.wake(self.now))
        self._timer.rearm()
