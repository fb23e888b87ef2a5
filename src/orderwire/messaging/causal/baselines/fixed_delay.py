"""Δ-causal order without tags: every message is delivered at its deadline, never before.

Source: [S001:sec.3.1]. TS(m) → stamp, Δ → lifetime. Timestamps, and so deadlines, increase along
causal chains. A message that misses its deadline is never delivered.

The guarantees are those of `jang_delta`. It needs a lifetime, and each message waits for all of it.
Cost: no control information but the header.
"""

from collections.abc import Iterable

from orderwire.base import ProcessId
from orderwire.messaging.causal.baselines.shared_tag import SharedTagNode
from orderwire.messaging.causal.core.causal_node import Wait
from orderwire.messaging.causal.core.pdu import CausalPdu
from orderwire.messaging.causal.core.settings import OrderingSettings


class FixedDelay(SharedTagNode[CausalPdu]):
    """Deliver each message at its stamp + Δ.  Raises ValueError without a lifetime."""

    NAME = "fixed-delay"
    PDU = CausalPdu
    HOLDS = True

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        settings.require_lifetime(self.NAME)

    def _tag(self, stamp: int, remote: int) -> tuple[bytes]:
        return (b"",)

    def _waits(self, pdu: CausalPdu) -> Iterable[Wait]:
        return ()

    def _held_until(self, pdu: CausalPdu) -> int:
        """[S001:sec.3.1] TS(m) + Δ."""
        return (pdu.stamp + self._lifetime) * self._tick_ns

    def _merge(self, source: ProcessId, pdu: CausalPdu) -> None:
        pass
