"""The binding of idempotent producers to lanes, and the requests that wait for one.

A producer stays bound to the lane that first accepted its batches while the owner is in sync and
some are unordered. Other replicas forward its requests there, or ask the leader if they do not know
the lane. This keeps the batches in order. If a failure still spreads them over several lanes,
`SequenceJudge` rejects the duplicates and gaps.
"""

import msgspec

from orderwire.base.caches import remember
from orderwire.broker.log import Admitted
from orderwire.broker.replication.view import BrokerId


class LaneRequest(msgspec.Struct, gc=False):
    """A produce request that is not in any lane yet."""

    asker: BrokerId | None
    """The broker that forwarded it; None for a local client."""
    token: int
    acks: int
    admitted: Admitted
    records: bytes
    """A copy of the batches if the request has to wait; otherwise empty."""


class LaneProducers:
    """The bindings that one replica knows."""

    def __init__(self, producers_max: int) -> None:
        self._producers_max = producers_max
        self.bound: dict[int, int] = {}
        """Producer id → lane owner. Beyond `producers_max`, the oldest binding is evicted."""
        self.asked: dict[int, list[LaneRequest]] = {}
        """Producer id → the requests that wait for the leader's `LaneBound`, in order."""
        self.forwarded: dict[int, tuple[int, BrokerId]] = {}
        """`LaneForward.number` → the request's token and the broker that it was sent to."""
        self._number = 0

    @property
    def waiting(self) -> int:
        """The number of requests that wait for a binding or for a forwarded response."""
        waiting = len(self.forwarded)
        return waiting + sum(map(len, self.asked.values())) if self.asked else waiting

    def bind(self, producer_id: int, broker: int) -> None:
        """Bind a producer to a broker's lane."""
        if self.bound.get(producer_id) != broker:
            remember(self.bound, producer_id, broker, self._producers_max)

    def decide(self, producer_id: int, asker: BrokerId, isr: tuple[BrokerId, ...]) -> int:
        """As leader, return a producer's lane, rebinding it to `asker` if none is in the ISR."""
        owner = self.bound.get(producer_id)
        if owner is None or owner not in isr:
            owner = asker
            self.bind(producer_id, owner)
        return owner

    def forward(self, token: int, to: BrokerId) -> int:
        """Record a forwarded request, and return its number."""
        self._number += 1
        self.forwarded[self._number] = (token, to)
        return self._number

    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits."""
        for number, (each, _) in self.forwarded.items():
            if each == token:
                del self.forwarded[number]
                return
        for producer_id, requests in self.asked.items():
            for request in requests:
                if request.asker is None and request.token == token:
                    request.token = -1
                    if all(each.token == -1 for each in requests):
                        del self.asked[producer_id]  # The next request asks again.
                    return
