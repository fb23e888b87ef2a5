"""Δ-causal multicast with bounded tags: at most MAX_CB messages named per destination.

Source: [S001:sec.3.2]. Symbols: TS(m) → stamp, Δ → lifetime, CB → sets ("these messages of the
causal past may still be undelivered there"), MAX_CB → `OrderingSettings.max_cb`.

A set of fewer than MAX_CB messages is complete: apart from expired ones, none has ever been cut
from it. One of MAX_CB may have lost older ones; what they were is unknown, but all expire.

`YoshimotoMaxCb` is the paper's algorithm: a set is all live messages of the past, cut to the newest
MAX_CB; with a full set, a message waits until its newest has expired.

`YoshimotoMaxCbOldest` has tags of the same size and far shorter waits: each sender's newest message
replaces its older ones, and a message sent to a destination replaces all its dependencies there.
With a full set, a message waits for the listed messages and until the oldest has expired, because
no cut message is newer. [S001:dec.1]

Both have the guarantees of `jang_delta`, and need a lifetime. Cost: n · MAX_CB pairs at most, in
state and on the wire. The sets forget only what has expired, or what newer messages replace: a set
from which anything else is taken would look complete.
"""

from orderwire.base import Destinations, ProcessId, members_of
from orderwire.messaging.causal.baselines.predecessor_sets import (
    PredecessorSetsCodec,
    PredecessorSetsNode,
    PredecessorSetsPdu,
    Sendings,
    newest_per_sender,
    unite,
)
from orderwire.messaging.causal.core.settings import OrderingSettings


class YoshimotoMaxCb(PredecessorSetsNode):
    """Deliver in Δ-causal order with bounded tags, as published.  [S001:sec.3.2]

    Raises ValueError without a lifetime.
    """

    NAME = "yoshimoto-maxcb"
    HOLDS = True

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings)
        settings.require_lifetime(self.NAME)
        self._max_cb = settings.max_cb

    def _held_until(self, pdu: PredecessorSetsPdu) -> int:
        """[S001:sec.3.2] With a full set, hold until all messages that may be cut have expired."""
        sendings = pdu.sets.get(self._me, ())
        if len(sendings) < self._max_cb:
            return 0
        return (self._newest_cut(sendings) + self._lifetime) * self._tick_ns + 1

    def _merge(self, source: ProcessId, pdu: PredecessorSetsPdu) -> None:
        """[S001:sec.3.2] Unite the sets, with m itself; keep the newest."""
        own = self._sets
        theirs = pdu.sets
        addressed = self._addressed(source, pdu)
        for process, sendings in theirs.items():
            if not addressed >> process & 1 and self._keeps(process):
                own.replace(process, self._cut(unite(own.of(process), sendings)))
        m = ((pdu.stamp, int(source)),)
        for process in members_of(Destinations(addressed)):
            sendings = unite(m, unite(own.of(process), theirs.get(process, ())))
            own.replace(process, self._cut(sendings))

    def _addressed(self, source: ProcessId, pdu: PredecessorSetsPdu) -> int:
        """Return where m itself may still be undelivered."""
        return pdu.destinations & ~(1 << source)

    def _keeps(self, process: int) -> bool:
        """Whether to keep a set for this process."""
        return True

    def _cut(self, sendings: Sendings) -> Sendings:
        """Return the newest MAX_CB."""
        return sendings[: self._max_cb]

    def _newest_cut(self, sendings: Sendings) -> int:
        """Return a timestamp that no message cut from this full set exceeds."""
        return sendings[0][0]


class YoshimotoMaxCbOldest(YoshimotoMaxCb):
    """The same tags with shorter waits: the oldest-kept rule. [S001:dec.1]"""

    NAME = "yoshimoto-maxcb-oldest"

    def _addressed(self, source: ProcessId, pdu: PredecessorSetsPdu) -> int:
        # Messages to this member are delivered or have expired, so it needs no set for itself.
        return pdu.destinations & ~(1 << source) & ~self._me_bit

    def _keeps(self, process: int) -> bool:
        return process != self._me

    def _with_own(self, sendings: Sendings, stamp: int) -> Sendings:
        return ((stamp, int(self._me)),)

    def _cut(self, sendings: Sendings) -> Sendings:
        return newest_per_sender(sendings)[: self._max_cb]

    def _newest_cut(self, sendings: Sendings) -> int:
        return sendings[-1][0]


class YoshimotoMaxCbCodec(PredecessorSetsCodec):
    """Sets of at most MAX_CB messages."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        super().__init__(me, settings, settings.max_cb)
