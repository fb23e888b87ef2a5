"""Totem single-ring protocol: the token holder numbers and broadcasts messages.

Source: [A95T]. The token carries seq, the next sequence number; aru, below which all members are
believed to have every message; rtr, the retransmission requests; and fcc, the number of broadcasts
in the last rotation. The holder retransmits the messages of rtr that it has, broadcasts its queued
messages and updates aru. It resends the token until it sees that its successor has received it.

Agreed delivery is in sequence order, without gaps. Safe delivery also waits until aru has passed
the message on two visits of the token, so that every member has it.

Cost: 1 transmission per message, plus the token's hops, which one rotation's messages share.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from orderwire.base import Broadcast, Destinations, Effects, Instant, ProcessId, Send
from orderwire.messaging.total.core.pdu import Numbers
from orderwire.messaging.total.core.settings import TotalSettings
from orderwire_lab.baselines.total.flushing import Flushing, Message, merge_in_order

RTR_MAX = 256
"""Most retransmission requests in a token."""
_NO_MEMBER = ProcessId(-1)


class Regular(msgspec.Struct, frozen=True, gc=False):
    """A message with its number."""

    view: int
    seq: int
    message: Message


class RingToken(msgspec.Struct, frozen=True, gc=False):
    """The right to send."""

    view: int
    hop: int
    """How often the token has been passed, which identifies stale duplicates."""
    seq: int
    """Number of the next message."""
    aru: int
    """All received up to: every member has the messages below this number."""
    lowered_by: ProcessId
    """The member that lowered `aru`, or -1."""
    rtr: Numbers
    fcc: int
    """Messages broadcast in the last rotation, repeated ones too."""


class TotemRing(Flushing):
    """One member; the ring is the view, ascending."""

    NAME = "totem"

    def __init__(
        self,
        me: ProcessId,
        settings: TotalSettings,
        *,
        joining: bool = False,
        is_safe: bool = False,
        hold_ns: int | None = None,
    ) -> None:
        """`hold_ns` is how long the first member of the ring holds an idle token.

        None means T_hb, with the same backoff. With 0, the token circulates continuously.
        """
        self._is_safe = is_safe
        self._hold_ns = settings.heartbeat_ns if hold_ns is None else hold_ns
        super().__init__(me, settings, joining=joining)
        if not joining and self._leads:
            self._set("hold", 0)
            self._token: RingToken | None = self._first_token()
            """The token, while this member holds it."""

    def _reset(self) -> None:
        self._store: dict[int, Message] = {}
        """Messages that a member may still lack, by sequence number."""
        self._aru = self._next = 0
        """The number below which all messages have arrived, and the number to deliver next."""
        self._safe = self._previous_aru = 0
        """The aru confirmed by two visits of the token, and the aru of the last visit."""
        self._hop = -1
        self._token = None
        self._passed: RingToken | None = None
        """The last token that this member passed on."""
        self._broadcast = 0
        self._idle_ns = self._hold_ns
        self._resend_ns = self._settings.control_ns

    @property
    def _leads(self) -> bool:
        return bool(self._ids) and self._ids[0] == self.me

    @property
    def is_settled(self) -> bool:
        """Whether there is nothing left to do but to pass the token."""
        return super().is_settled and not self._store

    def _first_token(self) -> RingToken:
        return RingToken(self._view.number, 0, 0, 0, _NO_MEMBER, (), 0)

    def _begin(self, effects: Effects, now: Instant) -> None:
        if self._leads:
            self._token = self._first_token()
            self._use_token(effects, now)

    def _may_send(self) -> bool:
        return False

    def _offer(self, effects: Effects, message: Message, now: Instant) -> None:
        raise AssertionError("only the token holder may send")

    def _fill(self, effects: Effects, now: Instant) -> None:
        """Send queued messages if this member is holding an idle token."""
        if self._pending and self._token is not None and self._target is None:
            self._use_token(effects, now)

    # ------------------------------------------------------------------

    def _take(self, effects: Effects, source: ProcessId, pdu: Any, now: Instant) -> None:
        passed = self._passed
        if isinstance(pdu, Regular):
            if passed is not None and pdu.seq >= passed.seq and source != self.me:
                self._stop_resending_token()
            self._store_one(effects, pdu.seq, pdu.message, now)
        elif isinstance(pdu, RingToken) and pdu.hop > self._hop:
            self._stop_resending_token()
            self._hop = pdu.hop
            self._token = pdu
            idle = pdu.fcc == 0 and pdu.aru == pdu.seq and not pdu.rtr and not self._pending
            if idle and self._leads and self._hold_ns and self._safe == pdu.seq:
                self._set("hold", now + self._idle_ns)
                self._idle_ns = min(self._idle_ns * 3 // 2, self._settings.heartbeat_max_ns)
            else:
                if not idle:
                    self._idle_ns = self._hold_ns
                self._use_token(effects, now)

    def _stop_resending_token(self) -> None:
        """Stop resending the token, because the successor has received it."""
        self._passed = None
        self._clear("resend")
        self._resend_ns = self._settings.control_ns

    def _store_one(self, effects: Effects, seq: int, message: Message, now: Instant) -> None:
        if seq >= self._aru and seq not in self._store:
            self._store[seq] = message
            while self._aru in self._store:
                self._aru += 1
            self._advance(effects, now)

    def _advance(self, effects: Effects, now: Instant) -> None:
        end = min(self._aru, self._safe) if self._is_safe else self._aru
        while self._next < end:
            self._deliver_or_hold(effects, self._store[self._next], now)
            self._next += 1
        for seq in [seq for seq in self._store if seq < min(self._safe, self._next)]:
            del self._store[seq]

    def _use_token(self, effects: Effects, now: Instant) -> None:
        """Retransmit and send as the token allows, and pass it on."""
        token = self._token
        assert token is not None
        self._token = None
        self._clear("hold")
        view, settings = self._view.number, self._settings
        sent = 0
        asked = []
        for seq in token.rtr:
            message = self._store.get(seq)
            if message is None:
                asked.append(seq)
            else:
                effects.append(Broadcast(Regular(view, seq, message)))
                sent += 1
        asked = [seq for seq in asked if seq >= token.aru]
        asked += [
            seq
            for seq in range(self._aru, min(token.seq, self._aru + RTR_MAX))
            if seq not in self._store and seq not in asked
        ]
        seq = token.seq
        room = min(settings.window, settings.window * len(self._ids) - token.fcc)
        if seq - token.aru >= settings.buffers:
            room = 0
        while self._pending and room > 0:
            message = self._pending.popleft()
            mask = message.destinations & self._mask
            if mask:
                room -= 1
                message = msgspec.structs.replace(
                    message, serial=self._serial, destinations=Destinations(mask)
                )
                self._serial += 1
                effects.append(Broadcast(Regular(view, seq, message)))
                self._store_one(effects, seq, message, now)
                seq += 1
                sent += 1
        aru, lowered_by = token.aru, token.lowered_by
        if self._aru < aru or lowered_by in (self.me, _NO_MEMBER):
            aru = self._aru
            lowered_by = self.me if aru < seq else _NO_MEMBER
        fcc = token.fcc + sent - self._broadcast
        self._broadcast = sent
        self._safe = max(self._safe, min(self._previous_aru, token.aru))
        self._previous_aru = aru
        self._advance(effects, now)
        index = self._ids.index(self.me)
        successor = self._ids[(index + 1) % len(self._ids)]
        passed = RingToken(
            view, token.hop + 1, seq, aru, lowered_by, tuple(asked[:RTR_MAX]), max(0, fcc)
        )
        self._passed = passed
        effects.append(Send(successor, passed))
        self._clear("resend")
        self._set("resend", now + self._resend_ns)

    def _on_timer(self, effects: Effects, name: str, now: Instant) -> None:
        if name == "hold" and self._token is not None:
            self._use_token(effects, now)
        elif name == "resend" and self._passed is not None:
            index = self._ids.index(self.me)
            successor = self._ids[(index + 1) % len(self._ids)]
            self._start_timeouts(1 << successor, now)
            effects.append(Send(successor, self._passed))
            self._resend_ns = min(2 * self._resend_ns, self._settings.heartbeat_max_ns)
            self._set("resend", now + self._resend_ns)

    # ------------------------------------------------------------------ view changes

    def _undelivered(self) -> Iterable[Message]:
        for seq, message in self._store.items():
            if seq >= self._next:
                yield message

    def _state(self) -> tuple[tuple[int, Message], ...]:
        return tuple(sorted(self._store.items()))

    def _merge(self, states: Mapping[int, Any]) -> list[Message]:
        return merge_in_order({seq: m for state in states.values() for seq, m in state}, ())
