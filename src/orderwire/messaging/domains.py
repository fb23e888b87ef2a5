"""The ordering domains of one participant, each of them opened by its first writer or reader."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import msgspec

from orderwire.base import LocalProtocolError, ProcessId
from orderwire.messaging.clocks import Clocks
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.trace import DISCOVERY_RUN
from orderwire.messaging.domain import ChannelDomain, channel_number
from orderwire.messaging.inputs import InputRecorder
from orderwire.messaging.matching import Matching
from orderwire.messaging.members import GroupMembers
from orderwire.messaging.qos import Order, SelectiveTotal
from orderwire.messaging.quiet import Quiet
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.total.durable.log_access import LogAccess
from orderwire.messaging.total.group_domain import GroupDomain
from orderwire.messaging.total.hub.links import HubLinks
from orderwire.messaging.total.joining import TotalPlace
from orderwire.messaging.total.voting import VotingGroups
from orderwire.messaging.tracing import Trace
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.spool.upload.brokers import Brokers
from orderwire.trace.errors import TraceError

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)


class Surroundings(msgspec.Struct, frozen=True, kw_only=True):
    """What the domains of a participant share."""

    me: ProcessId
    name: str
    members: GroupMembers | Discovering
    endpoint: Endpoint
    matching: Matching
    quiet: Quiet
    inputs: InputRecorder | None
    trace: Trace | None
    sink: "Sink | None"
    zookeeper: str | None
    access: ZookeeperAccess | None
    insecure: bool
    out: Callable[[str], None]
    """Called with the reason when this participant loses its membership of a total-order group."""
    clocks: Clocks | None = None
    voting: VotingGroups | None = None
    brokers: Brokers | None = None
    links: HubLinks | None = None


class Domains:
    """Domains by key."""

    def __init__(self, around: Surroundings) -> None:
        self._around = around
        self._clocks = around.clocks or Clocks(around.endpoint, around.members.names)
        self._domains: dict[str, TopicDomain] = {}

    def __getitem__(self, key: str) -> TopicDomain:
        return self._domains[key]

    def get(self, key: str) -> TopicDomain | None:
        """Return the domain with this key, if it was opened."""
        return self._domains.get(key)

    def __iter__(self) -> Iterator[TopicDomain]:
        return iter(self.current())

    def use_zookeeper(self, zookeeper: str | None, access: ZookeeperAccess | None) -> None:
        """Give later domains an ensemble that was unknown at first."""
        self._around = msgspec.structs.replace(self._around, zookeeper=zookeeper, access=access)

    def seal(self) -> None:
        """Submit the open bursts, and report the samples that local readers have missed."""
        for domain in self.current():
            if isinstance(domain, ChannelDomain):
                domain.seal()

    def renumber(self, me: ProcessId) -> None:
        """Continue under another member id, before there is any peer and after `seal`."""
        self._around = msgspec.structs.replace(self._around, me=me)
        for domain in self.current():
            if isinstance(domain, ChannelDomain):
                domain.renumber(me)
                self._trace(domain)
            elif isinstance(domain, GroupDomain):
                domain.renumber(me)

    def current(self) -> list[TopicDomain]:
        """Return all domains."""
        return list(self._domains.values())

    def of(self, order: Order) -> TopicDomain:
        """Return the domain of this order, opened if need be.  Raises LocalProtocolError."""
        domain = self._domains.get(order.key)
        if domain is not None and isinstance(order, SelectiveTotal) and domain.order != order:
            raise LocalProtocolError(
                f"this participant already joined group {order.group!r} as {domain.order!r} and "
                f"cannot also join it as {order!r}"
            )
        if isinstance(domain, GroupDomain):
            domain.reopen()
        if domain is None:
            domain = self._open(order)
            self._domains[order.key] = domain
            self._trace(domain)
            self._clocks.add(domain, order.lifetime_ns)
        return domain

    def _open(self, order: Order) -> TopicDomain:
        around = self._around
        if order.label == DISCOVERY_RUN and isinstance(around.members, Discovering):
            raise LocalProtocolError(
                f"domain={DISCOVERY_RUN!r} is reserved for the discovery trace; give the ordering "
                "domain another name"
            )
        if isinstance(order, SelectiveTotal):
            return self._open_total(order)
        for other in self._domains:
            if channel_number(other) == channel_number(order.key):
                raise LocalProtocolError(
                    f"{order.key} and {other} hash to the same channel; give one of them another "
                    "domain='…'"
                )
        if order.quiet_ns:
            around.quiet.begin(order.key, order.quiet_ns)
        return ChannelDomain(
            order,
            around.me,
            around.members.names,
            around.endpoint,
            around.matching,
            around.inputs,
            self._clocks,
        )

    def _open_total(self, order: SelectiveTotal) -> GroupDomain:
        # Only the participants that use total order pay for these modules.
        from orderwire.messaging.total.domain import TotalDomain
        from orderwire.messaging.total.hub.domain import VoterDomain

        around = self._around
        for other in self._domains.values():
            if isinstance(other, GroupDomain) and other.order.group == order.group:
                raise LocalProtocolError(
                    f"this participant already joined group {order.group!r} with another delivery "
                    "mode or other voters; use the same ones or another group='…'"
                )
        if around.inputs is not None:
            raise LocalProtocolError(
                "record= is not supported with SelectiveTotal; remove record= or use another order"
            )
        place = TotalPlace(
            name=around.name,
            participants=around.members.group,
            host=around.endpoint.address[0],
            zookeeper=around.zookeeper,
            access=around.access,
            insecure=around.insecure,
            credentials=around.endpoint.connections.credentials,
            listed=isinstance(around.members, GroupMembers),
            voting=around.voting,
            links=around.links,
        )
        return (VoterDomain if order.voters else TotalDomain)(
            order,
            around.me,
            around.members.names,
            self._clocks.clock,
            around.matching,
            place,
            around.out,
            None if around.brokers is None else LogAccess(around.brokers, self._clocks.wall_time),
        )

    def _trace(self, domain: TopicDomain) -> None:
        around = self._around
        if around.trace is not None and around.sink is not None:
            domain.trace(
                around.trace.run,
                around.sink,
                one_clock=around.members.on_one_machine,
                timer_slack_ns=around.trace.timer_slack_ns,
                found=isinstance(around.members, Discovering),
            )

    async def sent(self) -> None:
        """Wait until no message is in flight. Raises LocalProtocolError after an exclusion."""
        for domain in self.current():
            await domain.sent()

    async def settle(self) -> None:
        """Like `sent`, but skip domains that have lost their membership, and only log errors."""
        for domain in self.current():
            if not domain.lost:
                try:
                    await domain.sent()
                except LocalProtocolError as error:
                    _LOG.warning("%s", error)

    async def close(self, linger_s: float) -> None:
        """Close all domains, waiting up to `linger_s` for messages in flight."""
        failed = await asyncio.gather(
            *(domain.close(linger_s) for domain in self), return_exceptions=True
        )
        for error in failed:
            if isinstance(error, BaseException):
                raise error

    def flush_traces(self) -> None:
        """Write buffered trace events to the sink."""
        try:
            for domain in self:
                domain.flush_trace()
            if isinstance(self._around.members, Discovering):
                self._around.members.flush_trace()
        except (TraceError, OSError) as error:
            _LOG.error("%s", error)  # and again, as an exception, when the participant is closed
