"""Δ-causal multicast with full tags: every live message of the past, named per destination.

Source: [Y92], of which only the abstract is known; its role in [S001:sec.3.2] is that of the
algorithm without a bound, MAX_CB = ∞.  The sets are those of `yoshimoto_maxcb`, never cut.

It has the guarantees of `jang_delta` and delivers at the same instants, at the price of larger
tags. Cost: what was sent in the last Δ, once per destination. Without a lifetime nothing expires,
so each sender's newest message to a destination replaces its older ones, for which it waits; with
one, only in sets beyond `SET_MESSAGES_MAX`.
"""

from collections.abc import Iterable

from orderwire.base import ProcessId, members_of
from orderwire.messaging.causal.baselines.predecessor_sets import (
    PredecessorSets,
    PredecessorSetsCodec,
    PredecessorSetsPdu,
    Sendings,
    Sets,
    encode_sets,
    newest_per_sender,
    unite,
)
from orderwire.messaging.causal.baselines.shared_tag import SharedTagNode
from orderwire.messaging.causal.core.causal_node import Wait
from orderwire.messaging.causal.core.settings import OrderingSettings

SET_MESSAGES_MAX = 4_096
"""Messages to one destination that a set names before only the newest of each sender are kept."""


class YavatkarMcp(SharedTagNode[PredecessorSetsPdu]):
    """Deliver in Δ-causal order with full tags."""

    NAME = "yavatkar-mcp"
    PDU = PredecessorSetsPdu

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        self._set_max = set_max(settings)
        self._sets = PredecessorSets()
        """CB, without the messages to this member, which are delivered or have expired."""

    def _tag(self, stamp: int, remote: int) -> tuple[bytes, Sets]:
        """Piggyback CB, then record m."""
        self._sets.forget(self._dead_before())
        sets = self._sets.snapshot()
        m = (stamp, int(self._me))
        for process in members_of(remote):
            self._keep(process, (m, *sets.get(process, ())))
        return encode_sets(stamp, sets), sets

    def _waits(self, pdu: PredecessorSetsPdu) -> Iterable[Wait]:
        return [(sender, stamp) for stamp, sender in pdu.sets.get(self._me, ())]

    def _merge(self, source: ProcessId, pdu: PredecessorSetsPdu) -> None:
        """Unite the sets, with m itself."""
        own = self._sets
        for process, sendings in pdu.sets.items():
            if process != self._me:
                self._keep(process, unite(own.of(process), sendings))
        m = ((pdu.stamp, int(source)),)
        for process in members_of(pdu.destinations & ~self._me_bit & ~(1 << source)):
            self._keep(process, unite(m, own.of(process)))
        own.forget(self._dead_before())

    def _keep(self, process: int, sendings: Sendings) -> None:
        if len(sendings) > self._set_max:
            sendings = newest_per_sender(sendings)
        self._sets.replace(process, sendings)


def set_max(settings: OrderingSettings) -> int:
    """Return how many messages to one destination are named at most."""
    if settings.lifetime_ns is None:
        return settings.members
    return max(settings.members, SET_MESSAGES_MAX)


class YavatkarMcpCodec(PredecessorSetsCodec):
    """Sets of any size up to the limit."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings, set_max(settings))
