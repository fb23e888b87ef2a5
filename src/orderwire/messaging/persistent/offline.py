"""The ordering domain of a recording bridge's writers while it has no participant."""

from collections.abc import Sequence
from typing import Any

from orderwire.base import ProcessId
from orderwire.messaging.matching import Matching
from orderwire.messaging.qos import Order
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.transient.transfers import Transfers
from orderwire.net.clock import GroupClock
from orderwire.records.samples import Envelope


class OfflineDomain(TopicDomain):
    """An ordering domain without sockets, other members or readers."""

    def __init__(self, order: Order, name: str, clock: GroupClock) -> None:
        me = ProcessId(0)
        matching = Matching(me, [name], group="", send=_send_nothing)
        super().__init__(order, me, [name], clock, matching)
        self.transfers = Transfers(me, matching, _send_nothing)

    def write_envelopes(
        self, outlet: Outlet, envelopes: Sequence[Envelope], lifetime_ns: int | None = None
    ) -> list[tuple[Written, int]]:
        """Send no message."""
        return []

    async def drain(self, outlet: Outlet | None = None) -> None:
        """Return at once."""

    async def sent(self) -> None:
        """Return at once."""

    def trace(self, *_: Any, **__: Any) -> None:
        """Do nothing."""

    def trace_gone(self, member: ProcessId) -> None:
        """Do nothing."""

    def flush_trace(self) -> None:
        """Do nothing."""

    async def close(self, linger_s: float) -> None:
        """Do nothing."""


def _send_nothing(member: ProcessId, data: bytes) -> None:
    """Discard a control message, because there is no member to send it to."""
