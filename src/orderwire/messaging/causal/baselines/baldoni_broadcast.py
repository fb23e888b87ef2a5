"""Causal broadcast with a causal barrier: the direct predecessors of a message.

Source: [B98] (Baldoni, Prakash, Raynal, Singhal 1998, Δ-causal broadcast), with timestamps instead
of counters and, with a lifetime, without the pairs that have expired. Symbol: CB → barrier.

Cost: at most n pairs per message, by far the least if all messages are broadcasts. A message to a
subset is also ordered, but the other members wait for it until it expires, or indefinitely without
a lifetime. Assumes clocks within ε.
"""

from collections.abc import Iterable

from orderwire.base import ProcessId
from orderwire.messaging.causal.baselines.shared_tag import SharedTagNode
from orderwire.messaging.causal.baselines.tags_codec import PairsPdu, encode_pairs
from orderwire.messaging.causal.core.causal_node import Wait
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.wire import INTEGER_BYTES


class BaldoniBroadcast(SharedTagNode[PairsPdu]):
    """Deliver m when its direct predecessors, CB_m, are settled."""

    NAME = "baldoni-broadcast"
    PDU = PairsPdu

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        self._barrier: dict[int, int] = {}
        """CB: sender → timestamp."""

    def _tag(self, stamp: int, remote: int) -> tuple[bytes, tuple[Wait, ...]]:
        """Send CB, then CB := {m}."""
        dead = self._dead_before()
        pairs = tuple([pair for pair in self._barrier.items() if pair[1] >= dead])
        if remote:
            self._barrier = {self._me: stamp}
        return encode_pairs(stamp, pairs), pairs

    def _waits(self, pdu: PairsPdu) -> Iterable[Wait]:
        return pdu.pairs

    def _merge(self, source: ProcessId, pdu: PairsPdu) -> None:
        """CB := (CB without what m waits for, CB_m) ∪ {m}."""
        barrier = self._barrier
        for sender, stamp in pdu.pairs:
            if barrier.get(sender, stamp + 1) <= stamp:
                del barrier[sender]
        barrier[source] = pdu.stamp


def printed_bytes(pdu: PairsPdu, settings: OrderingSettings) -> int:
    """Size of CB in the papers' layout of 4-byte integers, in bytes: 4 + 8·|CB|."""
    return INTEGER_BYTES + 2 * INTEGER_BYTES * len(pdu.pairs)
