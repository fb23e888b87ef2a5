"""Drives a sans-I/O ordering core: passes it input, applies its effects and arms its timer."""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar, assert_never, cast

from msgspec.structs import replace

from orderwire.base import (
    NS_PER_US,
    Broadcast,
    BufferFullError,
    ClosedError,
    Core,
    Effects,
    Indicate,
    Input,
    Instant,
    ProcessId,
    Received,
    RemoteProtocolError,
    Send,
    Woken,
    submitted,
)
from orderwire.messaging.causal.core.pdu import ClockStepped, Lost, Noticing, PduCodec
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.packet import Gathered
from orderwire.messaging.transport.prediction.state import HostState
from orderwire.net.clock import GroupClock
from orderwire.net.timer import DeadlineTimer

CommandT = TypeVar("CommandT")
PduT = TypeVar("PduT")
IndicationT = TypeVar("IndicationT")

_STEP_MIN_NS = 1_000 * NS_PER_US
"""A smaller step of the clock is within the precision of timers."""
_EARLY_NS = 100 * NS_PER_US
"""A timer this early counts as punctual; an earlier one is armed again."""


def _with_payload(pdu: Any, shared: bytes | memoryview) -> Any:
    """Complete a PDU whose payload is in shared memory. Raises RemoteProtocolError."""
    if getattr(pdu, "payload", None) != b"":
        raise RemoteProtocolError("a PDU has both a shared payload and one of its own")
    return replace(pdu, payload=shared)


class ChannelHost(HostState, Generic[CommandT, PduT, IndicationT]):
    """Runs one core on one channel.

    `tell` gets the core's indications. It may call `submit`, whose effects then follow those being
    applied. `lost` makes the core's command for a lost range, and `restarted` the one for a peer's
    restart. `record` gets every input just before the core does. `before_input` lets the owner
    submit buffered writes ahead of a PDU, timer or loss.

    `clock` may be adjusted relative to the link's. `catch_up(time)` advances it past the timestamp
    of a PDU that would otherwise arrive before it was sent.
    """

    def __init__(
        self,
        core: Core[CommandT, PduT],
        codec: PduCodec[PduT],
        channel: Channel,
        clock: GroupClock,
        tell: Callable[[IndicationT], None],
        *,
        lost: Callable[[ProcessId, int, int], CommandT] = Lost,  # type: ignore[assignment]
        restarted: Callable[[ProcessId], CommandT] | None = None,
        record: Callable[[Input], None] | None = None,
        before_input: Callable[[], None] = lambda: None,
        catch_up: Callable[[int], Instant] | None = None,
    ) -> None:
        self._catch_up = catch_up
        self._core = core
        self._before_input = channel.before_pack = before_input
        self.receiving: PduT | None = None
        """The PDU whose effects are being applied."""
        self._codec = codec
        self._channel = channel
        self._clock = clock
        self._on_indication = tell
        self._lost = lost
        self._restarted = restarted
        self._record = record
        self._pending: deque[tuple[Effects, Instant | None, int, bool]] = deque()
        self.applying = False
        """Whether effects are being applied, so that further ones must wait."""
        self._loop = asyncio.get_running_loop()
        self._timer = DeadlineTimer(core.next_deadline, clock.now, self._wake)
        self.closed = False
        self.now = clock.now()
        """The latest instant of any input. Like a core's time it never decreases, although a PDU's
        arrival may predate a loss that was reported earlier in its batch."""
        self.malformed: dict[ProcessId, int] = {}
        """PDUs dropped as invalid, by source."""
        if isinstance(core, Noticing):
            channel.notice_with(lambda data: codec.encode(core.loss_notice(codec.decode(data))))
        channel.on_paused_for = self._paused_for
        channel.attach(self.on_pdu, self._on_lost, self._rearm, self._on_restarted)

    def submit(
        self,
        command: CommandT,
        *,
        begun: bool = False,
        lifetime_ns: int | None = None,
        now: Instant | None = None,
        samples: int = 1,
        at_once: bool = False,
        copies: Mapping[ProcessId, tuple[bytes, int]] | None = None,
    ) -> None:
        """Give the core a command that holds `samples` messages, by default at the present instant.

        `at_once`: its PDUs are sent during the call, and no loop callback is scheduled for them.
        `copies`: by destination, the payload and sample count that replace the command's.
        `lifetime_ns`: limits the retransmission of its PDUs, if it is less than the channel's.
        Raises ClosedError, or BufferFullError if a channel without a lifetime is full. `begun`
        skips the second check, for a write that has already been accepted.
        """
        channel = self._channel
        if self.closed:
            raise ClosedError(f"the host of channel {channel.number} is closed")
        if channel.full and channel.lifetime_ns is None and not begun:
            raise BufferFullError(
                f"channel {channel.number} is full: await drain() before the next message"
            )
        if now is None:
            now = self._clock.now()
        if now > self.now:
            self.now = now
        if self._record is not None:
            self._record(submitted(now, cast(Any, command)))
        until = None
        if lifetime_ns is not None:
            until = Instant(now + lifetime_ns - self._clock.adjustment_ns)
        effects = self._core.submit(command, now)
        if copies is None:
            self._apply(effects, until, samples, at_once)
        else:
            whole = cast(Any, command).payload
            for effect in effects:
                count = 1
                if isinstance(effect, Send) and getattr(effect.pdu, "payload", None) is whole:
                    payload, count = copies[effect.to]
                    effect = replace(effect, pdu=replace(effect.pdu, payload=payload))
                self._apply([effect], until, count, at_once)
        self._rearm()

    def clock_stepped(self, by_ns: int) -> None:
        """Follow a forward step of the clock.

        Deadlines of lifetimes are passed one by one. Other timeouts are postponed by the step.
        """
        if by_ns < _STEP_MIN_NS or self._core.next_deadline() is None:
            return
        self._before_input()
        if self._channel.lifetime_ns is None:
            self._submit_event(cast(CommandT, ClockStepped(by_ns)))
        else:
            now = self._clock.now()
            while (deadline := self._core.next_deadline()) is not None and deadline <= now:
                self._wake_at(Instant(max(deadline, now - by_ns)))
        self._timer.fire_after(0)

    def _paused_for(self, paused_ns: int) -> None:
        """Postpone the core's timeouts: what it waits for may be in a paused lane."""
        if not self.closed and self._core.next_deadline() is not None:
            self._before_input()
            self._submit_event(cast(CommandT, ClockStepped(paused_ns)))
            self._wake_if_due()

    def close(self) -> None:
        """Stop the timer and detach from the channel."""
        self.closed = True
        self._timer.close()
        self._channel.detach()

    def _rearm(self) -> None:
        if self._core.next_deadline() is not None:
            self._timer.rearm()

    def indicate(self, indication: IndicationT) -> None:
        """Pass on an indication that a predictor has made in place of the core."""
        self._apply([Indicate(indication)])

    def on_pdu(self, source: ProcessId, data: memoryview, arrived: Instant) -> None:
        """Give the core a PDU. `arrived` is on the link's clock."""
        self._before_input()
        arrived += self._clock.adjustment_ns  # type: ignore[assignment]
        try:
            try:
                pdu: Any = self._codec.decode(data)
                if type(whole := data.obj) is Gathered:
                    pdu = _with_payload(pdu, whole.body)
                if self._catch_up is not None and pdu.stamp >= arrived // NS_PER_US:
                    arrived = self._catch_up((pdu.stamp + 1) * NS_PER_US)
            finally:
                if self._record is not None:
                    shared = data.obj.body if isinstance(data.obj, Gathered) else b""
                    self._record(Received(arrived, source, bytes(data) + shared))
            if arrived > self.now:
                self.now = arrived
            effects = self._core.receive(source, pdu, arrived)
        except RemoteProtocolError:
            self.malformed[source] = self.malformed.get(source, 0) + 1
            return
        if effects:
            self.receiving = pdu
            self._apply(effects)
            self.receiving = None

    def _on_lost(self, source: ProcessId, first: int, last: int) -> None:
        self._before_input()
        self._submit_event(self._lost(source, first, last))

    def _on_restarted(self, peer: ProcessId) -> None:
        self._before_input()
        if self._restarted is not None:
            self._submit_event(self._restarted(peer))

    def _submit_event(self, command: CommandT) -> None:
        """Give the core a command that reports a transport or clock event."""
        now = self._clock.now()
        if now > self.now:
            self.now = now
        if self._record is not None:
            self._record(submitted(now, cast(Any, command)))
        self._apply(self._core.submit(command, now))

    def _apply(
        self,
        effects: Effects,
        until: Instant | None = None,
        samples: int = 1,
        at_once: bool = False,
    ) -> None:
        """Apply effects in order, with `until` as the PDUs' deadline. Nested calls are queued.

        Every message passes here, and `isinstance` is faster than `match`.
        """
        pending = self._pending
        if self.applying:
            pending.append((effects, until, samples, at_once))
            return
        self.applying = True
        channel = self._channel
        encoded_pdu: object = None
        encoded = b""
        try:
            while True:
                for effect in effects:
                    if isinstance(effect, Send):
                        if effect.pdu is not encoded_pdu:  # one PDU may go to many
                            encoded_pdu, encoded = effect.pdu, self._codec.encode(effect.pdu)
                        channel.send(effect.to, encoded, until, effect.via, samples, at_once)
                    elif isinstance(effect, Indicate):
                        try:
                            self._on_indication(effect.indication)
                        except Exception as error:
                            self._failed(error)  # the remaining effects must still be applied
                    elif isinstance(effect, Broadcast):
                        channel.broadcast(
                            self._codec.encode(effect.pdu), until, effect.via, samples
                        )
                    else:
                        assert_never(effect)
                if not pending:
                    return
                effects, until, samples, at_once = pending.popleft()
        finally:
            self.applying = False

    def _failed(self, error: Exception) -> None:
        self._loop.call_exception_handler(
            {"message": "application callback failed", "exception": error}
        )

    def _wake(self) -> None:
        if not self._channel.paused:
            self._wake_if_due()

    def _wake_if_due(self) -> None:
        self._before_input()
        deadline = self._core.next_deadline()
        if deadline is None:
            return
        now = self._clock.now()
        if deadline <= now + _EARLY_NS:
            # Timers may fire slightly early, but the core must see its deadline reached.
            self._wake_at(Instant(max(deadline, now)))
        self._timer.rearm()

    def _wake_at(self, instant: Instant) -> None:
        if instant > self.now:
            self.now = instant
        if self._record is not None:
            self._record(Woken(instant))
        self._apply(self._core.wake(instant))
