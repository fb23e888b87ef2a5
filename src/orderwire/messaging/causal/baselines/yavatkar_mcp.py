"""Δ-causal multicast with full tags: every live message of the past, named per destination.

Source: [Y92], of which only the abstract is known; its role in [S001:sec.3.2] is that of the
algorithm without a bound, MAX_CB = ∞.  The sets are those of `yoshimoto_maxcb`, never cut.

It has the guarantees of `jang_delta` and delivers at the same instants, at the price of larger
tags. Cost: what was sent in the last Δ, once per destination. Without a lifetime nothing expires,
so each sender's newest message to a destination replaces its older ones, for which it waits; with
one, only in sets beyond `SET_MESSAGES_MAX`.
"""

from orderwire.base import ProcessId, members_of
from orderwire.messaging.causal.baselines.predecessor_sets import (
    PredecessorSetsCodec,
    PredecessorSetsNode,
    PredecessorSetsPdu,
    Sendings,
    newest_per_sender,
    unite,
)
from orderwire.messaging.causal.core.settings import OrderingSettings

SET_MESSAGES_MAX = 4_096
"""Messages to one destination that a set names before only the newest of each sender are kept."""


class YavatkarMcp(PredecessorSetsNode):
    """Deliver in Δ-causal order with full tags."""

    NAME = "yavatkar-mcp"

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        self._set_max = set_max(settings)

    def _merge(self, source: ProcessId, pdu: PredecessorSetsPdu) -> None:
        """Unite the sets, with m itself. Messages to this member are delivered or have expired."""
        own = self._sets
        for process, sendings in pdu.sets.items():
            if process != self._me:
                own.replace(process, self._cut(unite(own.of(process), sendings)))
        m = ((pdu.stamp, int(source)),)
        for process in members_of(pdu.destinations & ~self._me_bit & ~(1 << source)):
            own.replace(process, self._cut(unite(m, own.of(process))))
        own.forget(self._dead_before())

    def _cut(self, sendings: Sendings) -> Sendings:
        return newest_per_sender(sendings) if len(sendings) > self._set_max else sendings


def set_max(settings: OrderingSettings) -> int:
    """Return how many messages to one destination are named at most."""
    if settings.lifetime_ns is None:
        return settings.members
    return max(settings.members, SET_MESSAGES_MAX)


class YavatkarMcpCodec(PredecessorSetsCodec):
    """Sets of any size up to the limit."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings, set_max(settings))
