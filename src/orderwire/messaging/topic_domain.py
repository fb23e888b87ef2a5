"""The base class of a participant's ordering domains, independent of their transport."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from orderwire.base import ProcessId
from orderwire.messaging.bursts.sending import Coalescer
from orderwire.messaging.flow.flushing import MemberLosses, report_losses
from orderwire.messaging.matching import Matching
from orderwire.messaging.qos import DeltaCausal, Order, Published
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.order_keys import order_name
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Counters, Written
from orderwire.messaging.transient.history import TransientHistory
from orderwire.messaging.writer import Writer
from orderwire.net.clock import GroupClock
from orderwire.records.past import Past
from orderwire.records.samples import Envelope
from orderwire.trace.log_progress import LogProgress

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)


class TopicDomain(ABC):
    """The state that a participant's topics with equal orders share."""

    tells_changes = False
    """Whether membership changes have a position in the order, and are reported to readers."""
    coalescer: Coalescer | None = None
    """Takes single writes. Without it, they go through `write_envelopes`."""

    def __init__(
        self,
        order: Order,
        me: ProcessId,
        members: Sequence[str],
        clock: GroupClock,
        matching: Matching,
    ) -> None:
        """Create a domain without endpoints. `members` are the names by id."""
        self.order = order
        self.key = order.key
        self.members = members
        self.clock = clock
        self.matching = matching
        self.readers: dict[Reader, None] = {}
        self.writers: dict[Writer, None] = {}
        self.histories: dict[int, TransientHistory] = {}
        """The open writers' histories, by id."""
        self.lost = ""
        """Why this domain has lost writers, readers or writes, until it gets a new endpoint."""
        self.past = Past()
        """The persistent samples that precede this participant's next write."""
        self.streams: list[Callable[[int], LogProgress | None]] = []
        """`Stream.progress` of each traced persistent stream."""
        self.causal = isinstance(order, DeltaCausal | Published)
        """Whether received samples belong to `past`, besides written ones."""
        self.call_soon: Callable[[Callable[[], None]], object] = (
            asyncio.get_running_loop().call_soon
        )
        """Schedules a reader's callback."""
        self._me = me
        self._excused: Counter[str] = Counter()
        self._counters = Counters()
        self._holes_found = 0

    @property
    def counters(self) -> Counters:
        """The current counters."""
        return self._counters

    def excused(self) -> Counter[str]:
        """Return the part of each counter that only concerns readers that recover by themselves."""
        return self._excused

    @property
    def has_timestamps(self) -> bool:
        """Whether the group time is in use, and so must not go back."""
        return self._counters.written > 0

    def _log_progress(self) -> list[LogProgress]:
        return [each for progress in self.streams if (each := progress(self._counters.unclaimed))]

    def clock_stepped(self, by_ns: int) -> None:  # noqa: B027
        """Follow a step of the group time, if the order has timers on it."""

    def peer_changed(self, peer: ProcessId, reachable: bool) -> None:  # noqa: B027
        """React to a peer that connected or disconnected, if the order depends on that."""

    def unready(self) -> str:
        """Return why this domain cannot deliver messages now, or an empty string."""
        return ""

    @property
    def hint(self) -> str:
        """Why a topic may have no readers."""
        return f"check that the readers request the same order, {order_name(self.key)}"

    def write(self, outlet: Outlet, data: bytes, lifetime_ns: int | None = None) -> Written | None:
        """`write_envelopes` for one plain payload."""
        sent = self.write_envelopes(outlet, (Envelope(data),), lifetime_ns)
        return sent[0][0] if sent else None

    def write_many(
        self,
        outlet: Outlet,
        data: Sequence[bytes],
        lengths: Sequence[int],
        lifetime_ns: int | None = None,
    ) -> list[Written]:
        """`write_envelopes` for plain payloads."""
        envelopes = [Envelope(bytes(each)) for each in data]
        return [written for written, _ in self.write_envelopes(outlet, envelopes, lifetime_ns)]

    @abstractmethod
    def write_envelopes(
        self, outlet: Outlet, envelopes: Sequence[Envelope], lifetime_ns: int | None = None
    ) -> list[tuple[Written, int]]:
        """Send samples in as few messages as hold them; return each with its sample count.

        `lifetime_ns` replaces the order's. Raises LocalProtocolError.
        """

    def count_unread(self, outlet: Outlet, samples: int) -> None:
        """Count a write that has no destination, in place of `write_envelopes`."""
        self._counters.unread += 1
        outlet.samples += samples

    @abstractmethod
    async def drain(self, outlet: Outlet | None = None) -> None:
        """Wait for space in the send buffers."""

    @abstractmethod
    async def sent(self) -> None:
        """Wait until no written message is in flight."""

    async def sent_to(self, members: int) -> None:
        """Wait until nothing is in flight to the members in this bit mask."""
        await self.sent()

    async def flush(self, timeout_s: float | None, *, strict: bool = False) -> dict[str, int]:
        """Await `sent`, then report the losses as `Writer.flush` does."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.sent()
        except TimeoutError:
            raise TimeoutError(f"after {timeout_s} s, {self.unacknowledged}") from None
        return report_losses([self.take_losses()], strict)

    @property
    def unacknowledged(self) -> str:
        """Describe what `sent` waits for."""
        return f"messages written in {self.order.label} are still unacknowledged"

    def take_losses(self) -> MemberLosses:
        """Return the samples that have missed a destination since the last call."""
        return MemberLosses(Counter(), Counter())

    def incarnation_of(self, member: ProcessId) -> int:
        """Return the `Sample.incarnation` of a member's next samples, or 0 if it is unknown."""
        return self.matching.incarnations.get(member, 0)

    def has_ended(self, incarnation: int) -> bool:
        """Return whether the member with this `Sample.incarnation` has left or restarted."""
        return incarnation not in self.matching.incarnations.values()

    def _log_hole(self, name: str, samples: int) -> None:
        """Log the first hole that no layer has explained, and ever fewer of the following ones."""
        self._holes_found += 1
        if self._holes_found.bit_count() == 1:
            _LOG.warning(
                "%d samples from %s are missing in %s; the next sample reports them in "
                "dropped_before",
                samples,
                name,
                self.order.label,
            )

    def overtaking_stamps(self) -> dict[int, int]:
        """Return each incarnation's newest delivered timestamp, if older samples may follow."""
        return {}

    def add_reader(self, reader: Reader) -> None:
        """Match a new reader."""
        self.readers[reader] = None
        self.matching.add_reader(reader, reader.durability, reader.asks_start)

    def forget_reader(self, reader: Reader) -> None:
        """Remove a closed reader."""
        self.readers.pop(reader, None)

    @abstractmethod
    def trace(
        self, run: str, sink: "Sink", *, one_clock: bool, timer_slack_ns: int, found: bool
    ) -> None:
        """Start tracing as the run `run/domain`.

        `found`: membership comes from discovery, so some ids may be unused.
        """

    @abstractmethod
    def trace_gone(self, member: ProcessId) -> None:
        """Record that a member was killed, which it cannot record itself."""

    @abstractmethod
    def flush_trace(self) -> None:
        """Write buffered trace events to the sink."""

    @abstractmethod
    async def close(self, linger_s: float) -> None:
        """Close the domain and its trace, waiting up to `linger_s` for messages in flight."""
