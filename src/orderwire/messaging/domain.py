"""One ordering domain of one participant: a core on a channel, between writers and readers."""

import logging
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, assert_never, cast

import msgspec

from orderwire.base import (
    NS_PER_S,
    Destinations,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    members_of,
)
from orderwire.messaging.bursts.holes import NUMBER_MASK, HoleCheck
from orderwire.messaging.bursts.lone import LoneReceiver, LoneSender
from orderwire.messaging.bursts.receiving import (
    BurstDelivery,
    ByName,
    ByNumber,
    route_of,
    samples_of,
)
from orderwire.messaging.bursts.sending import Coalescer
from orderwire.messaging.causal.core import bursts
from orderwire.messaging.causal.core.catalog import algorithm
from orderwire.messaging.causal.core.pdu import (
    Burst,
    Bursting,
    Delivered,
    Discarded,
    DiscardReason,
    Lost,
    Multicast,
    OrderingCommand,
    OrderingIndication,
    Reachable,
    Restarted,
    Sent,
)
from orderwire.messaging.causal.core.prediction.base import Predictor
from orderwire.messaging.causal.core.prediction.cores import predictor_for
from orderwire.messaging.causal.core.recovery import Recovering, create_core
from orderwire.messaging.causal.core.unordered import UnorderedCore
from orderwire.messaging.clocks import Clocks
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.flow.backpressure import Backpressure
from orderwire.messaging.flow.flushing import MemberLosses
from orderwire.messaging.flow.gaps import SkipTotals, WritingMember
from orderwire.messaging.flow.holding import Holding
from orderwire.messaging.flow.pace import TIMED_BYTES
from orderwire.messaging.inputs import InputRecorder
from orderwire.messaging.lifetimes import handed_over_within_ns
from orderwire.messaging.matching import Matching
from orderwire.messaging.persistent.meta import observe
from orderwire.messaging.qos import Order
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.declared_schemas import Postponed, UndeclaredError
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.routing.route_table import Route, Routes
from orderwire.messaging.routing.senders import Former, Senders
from orderwire.messaging.routing.skips import Skips
from orderwire.messaging.samples import Counters, Sample, Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.transient.reader import TransientReader
from orderwire.messaging.transport.channel import Channel
from orderwire.messaging.transport.congestion import NEVER
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.transport.host import ChannelHost
from orderwire.messaging.transport.packet import LARGE_BYTES, Gathered
from orderwire.records.samples import Envelope
from orderwire.trace.discovery_events import DiscoveryTimeline
from orderwire.trace.errors import TraceError
from orderwire.trace.events import RunSettings

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink
    from orderwire.trace.writer import Tracer

_LOG = logging.getLogger(__name__)

CHANNELS = 65_521
"""Modulus of the hash from a domain's key to its channel: the largest 16-bit prime."""

RECOVERY_NS = NS_PER_S // 2
"""Interval at which causal order without a lifetime checks for lost dependencies."""

CONTROL_BYTES = 512
"""The part of a PDU that a burst leaves for control information; an eighth of a small one."""

SAMPLE_NS = 250
"""Time that each delivered sample takes from the socket's turn.

Samples arrive much faster than they are consumed. Left in the socket, they slow their writer down.
"""
CROWDED_SAMPLE_NS = 10_000
"""Replaces `SAMPLE_NS` for a lagging reader."""


def channel_number(key: str) -> int:
    """Return the channel of the domain with this key: the same number at every member."""
    return zlib.crc32(key.encode()) % CHANNELS


class ChannelDomain(TopicDomain):
    """An ordering domain that runs its core on a channel of the data transport."""

    def __init__(
        self,
        order: Order,
        me: ProcessId,
        members: Sequence[str],
        endpoint: Endpoint,
        matching: Matching,
        inputs: InputRecorder | None = None,
        clocks: Clocks | None = None,
    ) -> None:
        self._clocks = clocks = clocks or Clocks(endpoint, members)
        super().__init__(order, me, members, clocks.clock, matching)
        self.call_soon = endpoint.call_soon
        self._session = endpoint.session
        self._shorten_drain = endpoint.shorten_drain
        self._sent: Sent | None = None
        self._writing = b""
        """The payload that is being submitted."""
        self._failure: LocalProtocolError | None = None
        """Why a burst could not be sent, until that is raised to the application."""
        self._lifetime_ns = order.delivery_ns
        self._writing_lifetime_ns: int | None = None
        self._routes: Routes = matching.routes.setdefault(self.key, {})
        self._senders = Senders(members, self._routes)
        self._postponed = Postponed(self._deliver, order.lifetime_ns)
        self._tracer: Tracer | None = None
        self._inputs = inputs
        self._predicts = endpoint.predicts and inputs is None
        self.channel: Channel = endpoint.channel(channel_number(self.key), order.delivery_ns)
        self._holding = holding = Holding(self.channel, me, members, self._routes, self.causal)
        self._backpressure = Backpressure(self.channel, me, members, clocks.clock.now, holding)
        matching.absences[self.key] = self._backpressure
        matching.starts.skips[self.key] = Skips(lambda: self.counters.written)
        self._skip_totals = SkipTotals()
        self.holes = HoleCheck(self.channel.lanes, self.call_soon, self._is_idle, self._hole_found)
        self._unsent: dict[ProcessId, tuple[int, int]] = {}
        """The links' `dropped` and `unconfirmed` when `excused` last looked."""
        self.channel.on_missed = self._lost_in_transit
        self.channel.on_skipped = self._skipped_by
        self.channel.is_in_use = matching.shares_topics
        self.channel.on_failed = self._peer_failed
        self.coalescer = self._bursts = Coalescer(
            self,
            self.channel,
            upcoming=None,
            clock=clocks.clock,
            lifetime_ns=self._lifetime_ns,
            me=me,
        )
        self._bursts.mixes = True
        self._former_host: ChannelHost[OrderingCommand, Any, OrderingIndication] | None = None
        matching.on_reset.append(self._end_sender)
        self._start_core()

    def _start_core(self) -> None:
        order = self.order
        me = self._me
        inputs = self._inputs
        clocks = self._clocks
        entry = algorithm(order.algorithm)
        settings = order.settings(len(self.members))
        settings = msgspec.structs.replace(settings, recovery_ns=RECOVERY_NS)
        if order.delivery_ns is None and order.algorithm != "unordered":
            self.channel.limit_lead(settings.waiting_messages_max // 8)
        self._core = core = create_core(entry, me, settings)
        self._unordered = core if isinstance(core, UnorderedCore) else None
        self._recovers = isinstance(core, Recovering)
        if isinstance(core, Recovering):
            core.on_skip = self._skipped
        # A bounded tag may hold a PDU until its deadline, which is that of a burst's last message.
        self._coalesces = entry.bursts and settings.tag_bytes_max is None
        self._gathers = entry.bursts and inputs is None
        self._bursts.use_core(cast(Bursting, core).upcoming if self._coalesces else None, me)
        self._host: ChannelHost[OrderingCommand, Any, OrderingIndication] = ChannelHost(
            core,
            entry.codec(me, settings),
            self.channel,
            clocks.clock,
            self._on_indication,
            lost=self._lost,
            restarted=self._restarted,
            catch_up=clocks.catch_up,
            before_input=self._bursts.before_input,
            record=None
            if inputs is None
            else inputs.open(order.label, order.algorithm, me, settings),
        )
        self._opened_at = self._traced_at = self._host.now
        self._lone_sender: LoneSender | None = None
        self._lone_receiver: LoneReceiver | None = None
        predictor = predictor_for(core, me, settings)
        if predictor is not None and self._predicts:
            self._predict_with(predictor)

    def seal(self) -> None:
        """Submit the open burst, and report all gaps that are still open."""
        self._bursts.seal()
        self._backpressure.report()

    def renumber(self, me: ProcessId) -> None:
        """Continue with a new core for this id and the present `members`. Ends the trace.

        Only for a sealed domain that has never had a peer. Message numbers start again.
        """
        if self._tracer is not None and self._tracer.events > 1:
            self._tracer.close(max(self._traced_at, self.clock.now()), self.members[me])
        self._tracer = self._bursts.lone_sender = None
        if self._coalesces:
            self._host.close()
        else:  # its core may hold messages for local readers until their deadline
            self._former_host = self._host
            self._host._on_indication = lambda indication: self._on_indication(
                msgspec.structs.replace(cast(Delivered, indication), source=me)
            )
        self._me = me
        self._holding.renumber(me)
        self._backpressure.renumber(me)
        earlier = self.counters.written
        self.matching.starts.skips[self.key].restart(lambda: self.counters.written - earlier)
        self._senders = Senders(self.members, self._routes)
        self._start_core()

    def _predict_with(self, predictor: Predictor) -> None:
        self._lone_sender = LoneSender(
            predictor, self._host, self.channel, self._holding, self._counters
        )
        self._lone_receiver = LoneReceiver(
            predictor,
            self._host,
            self,
            self._routes,
            self._postponed.bursts,
            self._holding,
            self._route_by_name,
            self._observe if self.causal else None,
        )
        self._bursts.lone_sender = self._lone_sender
        self.channel.on_pdu = self._lone_receiver.on_pdu

    def _observe(self, samples: Sequence[Sample]) -> None:
        observe(self.past, samples)  # a `Recorder` replaces `past`

    @property
    def predicted(self) -> int:
        """The PDUs that were sent or received by header prediction."""
        return sum(each.predicted for each in (self._lone_sender, self._lone_receiver) if each)

    def _deliver_fully_until(self, arrived: int) -> None:
        if (receiver := self._lone_receiver) is not None:
            receiver.direct_after = max(receiver.direct_after, arrived)

    def incarnation_of(self, member: ProcessId) -> int:
        """Return the session of a member's link. It changes before `Matching` learns of it."""
        return self._session if member == self._me else self.channel.session_of(member)

    def _end_sender(self, member: ProcessId, incarnation: int | None = None) -> None:
        self._senders.end(member, incarnation or self.incarnation_of(member), self._host.now)
        self._deliver_fully_until(self._host.now)

    def trace(
        self, run: str, sink: "Sink", *, one_clock: bool, timer_slack_ns: int, found: bool
    ) -> None:
        """Start tracing as the run `run/domain`.

        `found`: membership comes from discovery, so some ids may be unused.
        """
        from orderwire.trace.writer import Tracer  # imports Arrow

        settings = RunSettings(
            algorithm=self.order.algorithm,
            members=len(self.members),
            lifetime_ns=self.order.delivery_ns,
            epsilon_ns=self.order.epsilon_ns,
            clock="shared" if one_clock else "local",
            timer_slack_ns=timer_slack_ns,
            open=True if found else msgspec.UNSET,
        )
        self._start_trace = partial(Tracer, f"{run}/{self.order.label}", self._me, sink, settings)
        self._tracer = self._start_trace(self.clock.now())
        self._bursts.mixes = False  # the audit expects a message to wait only for its own causes
        self._deliver_fully_until(NEVER)
        if self._lone_sender is not None:
            self._lone_sender.trace = self._account
        self._traced_at = max(self._traced_at, self.clock.now())

    @property
    def has_timestamps(self) -> bool:
        """Whether the core has been given the group time."""
        self._bursts.seal()
        return self._host.now != self._opened_at

    def clock_stepped(self, by_ns: int) -> None:
        """Follow a step of the group time. An unused domain restarts on the first peer's time."""
        self._bursts.seal()
        if self._clocks.has_synced or self.has_timestamps:
            self._host.clock_stepped(by_ns)
            return
        self._opened_at = self._traced_at = self._host.now = self.clock.now()
        self._senders = Senders(self.members, self._routes)
        if self._lone_receiver is not None and self._tracer is None:
            self._lone_receiver.direct_after = 0
        if self._tracer is not None and self._tracer.events == 1:
            self._tracer = self._start_trace(self._opened_at)

    def peer_changed(self, peer: ProcessId, reachable: bool) -> None:
        """Notify a core that recovers from outages, and flush the trace for a new peer.

        The time of START is final by then. Without that event, an audit would attribute this
        member's messages to the id's previous owner.
        """
        if reachable and self._tracer is not None:
            try:
                self._tracer.flush()
            except (TraceError, OSError) as error:
                _LOG.error("%s", error)
        if self._recovers and not self.channel.awaits(peer):
            self._bursts.seal()
            self._host.submit(Reachable(peer, reachable), begun=True)

    def overtaking_stamps(self) -> dict[int, int]:
        """See `TopicDomain`."""
        newest = {} if self._unordered is None else self._unordered.newest_stamps()
        return {self.incarnation_of(ProcessId(source)): stamp for source, stamp in newest.items()}

    def _peer_failed(self, peer: ProcessId) -> None:
        self.matching.failed(peer, self.key)
        self.peer_changed(peer, reachable=False)

    def add_reader(self, reader: Reader) -> None:
        """Match a new reader."""
        self._holding.add(reader)
        super().add_reader(reader)

    def forget_reader(self, reader: Reader) -> None:
        """Remove a closed reader."""
        super().forget_reader(reader)
        self._holding.remove(reader)

    def _restarted(self, member: ProcessId) -> OrderingCommand:
        self._end_sender(member, self.channel.lanes[member].link.former[-1])
        return Restarted(member)

    def _skipped(self, source: ProcessId) -> None:
        _LOG.warning(
            "messages from %s were lost in an outage or restart; %s continues without them",
            self.members[source],
            self.order.label,
        )

    @property
    def counters(self) -> Counters:
        """The current counters, including those of the links."""
        counters = self._counters
        links = [self.channel.counters(peer) for peer in self.channel.peers]
        counters.lost = sum(link.lost_samples for link in links) + self._skip_totals.samples
        counters.lost += self.holes.samples
        counters.unsent = sum(link.dropped for link in links) + self._backpressure.skipped
        counters.unconfirmed = sum(link.unconfirmed for link in links) + self._backpressure.failed
        counters.retransmitted = sum(link.retransmitted for link in links)
        pdus = sum(self._host.malformed.values())
        counters = msgspec.structs.replace(counters, malformed=counters.malformed + pdus)
        self._bursts.count_open(counters)
        return counters

    def excused(self) -> Counter[str]:
        """Return the part of each counter that only concerns readers that recover by themselves.

        It also includes the messages that did not reach members that have read only persistent
        topics.
        """
        matching = self.matching
        for peer in self.channel.peers if self.key in matching.logged_domains else ():
            link = self.channel.counters(peer)
            (dropped, unconfirmed) = self._unsent.get(peer, (0, 0))
            if (link.dropped, link.unconfirmed) != (dropped, unconfirmed):
                self._unsent[peer] = link.dropped, link.unconfirmed
                if not (matching.sent_live[self.key][peer] or matching.count_sent(self.key)[peer]):
                    self._excused["unsent"] += link.dropped - dropped
                    self._excused["unconfirmed"] += link.unconfirmed - unconfirmed
        return self._excused

    def write_envelopes(
        self, outlet: Outlet, envelopes: Sequence[Envelope], lifetime_ns: int | None = None
    ) -> list[tuple[Written, int]]:
        """Send samples in as few messages as hold them; return each with its sample count."""
        return self._bursts.write_many(outlet, envelopes, lifetime_ns)

    def admit(self, outlet: Outlet, size: int, samples: int) -> Destinations:
        """Count samples of up to `size` bytes and return their destinations, or raise."""
        if self._failure is not None:
            self._raise_failure()
        destinations = outlet.destinations
        if not destinations:
            self._counters.unread += 1
        elif self.channel.full or self._holding.full or size * samples > TIMED_BYTES:
            destinations = self._backpressure.admit(outlet, size, samples)
        outlet.samples += samples
        return destinations

    def burst_bytes(self, destinations: Destinations, lifetime_ns: int | None) -> int:
        """Return how large a burst to these members should be."""
        fit = self.channel.burst_bytes(destinations, lifetime_ns) or LARGE_BYTES
        return fit - min(CONTROL_BYTES, fit // 8)

    def submit(
        self,
        parts: list[bytes | memoryview],
        destinations: Destinations,
        counts: tuple[int, int, int],
        times: tuple[Instant, Instant],
        lifetime_ns: int | None,
        at_once: bool,
    ) -> Sent:
        """Order and send a burst; see `Carrier`."""
        messages, samples, data_bytes = counts
        audiences = self._bursts.audiences
        size = data_bytes if samples > 1 else sum(map(len, parts))
        if size > LARGE_BYTES and self._gathers and self._coalesces and audiences is None:
            payload: bytes = self._gather(parts, destinations, samples)
        else:
            payload = b"".join(parts)
        command: OrderingCommand
        if messages == 1:
            command = Multicast(payload, destinations, lifetime_ns)
        else:
            command = Burst(payload, destinations, messages, times[1])
        copies = None
        if audiences is not None:
            copies = bursts.divide(payload, times[1], audiences, destinations)
        self._writing = payload
        self._writing_lifetime_ns = lifetime_ns
        try:
            self._host.submit(
                command,
                begun=True,
                lifetime_ns=lifetime_ns,
                now=times[0],
                samples=samples,
                at_once=at_once,
                copies=copies,
            )
        finally:
            sent = self._sent
            self._sent = None
            self._writing = b""
        assert sent is not None, "the core did not say what it sent"
        counters = self._counters
        counters.written += messages
        counters.copies += self._bursts.copies
        counters.payload_bytes += data_bytes
        return sent

    def _gather(self, parts: list[bytes | memoryview], to: Destinations, samples: int) -> Gathered:
        """Return a large payload that is not copied again for each destination."""
        if samples > 1:
            return Gathered(b"", b"".join(parts))
        front = b"".join(parts[:-1])
        data = parts[-1]
        shared = self.channel.share(front, data, to)
        return Gathered(front, bytes(data)) if shared is None else Gathered(b"", shared)

    def failed(self, destinations: Destinations, samples: int, error: Exception) -> None:
        """Make the next call raise, because the writes of this burst have already returned."""
        self._backpressure.fail(members_of(destinations & ~(1 << self._me)), samples)
        self._failure = LocalProtocolError(
            f"{samples} messages written earlier in {self.order.label} could not be sent: {error}"
        )
        self._failure.__cause__ = error
        self._bursts.lone_sender = None  # it would bypass `admit`
        _LOG.error("%s", self._failure)

    def deliver_own(self, outlet: Outlet, envelopes: Sequence[Envelope], written: Written) -> None:
        """Pass a message to this participant's readers, ahead of its burst."""
        self._counters.delivered += 1
        me = self._me
        stamp = written.stamp
        route = route_of(outlet.prefix, me, self._routes.get(me, {}).get, self._route_by_name)
        if route is None:
            self._counters.unclaimed += 1
            return
        now = max(stamp, self.clock.now())
        samples = samples_of(
            envelopes,
            route[0],
            self.members[me],
            self._session,
            written.number,
            stamp,
            now,
            now,
            outlet.schema,
        )
        if self.causal and envelopes[0].meta is not None:
            observe(self.past, samples)
        for reader in route[1]:
            reader.put(samples)
            if self._holding.readers:
                self._holding.delivered(reader, me)

    def _raise_failure(self) -> None:
        if self._failure is not None:
            failure = self._failure
            self._failure = None
            self._bursts.lone_sender = None if self._host.closed else self._lone_sender
            raise failure

    async def drain(self, outlet: Outlet | None = None) -> None:
        """Wait for space in the send buffers."""
        self._raise_failure()
        if self._holding.full and outlet is not None:
            await self._holding.wait(outlet)
        await self.channel.drain(
            waits=None if outlet is None else partial(self._backpressure.waits, outlet),
            held=self._bursts.held_bytes(),
        )

    async def sent(self) -> None:
        """Wait until no written message is in flight."""
        await self.sent_to(-1)

    async def sent_to(self, members: int) -> None:
        """Wait until nothing is in flight to the members in this bit mask."""
        self._bursts.seal()
        self._raise_failure()
        self._backpressure.report()
        channel = self.channel
        await channel.drain(
            empty=True, waits=lambda: any(members >> peer & 1 for peer in channel.busy_peers)
        )

    @property
    def unacknowledged(self) -> str:
        """Describe what `sent` waits for."""
        names = ", ".join(self.members[peer] for peer in self.channel.busy_peers)
        return f"{super().unacknowledged} by {names}" if names else super().unacknowledged

    def take_losses(self) -> MemberLosses:
        """Return the samples that have missed a destination since the last call."""
        if self.key not in self.matching.logged_domains:
            return self._backpressure.take_losses()
        self._bursts.seal()
        return self._backpressure.take_losses(self.matching.count_sent(self.key))

    def trace_gone(self, member: ProcessId) -> None:
        """Record that a member was killed, which it cannot record itself."""
        if self._tracer is not None:
            self._traced_at = max(self._traced_at, self.clock.now())
            DiscoveryTimeline.on(self._tracer).gone(self._traced_at, process=member)

    def flush_trace(self) -> None:
        """Write buffered trace events to the sink."""
        # The audit orders incarnations by their START events, so those wait for the group time.
        if self._tracer is not None and (self._clocks.has_synced or self._tracer.events > 1):
            self._trace_log(self._tracer)
            self._tracer.flush()

    def _trace_log(self, tracer: "Tracer") -> None:
        for progress in self._log_progress():
            self._bursts.seal()  # the sends come first
            self._traced_at = max(self._traced_at, self.clock.now())
            tracer.log_progress(self._traced_at, progress)

    async def close(self, linger_s: float) -> None:
        """Stop the core and end the trace."""
        self._bursts.seal()
        self._bursts.lone_sender = None
        self._host.close()
        if self._former_host is not None:
            self._former_host.close()
        self._holding.close()
        self._postponed.retry(wait=False)
        if self._tracer is not None:
            self._trace_log(self._tracer)
            self._tracer.close(max(self._traced_at, self.clock.now()), self.members[self._me])

    # Indications of the core.

    def _on_indication(self, indication: OrderingIndication) -> None:
        try:
            if isinstance(indication, Delivered):
                if self._postponed.bursts:
                    self._postponed.add(indication)
                else:
                    self._delivered(indication)
            elif isinstance(indication, Sent):
                self._sent = indication
                self._counters.control_bytes += indication.control_bytes
                if self._tracer is not None:
                    self._account(indication, self._writing)
            else:
                # Only cores with one message per PDU discard one that has been waiting.
                payload = getattr(self._host.receiving, "payload", b"")
                received = len(payload) == indication.payload_bytes > 0
                self._account(indication, payload if received else None)
        except UndeclaredError:
            self._postponed.add(cast(Delivered, indication))
        except RemoteProtocolError:
            self._counters.malformed += 1

    def _deliver(self, postponed: Delivered) -> None:
        try:
            self._delivered(postponed)
        except RemoteProtocolError:
            self._counters.malformed += 1

    def _delivered(self, burst: Delivered) -> None:
        source = burst.source
        lifetime_ns = self._lifetime_ns
        if source == self._me and self._coalesces:  # `deliver_own` has served the readers
            if self._tracer is not None:
                self._account(burst, burst.payload)
            return
        name = self.members[source]
        incarnation = self.incarnation_of(source)
        by_number: ByNumber = self._routes.get(source, {}).get
        by_name: ByName = self._route_by_name
        if (former := self._senders.former(source, burst.arrived)) is not None:
            name = former.name
            incarnation = former.incarnation
            by_number = former.route
            by_name = partial(self._former_route_by_name, former)
        delivery = BurstDelivery(
            burst,
            name,
            incarnation,
            max(self._host.now, self._traced_at),
            None if burst.lifetime_ns is None else handed_over_within_ns(burst.lifetime_ns),
            0 if lifetime_ns is None else min(burst.stamp, burst.arrived - lifetime_ns),
            by_number,
            by_name,
        )
        if delivery.late or self._tracer is not None:
            self._account(burst, burst.payload)
        self._counters.delivered += delivery.delivered
        self._counters.unclaimed += delivery.unclaimed
        if delivery.labelled and self.causal:
            observe(self.past, delivery.labelled)
        if source != self._me:
            if delivery.unrouted:
                self._account_unrouted(source, delivery.unrouted, is_former=former is not None)
            if entering := delivery.entering:
                number = burst.number & NUMBER_MASK
                self.holes.enter(source, entering, number, delivery.numbers, burst.stamp)
        cost_ns = 0
        for reader, samples in delivery.samples.items():
            if samples:
                reader.put(samples)
                if self._holding.readers:
                    self._holding.delivered(reader, source)
                crowded = len(samples) > 1 and getattr(reader, "crowded", False)
                cost_ns += len(samples) * (CROWDED_SAMPLE_NS if crowded else SAMPLE_NS)
        self._shorten_drain(cost_ns)

    def _account_unrouted(
        self, source: ProcessId, unrouted: Mapping[bytes, int], *, is_former: bool
    ) -> None:
        """Account for samples that have no route, so that they do not count as a hole.

        This applies to a former incarnation's samples, and to those that no reader wants. The
        others are a hole.
        """
        for field, samples in unrouted.items():
            if is_former or not self.matching.table.is_wanted(source, self.key, field):
                self.holes.account(source, samples)

    def _is_idle(self) -> bool:
        """Return whether all that the transport has passed on is delivered or discarded."""
        is_held = self._host.applying or self._core.next_deadline() is not None
        return not (is_held or self._postponed.bursts or self._host.closed)

    def _hole_found(self, source: ProcessId, samples: int, stamp: int) -> None:
        self._log_hole(self.members[source], samples)
        routes = self._routes.get(source, {})
        if self._mark_gap(source, self._source(source), routes, samples, stamp):
            self._excused["lost"] += samples

    def _route_by_name(self, source: int, name: str, durability: int, number: int) -> Route | None:
        patient = self._postponed.patient and source != self._me
        return self.matching.table.route_by_name(
            ProcessId(source), self.key, name, durability, number, patient
        )

    def _former_route_by_name(
        self, former: Former, source: int, name: str, durability: int, number: int
    ) -> Route | None:
        route = former.route(number)
        if route is None and former.name == self.members[source]:
            return self._route_by_name(source, name, durability, number)
        return route

    def _account(self, whole: OrderingIndication, payload: bytes | None) -> None:
        """Trace each message of a burst, and count those that are not delivered."""
        if isinstance(payload, Gathered) and not bytes(payload):
            payload = cast(bytes, payload.body)
        topics = {}
        if payload is None or isinstance(payload, Gathered):
            size = len(payload.body) if payload else cast(Discarded, whole).payload_bytes
            parts = [(whole, size, 1)]
        else:
            messages = bursts.messages_of(payload, whole.stamp)
            parts = bursts.split(whole, messages, self._lifetime_ns)
            if isinstance(whole, Sent):
                topics = self._topics_of(payload, whole.stamp)
        tracer = self._tracer
        missed = 0
        late = self._counters.late
        refused = self._counters.refused
        for part, size, samples in parts:
            now = min(self._host.now, part.stamp) if isinstance(part, Sent) else self._host.now
            # Trace times must not decrease, even if the clock was read in another order.
            self._traced_at = now = max(now, self._traced_at)
            number = part.number
            stamp = part.stamp
            control = part.control_bytes
            if isinstance(part, Discarded):
                self._discarded(part, now)
                missed += 0 if part.reason is DiscardReason.DUPLICATE else samples
            elif tracer is not None and isinstance(part, Delivered):
                tracer.deliver(now, part.source, number, stamp, part.arrived, control, size)
            elif tracer is not None and isinstance(part, Sent):
                own_ns = self._writing_lifetime_ns
                topic = topics.get(number - whole.number, "")
                tracer.send(now, number, stamp, part.destinations, control, size, own_ns, topic)
        if missed and not isinstance(whole, Sent):
            former = self._senders.former(whole.source, whole.arrived)
            if self._missed(whole.source, missed, former):
                self._excused["late"] += self._counters.late - late
                self._excused["refused"] += self._counters.refused - refused

    def _topics_of(self, payload: bytes, stamp: int) -> dict[int, str]:
        """Return the topic of each message of this participant's own burst, by its index."""
        cursor = bursts.BurstCursor(payload, stamp)
        topics, prefix, topic = {}, b"", ""
        while cursor.advance():
            if cursor.topic != prefix:
                prefix = cursor.topic
                topic = self.matching.topic_of(prefix)
            topics[cursor.index] = topic
        return topics

    def _discarded(self, discarded: Discarded, now: int) -> None:
        counters = self._counters
        match discarded.reason:
            case DiscardReason.LATE | DiscardReason.EXPIRED:
                counters.late += 1
                self._clocks.remeasure(discarded.source)
            case DiscardReason.DUPLICATE:
                counters.duplicate += 1
            case DiscardReason.FULL | DiscardReason.OVERTAKEN | DiscardReason.FUTURE:
                counters.refused += 1
            case _:
                assert_never(discarded.reason)
        if self._tracer is not None:
            self._tracer.discard(
                now,
                discarded.source,
                discarded.number,
                discarded.stamp,
                discarded.arrived,
                discarded.reason.value,
                discarded.control_bytes,
                discarded.payload_bytes,
            )

    def _lost_in_transit(self, source: ProcessId, samples: int) -> None:
        if self._missed(source, samples):
            self._excused["lost"] += samples

    def _missed(self, source: ProcessId, samples: int, former: Former | None = None) -> bool:
        if source != self._me:
            self.holes.account(source, samples)
        if former is None:
            routes = self._routes.get(source, {})
            return self._mark_gap(source, self._source(source), routes, samples, stamp=0)
        sender = WritingMember(former.name, former.incarnation)
        return self._mark_gap(source, sender, former.routes, samples, stamp=0)

    def _source(self, member: ProcessId) -> WritingMember:
        return WritingMember(self.members[member], self.incarnation_of(member))

    def _skipped_by(self, source: ProcessId, topic: int, total: int, stamp: int) -> None:
        route = self._routes.get(source, {}).get(topic)
        if route is None and topic not in self.matching.table.declared.get(source, ()):
            return  # this datagram has overtaken the declaration, and the stream repeats it
        samples = self._skip_totals.update(source, self.channel.session_of(source), topic, total)
        if not samples or route is None:
            return
        if self._mark_gap(source, self._source(source), {topic: route}, samples, stamp):
            self._excused["lost"] += samples

    def _mark_gap(
        self,
        source: ProcessId,
        sender: WritingMember,
        routes: Mapping[int, Route],
        samples: int,
        stamp: int,
    ) -> bool:
        """Mark the first sample from `stamp` on; without one, the next to be delivered.

        Returns whether these topics have only readers that find and count their gaps themselves.
        """
        recovers: dict[Reader, bool] = {}
        for number, (topic, readers, _) in routes.items():
            for reader in readers:
                if isinstance(reader, Reader) and recovers.get(reader, True):
                    recovers[reader] = reader.durability == PERSISTENT or (
                        isinstance(reader, TransientReader)
                        and reader.is_numbered(topic)
                        and self.matching.table.is_durable(source, number)
                    )
        delivered = 0 if stamp else self._host.now + 1
        for reader, itself in recovers.items():
            if not itself:
                reader.missed(sender, samples, stamp, delivered)
            elif isinstance(reader, TransientReader):
                reader.expect_gaps(sender.incarnation)
        return bool(recovers) and all(recovers.values())

    def _lost(self, source: ProcessId, first: int, last: int) -> OrderingCommand:
        if self._tracer is not None:
            self._traced_at = max(self._traced_at, self.clock.now())
            self._tracer.lost(self._traced_at, source, last - first + 1)
        return Lost(source, first, last)
