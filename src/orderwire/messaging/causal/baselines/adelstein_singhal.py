"""Δ-causal multicast with O(n) tags: two hops of history, and a minimum hold time.

Source: [A95], reconstructed from its abstract and its descriptions in S000 and S001. V[k] → sent:
the timestamp of this process's last message to k. R[j] → heard: V of the last message from j
delivered here, including that message. A copy to d carries V and the column R[·][d].

A two-hop tag misses chains of three or more messages. But no message is delivered before its
timestamp + h, h = ⌈Δ/3⌉, so such a chain takes at least 3h ≥ Δ. By then, the message that it could
overtake has arrived or expired.

The guarantees are those of `jang_delta`. It needs a lifetime, and each message waits for a third of
it. Cost: 2n timestamps in a tag, n² in the state.
"""

from collections.abc import Iterable
from typing import TypeAlias

from orderwire.base import (
    Destinations,
    Effects,
    ProcessId,
    RemoteProtocolError,
    Send,
    members_of,
    read_varint,
)
from orderwire.base.wire import encode_varint
from orderwire.messaging.causal.core.causal_node import CausalNode, Wait
from orderwire.messaging.causal.core.pdu import CausalPdu
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.wire import (
    INTEGER_BYTES,
    HeadedCodec,
    decode_head,
    encode_head,
    payload_of,
)

Stamps: TypeAlias = tuple[tuple[int, int], ...]
"""(process, stamp), ascending."""

HOPS = 3
"""Messages of the shortest chain that a tag misses."""


class AdelsteinSinghalPdu(CausalPdu, frozen=True, gc=False):
    """One copy of a message, with its two vectors; expired timestamps are left out."""

    sent: Stamps
    """V: the sender's last message to each process, before this one."""
    heard: Stamps
    """R[·][d]: of each process, the sender included, the last message to d that it knows of."""


def printed_bytes(pdu: AdelsteinSinghalPdu, settings: OrderingSettings) -> int:
    """Return the size of both vectors in the papers' layout, 8n, in bytes."""
    return 2 * INTEGER_BYTES * settings.members


class AdelsteinSinghal(CausalNode[AdelsteinSinghalPdu]):
    """Deliver in Δ-causal order, not before a third of the lifetime.

    Raises ValueError without a lifetime.
    """

    NAME = "adelstein-singhal"
    HOLDS = True

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        settings.require_lifetime(self.NAME)
        self._hold_ticks = -(-self._lifetime // HOPS)
        """h."""
        self._known_timestamps: list[dict[int, int]] = [{} for _ in range(self._members)]
        """R: process → destination → stamp."""
        self._sent = self._known_timestamps[me]
        """V, a row of R like the others."""

    def _send_copies(
        self,
        effects: Effects,
        number: int,
        stamp: int,
        destinations: Destinations,
        remote: int,
        payload: bytes,
    ) -> int:
        dead = self._dead_before()
        sent = tuple(sorted(item for item in self._sent.items() if item[1] >= dead))
        head = encode_head(stamp, number, destinations) + _encode_stamps(stamp, sent)
        control_bytes = 0
        for process in members_of(Destinations(remote)):
            heard = tuple(
                [
                    (other, last)
                    for other, row in enumerate(self._known_timestamps)
                    if (last := row.get(process, -1)) >= max(0, dead)
                ]
            )
            control = head + _encode_stamps(stamp, heard)
            control_bytes += len(control)
            pdu = AdelsteinSinghalPdu(number, stamp, destinations, control, payload, sent, heard)
            effects.append(Send(process, pdu))
        for process in members_of(Destinations(remote)):
            self._sent[process] = stamp
        return control_bytes

    def _waits(self, pdu: AdelsteinSinghalPdu) -> Iterable[Wait]:
        return pdu.heard

    def _held_until(self, pdu: AdelsteinSinghalPdu) -> int:
        """TS(m) + h."""
        return (pdu.stamp + self._hold_ticks) * self._tick_ns

    def _merge(self, source: ProcessId, pdu: AdelsteinSinghalPdu) -> None:
        """R[src] := max(R[src], V_m), m.D set to the stamp."""
        row = self._known_timestamps[source]
        for process, stamp in pdu.sent:
            if stamp > row.get(process, -1):
                row[process] = stamp
        others = pdu.destinations & ~self._me_bit & ~(1 << source)
        for process in members_of(Destinations(others)):
            row[process] = pdu.stamp


def _encode_stamps(stamp: int, stamps: Stamps) -> bytes:
    """Return a vector on the wire: count, then per stamp process and age (varints)."""
    out = bytearray(encode_varint(len(stamps)))
    for process, last in stamps:
        out += encode_varint(process)
        out += encode_varint(stamp - last)
    return bytes(out)


class AdelsteinSinghalCodec(HeadedCodec[AdelsteinSinghalPdu]):
    """The compact form: header, V, R[·][d], payload. Ages are exact, in ticks."""

    def _parse(self, front: bytes, data: bytes | memoryview) -> AdelsteinSinghalPdu:
        stamp, number, destinations, at = decode_head(front, self._members)
        sent, at = self._parse_stamps(front, at, stamp)
        heard, at = self._parse_stamps(front, at, stamp)
        payload = payload_of(front, data, at)
        return AdelsteinSinghalPdu(number, stamp, destinations, front[:at], payload, sent, heard)

    def _parse_stamps(self, data: bytes, at: int, stamp: int) -> tuple[Stamps, int]:
        count, at = read_varint(data, at)
        if count > self._members:
            raise RemoteProtocolError(
                f"vector of {count} entries exceeds the group size {self._members}"
            )
        stamps: list[tuple[int, int]] = []
        last = -1
        for _ in range(count):
            process, at = read_varint(data, at)
            age, at = read_varint(data, at)
            if not (last < process < self._members and 0 < age <= stamp):
                raise RemoteProtocolError(
                    f"invalid vector entry: process {process} after {last}, age {age} ticks at "
                    f"timestamp {stamp}, group size {self._members}"
                )
            stamps.append((process, stamp - age))
            last = process
        return tuple(stamps), at
