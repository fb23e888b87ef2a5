"""One ordering domain of one participant: a core on a channel, between writers and readers."""

import logging
import zlib
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, assert_never, cast

import msgspec

from orderwire.aio.pubsub.channel import Channel
from orderwire.aio.pubsub.endpoint import Endpoint
from orderwire.aio.pubsub.host import Host
from orderwire.aio.pubsub.packet import LARGE_BYTES, Gathered
from orderwire.kernel import (
    NS_PER_S,
    Destinations,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    read_varint,
)
from orderwire.ordering import bursts
from orderwire.ordering.catalog import algorithm
from orderwire.ordering.pdu import (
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
from orderwire.ordering.recovery import Recovering, create_core
from orderwire.participant.batches import cut, pack, read_lengths, unpack
from orderwire.participant.bursts.receiving import SampleRun
from orderwire.participant.bursts.sending import Coalescer, Shortcut, count_written
from orderwire.participant.clocks import Clocks
from orderwire.participant.control import PERSISTENT
from orderwire.participant.envelopes import (
    MARK,
    Envelope,
    encode_envelopes,
    pack_envelopes,
    samples_of,
    unpack_envelopes,
)
from orderwire.participant.flow.backpressure import Backpressure
from orderwire.participant.flow.gaps import SkipTotals
from orderwire.participant.inputs import InputRecorder
from orderwire.participant.lifetimes import handed_over_within_ns
from orderwire.participant.loop_thread import LoopThread
from orderwire.participant.matching import Matching, Outlet, Receiver, Routes
from orderwire.participant.persistent.meta import observe
from orderwire.participant.qos import Order
from orderwire.participant.reader import Reader
from orderwire.participant.samples import Counters, Sample, Written
from orderwire.participant.senders import Former, Senders
from orderwire.participant.subscriptions import NAMED, read_name
from orderwire.participant.topic_domain import TopicDomain
from orderwire.participant.writer import DATA_BYTES_MAX
from orderwire.trace.discovery_events import DiscoveryTimeline
from orderwire.trace.events import RunSettings

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink
    from orderwire.trace.writer import Tracer

_LOG = logging.getLogger(__name__)

CHANNELS = 65_521
"""Channel numbers are drawn from a domain's key: largest prime that fits sixteen bits."""

RECOVERY_NS = NS_PER_S // 2
"""Interval at which causal order without a lifetime checks for lost dependencies."""

CONTROL_BYTES = 512
"""Of a datagram with several data, what is kept for control information; an eighth if it is small.

A message whose control information takes more goes over the stream.
"""

SAMPLE_NS, CROWDED_SAMPLE_NS = 250, 10_000
"""Time that each sample of a run takes from the socket's turn, and the same for a lagging reader.

Runs arrive much faster than they are consumed. Left in the socket, they slow their writer down.
"""

OWN_DATAGRAM_BYTES = 16 << 10
"""A larger burst or batch gains nothing from sharing a datagram or a system call."""


def channel_number(key: str) -> int:
    """Return the channel of the domain with this key: the same number at every member."""
    return zlib.crc32(key.encode()) % CHANNELS


class Domain(TopicDomain):
    """The part of a participant that one order's topics share: a core on the data channel."""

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
        self._shorten_drain = endpoint.shorten_drain
        self._sent: Sent | None = None
        self._writing = b""
        self._sealing = False
        self._failure: LocalProtocolError | None = None
        """Why a burst could not be sent, until the application has been told."""
        self._failed_copies = 0
        self._me_bit = 1 << me
        self._lifetime_ns = order.delivery_ns
        self._writing_lifetime_ns: int | None = None
        self._routes: Routes = matching.routes.setdefault(self.key, {})
        self._senders = Senders(members, self._routes)
        self._tracer: Tracer | None = None
        entry = algorithm(order.algorithm)
        settings = msgspec.structs.replace(order.settings(len(members)), recovery_ns=RECOVERY_NS)
        self.channel: Channel = endpoint.channel(channel_number(self.key), order.delivery_ns)
        self._backpressure = Backpressure(self.channel, me, members, clocks.clock.now)
        matching.absences[self.key] = self._backpressure
        self._skip_totals = SkipTotals()
        self.channel.on_missed, self.channel.on_skipped = self._missed, self._skipped_by
        if order.delivery_ns is None and order.algorithm != "unordered":
            self.channel.limit_lead(settings.waiting_messages_max // 8)
        core = create_core(entry, me, settings)
        self._recovers = isinstance(core, Recovering)
        if isinstance(core, Recovering):
            core.on_skip = self._skipped
        # A bounded tag may hold a PDU until its deadline, which is that of a burst's last message.
        self._coalesces = entry.bursts and settings.tag_bytes_max is None
        self._gathers = entry.bursts and inputs is None
        self._bursts = Coalescer(
            lambda now: cast(Bursting, core).upcoming(now),
            clocks.clock,
            self._lifetime_ns,
            self._submit_burst,
            self.channel.flush,
            endpoint.postpone_input,
        )
        self._host: Host[OrderingCommand, Any, OrderingIndication] = Host(
            core,
            entry.codec(me, settings),
            self.channel,
            clocks.clock,
            self._tell,
            lost=self._lost,
            restarted=self._restarted,
            catch_up=clocks.catch_up,
            before_input=self._bursts.seal,
            record=None
            if inputs is None
            else inputs.open(order.label, order.algorithm, me, settings),
        )
        self._opened_at = self._traced_at = self._host.now
        matching.on_reset.append(lambda member: self._senders.end(member, self._host.now))

    def trace(
        self, run: str, sink: "Sink", *, one_clock: bool, timer_slack_ns: int, found: bool
    ) -> None:
        """Record what happens from now on, as the run `run/domain`.

        `found`: members find each other, so that not every id is somebody's.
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
        if self._tracer is not None and self._tracer.events == 1:
            self._tracer = self._start_trace(self._opened_at)

    def peer_changed(self, peer: ProcessId, reachable: bool) -> None:
        """Notify a core that recovers from outages."""
        if self._recovers:
            self._bursts.seal()
            self._host.submit(Reachable(peer, reachable), begun=True)

    def _restarted(self, member: ProcessId) -> OrderingCommand:
        self._senders.end(member, self._host.now)
        return Restarted(member)

    def _skipped(self, source: ProcessId) -> None:
        _LOG.warning(
            "messages from %s were lost in an outage or restart; %s continues without them",
            self.members[source],
            self.order.label,
        )

    @property
    def counters(self) -> Counters:
        """What was counted so far, the link's part included."""
        counters = self._counters
        links = [self.channel.counters(peer) for peer in self.channel.peers]
        counters.lost = sum(link.lost_samples for link in links) + self._skip_totals.samples
        counters.unsent = sum(link.dropped for link in links) + self._backpressure.skipped
        counters.unconfirmed = sum(link.unconfirmed for link in links) + self._failed_copies
        counters.retransmitted = sum(link.retransmitted for link in links)
        pdus = sum(self._host.malformed.values())
        counters = msgspec.structs.replace(counters, malformed=counters.malformed + pdus)
        self._bursts.count_open(counters)
        return counters

    def shortcut(self, outlet: Outlet, owner: LoopThread) -> Shortcut | None:
        """Return a faster `write` for consecutive messages, if there is one."""
        return Shortcut(self._bursts, outlet, owner, self._me)

    def write(self, outlet: Outlet, data: bytes, lifetime_ns: int | None = None) -> Written | None:
        """Multicast to the readers of this outlet.  Raises LocalProtocolError.

        `lifetime_ns`: for so long the order may deliver it, where that is not as usual.
        """
        return self._write(outlet, outlet.prefix, data, len(data), lifetime_ns)

    def _write(
        self, outlet: Outlet, prefix: bytes, body: bytes, data_bytes: int, lifetime_ns: int | None
    ) -> Written | None:
        """Send one message: in the open burst, at once, or as the first of a new burst."""
        destinations, coalescer = self._admit(outlet, len(body), 1), self._bursts
        if not destinations:
            return None
        if len(body) > LARGE_BYTES and self._gathers and not destinations & self._me_bit:
            coalescer.seal()
            return self._submit(Gathered(prefix, body), destinations, data_bytes, lifetime_ns)
        if coalescer.is_lone():
            lone = self._submit(prefix + body, destinations, data_bytes, lifetime_ns, True)
            coalescer.sent()
            return lone
        written = coalescer.extend(destinations, prefix, body, data_bytes)
        if written is None:
            coalescer.seal()
            if self._coalesces:
                room = self._batch_bytes()
                written = coalescer.begin(destinations, prefix, body, data_bytes, room)
            if written is None:
                return self._submit(prefix + body, destinations, data_bytes, lifetime_ns)
        if destinations & self._me_bit:  # local readers do not wait for the end of the burst
            now, number, stamp = coalescer.written_at, written.number, written.stamp
            own = Delivered(self._me, number, stamp, now, prefix + body, destinations, 0)
            self._hand_on(own, now)
        return written

    def write_many(
        self,
        outlet: Outlet,
        data: Sequence[bytes],
        lengths: Sequence[int],
        lifetime_ns: int | None = None,
    ) -> list[Written]:
        """Multicast data of these lengths in as few messages as hold them, as `write` does."""
        destinations = self._admit(outlet, max(lengths) if self.channel.full else 0, len(data))
        if not destinations:
            return []
        self._bursts.seal()
        written = []
        for run in cut(lengths, self._batch_bytes()):
            payload = pack(outlet.batch_prefix, data[run], lengths[run])
            data_bytes = sum(lengths[run])
            large = len(payload) > OWN_DATAGRAM_BYTES
            written.append(
                self._submit(
                    payload, destinations, data_bytes, lifetime_ns, large, len(lengths[run])
                )
            )
        return written

    def write_envelope(self, outlet: Outlet, envelope: Envelope) -> Written | None:
        """Send one envelope with the order's lifetime."""
        body = MARK + encode_envelopes((envelope,))
        return self._write(outlet, outlet.batch_prefix, body, len(envelope.data), None)

    def write_envelopes(
        self, outlet: Outlet, envelopes: Sequence[Envelope], lifetime_ns: int | None = None
    ) -> list[tuple[Written, int]]:
        """Send envelopes as `write_many` does; return each message with its sample count."""
        if len(envelopes) == 1:
            ((body, _, size),) = pack_envelopes(envelopes, 0)
            written = self._write(outlet, outlet.batch_prefix, body, size, lifetime_ns)
            return [] if written is None else [(written, 1)]
        destinations = self._admit(outlet, max(each.size for each in envelopes), len(envelopes))
        if not destinations:
            return []
        self._bursts.seal()
        prefix = outlet.batch_prefix
        return [
            (self._submit(prefix + body, destinations, size, lifetime_ns, samples=count), count)
            for body, count, size in pack_envelopes(envelopes, self._batch_bytes())
        ]

    def _batch_bytes(self) -> int:
        fit = self.channel.fit or DATA_BYTES_MAX  # without peers no datagram limits it
        return fit - min(CONTROL_BYTES, fit // 8)

    def _admit(self, outlet: Outlet, size: int, samples: int) -> Destinations:
        """Count samples of up to `size` bytes and return their destinations, or raise."""
        if self._failure is not None:
            self._raise_failure()
        destinations = outlet.destinations
        if not destinations:
            self._counters.unread += 1
        elif self.channel.full:
            destinations = self._backpressure.admit(outlet, size, samples)
        outlet.samples += samples
        return destinations

    def _submit(
        self,
        payload: bytes,
        destinations: Destinations,
        data_bytes: int,
        lifetime_ns: int | None,
        at_once: bool = False,
        samples: int = 1,
    ) -> Written:
        self._writing, self._writing_lifetime_ns = payload, lifetime_ns
        command = Multicast(payload, destinations, lifetime_ns)
        self._host.submit(
            command, begun=True, lifetime_ns=lifetime_ns, samples=samples, at_once=at_once
        )
        sent, self._sent, self._writing = self._sent, None, b""
        assert sent is not None, "the core did not say what it sent"
        copies = destinations.bit_count()
        count_written(self._counters, 1, copies, data_bytes)
        return Written(sent.number, sent.stamp, copies)

    def _submit_burst(self, command: Burst | Multicast, now: Instant, data_bytes: int) -> None:
        count = command.count if isinstance(command, Burst) else 1
        count_written(self._counters, count, command.destinations.bit_count(), data_bytes)
        self._writing, self._sealing = command.payload, True
        large = len(command.payload) > OWN_DATAGRAM_BYTES
        try:
            self._host.submit(command, begun=True, now=now, samples=count, at_once=large)
        except Exception as error:  # the writes have returned, so a later call must raise
            self._failed_copies += count * (command.destinations & ~self._me_bit).bit_count()
            self._failure = LocalProtocolError(
                f"{count} messages written earlier in {self.order.label} could not be sent: {error}"
            )
            self._failure.__cause__ = error
            _LOG.error("%s", self._failure)
        finally:
            self._sealing = False

    def _raise_failure(self) -> None:
        if self._failure is not None:
            failure, self._failure = self._failure, None
            raise failure

    async def drain(self, outlet: Outlet | None = None) -> None:
        """Wait until there is room to write more."""
        self._raise_failure()
        await self.channel.drain(
            waits=None if outlet is None else partial(self._backpressure.waits, outlet),
            held=self._bursts.held_bytes(),
        )

    async def sent(self) -> None:
        """Wait until nothing written is under way."""
        self._bursts.seal()
        self._raise_failure()
        self._backpressure.report()
        await self.channel.drain(empty=True)

    def raise_dropped(self) -> None:
        """Raise MessagesDroppedError if slow members were skipped since the last call."""
        self._backpressure.raise_dropped()

    def trace_gone(self, member: ProcessId) -> None:
        """Record that this member was killed: it cannot say so itself."""
        if self._tracer is not None:
            self._traced_at = max(self._traced_at, self.clock.now())
            DiscoveryTimeline.on(self._tracer).gone(self._traced_at, process=member)

    def flush_trace(self) -> None:
        """Hand the events that wait to the sink."""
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
        """Feed the core no more and end the trace."""
        self._bursts.seal()
        self._host.close()
        if self._tracer is not None:
            self._trace_log(self._tracer)
            self._tracer.close(max(self._traced_at, self.clock.now()))

    # What the core says.

    def _tell(self, indication: OrderingIndication) -> None:
        if isinstance(indication, Delivered):
            payload = indication.payload
        elif isinstance(indication, Sent):
            payload = self._writing
        else:
            payload = getattr(self._host.receiving, "payload", b"")
        now = self._host.now
        if payload[:2] != bursts.MARK or (self._sealing and self._tracer is None):
            self._tell_one(indication, len(payload), now)
            return
        try:
            if isinstance(indication, Delivered) and self._hand_on_whole(indication, now):
                return
            parts = bursts.split(indication, payload, self._lifetime_ns)
        except RemoteProtocolError:
            self._counters.malformed += 1
            return
        for part, size in parts:
            self._tell_one(part, size, min(now, part.stamp) if isinstance(part, Sent) else now)

    def _tell_one(self, indication: OrderingIndication, payload_bytes: int, now: Instant) -> None:
        # A traced timeline never goes back, whatever the loop's readings of the clock did.
        if now < self._traced_at:
            now = self._traced_at
        else:
            self._traced_at = now
        if isinstance(indication, Delivered):
            if self._tracer is not None:
                self._tracer.deliver(
                    now,
                    indication.source,
                    indication.number,
                    indication.stamp,
                    indication.arrived,
                    indication.control_bytes,
                    payload_bytes,
                )
            if not self._sealing:  # else `_write` has served the local readers
                self._hand_on(indication, now)
        elif isinstance(indication, Sent):
            self._sent = indication
            self._counters.control_bytes += indication.control_bytes
            if self._tracer is not None:
                self._tracer.send(
                    now,
                    indication.number,
                    indication.stamp,
                    indication.destinations,
                    indication.control_bytes,
                    payload_bytes,
                    self._writing_lifetime_ns,
                )
        else:
            self._discarded(indication, now)

    def _hand_on_whole(self, burst: Delivered, now: Instant) -> bool:
        """Deliver a burst in one step if it is untraced, timely, and plain data of one topic."""
        if self._tracer is not None or self._senders.former(burst.source, burst.arrived):
            return False
        run = SampleRun(burst, self.members[burst.source], now)
        route = self._routes.get(burst.source, {}).get(run.header >> 1)
        late = self._lifetime_ns is not None and run.stamp + self._lifetime_ns < burst.arrived
        if route is None or run.header & 1 or late:
            return False
        self._counters.delivered += run.left
        run.topic, readers = route
        self._put_run(run, readers)
        return True

    def _put_run(self, run: SampleRun, readers: Sequence[Receiver]) -> None:
        count = run.left
        if len(readers) == 1 and isinstance(readers[0], Reader):
            readers[0].put_run(run)
        else:
            samples = run.rest()
            for reader in readers:
                reader.put(samples)
        cost_ns = SAMPLE_NS
        for reader in readers:
            if isinstance(reader, Reader) and reader.crowded:
                cost_ns = CROWDED_SAMPLE_NS
        self._shorten_drain(count * cost_ns)

    def _hand_on(self, delivered: Delivered, now: Instant) -> None:
        self._counters.delivered += 1
        source, payload = delivered.source, delivered.payload
        former = self._senders.former(source, delivered.arrived)
        name = self.members[source] if former is None else former.name
        if type(payload) is not bytes and payload[0] & 1:  # see `payload_of`
            payload = bytes(payload)
        try:
            # One byte as a rule, read here: every message passes.
            head, at = (payload[0], 1) if payload and payload[0] < 0x80 else read_varint(payload, 0)
            routes = self._routes.get(source)
            route = None if routes is None else routes.get(head >> 1)
            if at == 2 and payload[:2] == NAMED:
                topic, durability, at = read_name(payload)
                head, at = read_varint(payload, at)
                route = self.matching.route_by_name(source, self.key, topic, durability)
            if former is not None:
                named = payload[:2] == NAMED and name == self.members[source]
                route = former.route(head >> 1) or (route if named else None)
            if route is None:
                self._counters.unclaimed += 1
                return
            data = batch = None
            if not head & 1:
                data = payload[at:] if type(payload) is bytes else bytes(payload[at:])
            elif payload.startswith(MARK, at):
                envelopes = unpack_envelopes(payload, at)
            else:
                lengths, at = batch = read_lengths(payload, at)
                if len(lengths) == 1:
                    data = payload[at:]
        except RemoteProtocolError:
            self._counters.malformed += 1
            return
        topic, readers = route
        number, stamp = delivered.number, delivered.stamp
        arrived, own = delivered.arrived, delivered.lifetime_ns
        if own is not None:
            own = handed_over_within_ns(own)
        if data is not None:
            samples = [Sample(topic, data, name, number, stamp, arrived, now, 0, 0, own)]
        elif batch is None:
            samples = samples_of(envelopes, topic, name, number, stamp, arrived, now, own)
            if self.causal:
                observe(self.past, samples)
        else:
            run = SampleRun(delivered, name, now, batch)
            run.topic, run.lifetime_ns = topic, own
            self._put_run(run, readers)
            return
        for reader in readers:
            reader.put(samples)

    def _discarded(self, discarded: Discarded, now: int) -> None:
        counters = self._counters
        if discarded.reason is not DiscardReason.DUPLICATE:
            former = self._senders.former(discarded.source, discarded.arrived)
            self._missed(discarded.source, self._samples_in(discarded), former)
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

    def _samples_in(self, discarded: Discarded) -> int:
        """Count the samples of a batch that is discarded on arrival; 1 for anything else."""
        payload = getattr(self._host.receiving, "payload", b"")
        if len(payload) != discarded.payload_bytes:
            return 1
        try:
            at = read_name(bytes(payload))[2] if payload[:2] == NAMED else 0
            head, at = read_varint(payload, at)
            if not head & 1:
                return 1
            payload = bytes(payload)
            return len((unpack_envelopes if payload.startswith(MARK, at) else unpack)(payload, at))
        except RemoteProtocolError:
            return 1

    def _missed(self, source: ProcessId, samples: int, former: Former | None = None) -> None:
        _, name, routes = former or (0, self.members[source], self._routes.get(source, {}))
        readers = {each for _, readers in routes.values() for each in readers}
        self._mark_gap(readers, name, samples, 0)

    def _skipped_by(self, source: ProcessId, topic: int, total: int, stamp: int) -> None:
        samples = self._skip_totals.update(source, self.channel.session_of(source), topic, total)
        if samples and (route := self._routes.get(source, {}).get(topic)):
            self._mark_gap(route[1], self.members[source], samples, stamp)

    def _mark_gap(self, readers: Iterable[Receiver], source: str, samples: int, stamp: int) -> None:
        """Mark the first sample from `stamp` on; without one, the next to be delivered."""
        delivered = 0 if stamp else self._host.now + 1
        for reader in readers:
            if isinstance(reader, Reader) and reader.durability != PERSISTENT:  # else it refetches
                reader.missed(source, samples, stamp, delivered)

    def _lost(self, source: ProcessId, first: int, last: int) -> OrderingCommand:
        if self._tracer is not None:
            self._traced_at = max(self._traced_at, self.clock.now())
            self._tracer.lost(self._traced_at, source, last - first + 1)
        return Lost(source, first, last)
