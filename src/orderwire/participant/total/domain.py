"""The ordering domain of `SelectiveTotal` topics. [S003]

The participant joins a total-order group. It learns of readers from control messages, as with any
order, and from announcements in the group. A message goes to the readers' participants that are
identified members (see `seats`), and the group delivers it in total order.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

import msgspec

from orderwire.aio.net.clock import GroupClock
from orderwire.aio.net.identity import Identity
from orderwire.aio.total.member import EVERYBODY, TotalMessage
from orderwire.kernel import (
    BufferFullError,
    ClosedError,
    Destinations,
    Instant,
    LocalProtocolError,
    MembershipLostError,
    OrderwireError,
    ProcessId,
    RemoteProtocolError,
    members_of,
)
from orderwire.kernel.errors import SettingsProblem
from orderwire.ordering.pdu import Delivered
from orderwire.ordering.total.pdu import Member
from orderwire.participant.bursts.receiving import Delivery, samples_of
from orderwire.participant.bursts.sending import count_written
from orderwire.participant.control import PERSISTENT, TRANSIENT_LOCAL, VOLATILE, Subscribe
from orderwire.participant.envelopes import Envelope, pack_envelopes
from orderwire.participant.flow.gaps import Source
from orderwire.participant.matching import Matching
from orderwire.participant.permissions import allows
from orderwire.participant.persistent.agreed import HANDOVER_TOPIC, AgreedOrder
from orderwire.participant.persistent.meta import decode_meta
from orderwire.participant.qos import SelectiveTotal
from orderwire.participant.reader import TURN_S, Reader
from orderwire.participant.routing.order_keys import order_name
from orderwire.participant.routing.outlet import Outlet
from orderwire.participant.routing.route_table import Route
from orderwire.participant.samples import Counters, MemberChange, Sample, Written, add_rejected
from orderwire.participant.topic_domain import TopicDomain
from orderwire.participant.total.bursts import OpenBurst
from orderwire.participant.total.fragments import Defragmenter, fragment_count, fragments
from orderwire.participant.total.group import TotalGroup
from orderwire.participant.total.holding import (
    FULL_READERS,
    OBEYS_FULL_READERS,
    FullReaders,
    HeldTopics,
)
from orderwire.participant.total.interests import Interests
from orderwire.participant.total.joining import TotalPlace as TotalPlace
from orderwire.participant.total.joining import check_place, join_group
from orderwire.participant.total.payload import (
    BURST,
    REPORTS_STARTS,
    STARTS,
    Entry,
    Greeting,
    decode,
    decode_burst,
    decode_starts,
    digest,
    encode_greeting,
    encode_stamp,
    encode_starts,
    head,
)
from orderwire.participant.total.schemas import ANNOUNCED, GroupSchemas
from orderwire.participant.total.seats import Seat, Seats
from orderwire.participant.total.starts import GroupStarts
from orderwire.participant.tracing import Trace
from orderwire.participant.transient.history import TAG, origin_of
from orderwire.trace.errors import TraceError

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)

HOLD_PAUSE_S = 0.002
"""Interval between checks whether a full reader has space again."""
BATCH_BYTES = 16_000
"""Size limit of a message that packs several samples."""
ROUTES_MAX = 4_096
"""Limit on the topics whose local readers are cached."""
ANNOUNCE_CLOSED_S = 1.0
"""Delay before a closed reader is announced, so that closing a participant needs no message."""
BACKLOG_MESSAGES_MAX = 4_000
BACKLOG_BYTES_MAX = 2 << 20
"""Limits of the writes made while joining. They must fit the group's send buffer at once."""


class TotalDomain(TopicDomain):
    """The topics of one total-order group."""

    tells_changes = True
    order: SelectiveTotal

    def __init__(
        self,
        order: SelectiveTotal,
        me: ProcessId,
        members: Sequence[str],
        clock: GroupClock,
        matching: Matching,
        place: TotalPlace,
        out: Callable[[str], None],
    ) -> None:
        """Join the group in the background. `out(why)` reports a failed join or an exclusion.

        Raises LocalProtocolError if the settings provide no way to join.
        """
        check_place(order, place)
        super().__init__(order, me, members, clock, matching)
        self._place = place
        self._out = out
        self._digest = digest(self.key, place.participants)
        self._group: TotalGroup | None = None
        self._trace: Trace | None = None
        self._seats = Seats()
        self._interests = Interests()
        self._announced: dict[Reader, Subscribe] = {}
        self._unannounced: dict[int, Subscribe | None] = {}
        """By token, the readers that were opened or (`None`) closed since the last announcement."""
        self._routes: dict[tuple[str, bool], tuple[Reader, ...]] = {}
        self._rejected_members: set[ProcessId] = set()
        """Members that are ignored, because their greeting or certificate was rejected."""
        self._handshake_tasks: set[asyncio.Task[None]] = set()
        self._identities: dict[ProcessId, Identity] = {}
        self._leaving = False
        self.agreed = AgreedOrder()
        self._view: tuple[Member, ...] = ()
        self._position = 0, 0
        """The view's number, and how many durable messages were delivered in it."""
        self._joined = asyncio.Event()
        """Set once the first greeting and the backlog are sent, or joining has failed."""
        self._sent_to_unidentified: set[str] = set()
        """Topics with samples for members of the first view that had not greeted us. These stay
        destinations until they have, or a reader that we do not know yet would see a gap."""
        self._backlog: list[tuple[bytes, bool]] = []
        """The messages written while joining, and whether each is durable."""
        self._backlog_bytes = self._backlog_parts = 0
        self._defragmenter = Defragmenter()
        self._burst = OpenBurst()
        self._schemas = GroupSchemas()
        self._full = FullReaders(self._send_to_greeted)
        self._held = HeldTopics(order.group)
        self._last_number = -1
        """That of the last message with samples."""
        self._starts = matching.starts.groups[self.key] = GroupStarts(
            me,
            self._seats,
            matching.starts.gates.setdefault(self.key, {}),
            lambda: self._last_number + 1,
            is_fixed=order.relay is not None,
        )
        if order.relay is not None:  # its greetings list no readers
            self._may_be_skipped()
        self._loop = asyncio.get_running_loop()
        matching.seat(self.key, frozenset())
        self._running = self._loop.create_task(self._run())

    # ------------------------------------------------------------------ membership

    async def _run(self) -> None:
        """Join, then deliver messages until this member leaves or is excluded."""
        try:
            try:
                group = await self._enter()
            except MembershipLostError as error:  # a group that has ended can be started afresh
                _LOG.warning("%s retries joining once: %s", self._place.name, error)
                group = await self._enter()
        except (TimeoutError, OSError, OrderwireError) as error:
            why = f"{self._place.name!r} could not join group {self.order.group!r}: {error}"
            self._fail(SettingsProblem(why) if type(error) is LocalProtocolError else why)
            return
        self._group = group
        try:
            await self._read(group)
            if not self._leaving:
                self._fail(self._exclusion(group))
        finally:
            try:
                await group.close(wait_s=0.0)
            except TraceError as error:
                _LOG.error("%s", error)

    async def _enter(self) -> TotalGroup:
        group = await join_group(self.order, self._place, self._me, len(self.members), self._trace)
        group.name_of = lambda each: repr(seat.name if (seat := self._seats.at(each)) else each)
        return group

    async def _read(self, group: TotalGroup) -> None:
        if self.order.relay is not None:  # A fixed group has one view, and no event for it.
            self._install(group, group.view.members)
        turn_ends = self._loop.time() + TURN_S
        async for event in group.events():
            if isinstance(event, TotalMessage):
                position = group._tallies[event.source].unpacked - len(group._ready) - 1
                self._take(group, event, position)
            else:
                self._position = event.number, 0
                self._install(group, event.members)
            if not self.agreed.complete and all(
                self._seats.at(each.process) or each.process in self._rejected_members
                for each in self._view
            ):
                self.agreed.finish_joining(group.me)
            while self._full.must_pause:
                await asyncio.sleep(HOLD_PAUSE_S)
            if self._loop.time() > turn_ends:
                await asyncio.sleep(0)
                turn_ends = self._loop.time() + TURN_S

    def renumber(self, me: ProcessId) -> None:
        """Take another member id. A group that knows this participant by the old one is left."""
        self._me = me
        if self._group is not None and not self.lost:
            self._running.cancel()
            self._fail(
                f"{self._place.name!r} has left group {self.order.group!r}, because its discovery "
                "domain gave it another id; create new writers and readers"
            )

    def _fail(self, why: str) -> None:
        """Fail all writers and readers, and report the loss of membership."""
        _LOG.error("%s", why)
        self.lost = why
        self._drop_backlog()
        self._seats.install(())
        self._held.keep(())
        self.matching.seat(self.key, frozenset())
        for writer in list(self.writers):
            writer.lose(why)
            writer.close()
        for reader in list(self.readers):
            reader.lose(why)
        self._out(why)

    def _install(self, group: TotalGroup, members: tuple[Member, ...]) -> None:
        joined = [each.process for each in members if each not in self._view]
        stayed = [each.process for each in members if each in self._view]
        self._interests.keep(stayed)
        self._schemas.keep(stayed)
        self._full.keep(stayed)
        self._held.keep(stayed)
        self._view = members
        left = self._seats.install(members)
        self._starts.install(members)
        for seat in left:
            self._counters.lost += self._defragmenter.abandon(seat.member.process)
            self._report_change(MemberChange(seat.name, False))
        self._rejected_members &= {member.process for member in members}
        self._update_view_members()
        strangers = self._seats.strangers
        if not self._joined.is_set():
            self._send_backlog(group, strangers)
        elif strangers:
            task = self._loop.create_task(
                self._send_handshake(
                    group, strangers, joined, self.agreed.handover() if joined else []
                )
            )
            self._handshake_tasks.add(task)
            task.add_done_callback(self._handshake_tasks.discard)

    def _exclusion(self, group: TotalGroup) -> str:
        return (
            f"{self._place.name!r} was excluded from group {self.order.group!r}: "
            f"{group.excluded}. Create new writers and readers to rejoin; messages "
            "written in the meantime are not delivered"
        )

    def _own_handshake(self) -> bytes:
        self._may_be_skipped()
        readers = tuple(self._announced.values())
        return encode_greeting(
            Greeting(
                self._me,
                self._place.name,
                self._digest,
                readers,
                (REPORTS_STARTS, OBEYS_FULL_READERS),
            )
        )

    def _may_be_skipped(self) -> None:
        """Make later readers ask for their start: a greeting ends a joiner's writes to all."""
        self.matching.starts.withdrawn_ns[self.key] = self.clock.monotonic_ns()

    def _announce(self) -> None:
        """Send the changes of the readers to the members that have had the first greeting."""
        group, changes, self._unannounced = self._group, self._unannounced, {}
        if not changes or group is None or self._leaving:
            return
        opened = tuple(each for each in changes.values() if each is not None)
        closed = tuple(token for token, each in changes.items() if each is None)
        greeting = Greeting(self._me, self._place.name, self._digest, opened, closed)
        self._burst.seal()
        with contextlib.suppress(MembershipLostError, ClosedError):
            if members := self._seats.handshake_sent_among(group.view.members):
                group.write_parts(fragments(encode_greeting(greeting)), members)

    def _send_to_greeted(self, payload: bytes, processes: set[ProcessId]) -> list[ProcessId]:
        """Send to those of these members that have had the first greeting, and return them."""
        group = self._group
        if group is None:
            return []
        greeted = self._seats.handshake_sent_among(group.view.members)
        if members := [each for each in greeted if each in processes]:
            self._burst.seal()
            with contextlib.suppress(MembershipLostError, ClosedError):
                group.write_parts(fragments(payload), members)
        return members

    def _send_backlog(self, group: TotalGroup, members: list[Member]) -> None:
        """Send to the whole first view: which member is which reader is not known yet.

        Durable messages, and the greeting before them, also reach members that join meanwhile.
        Volatile ones must not: such a member would miss the next ones, until it is identified.
        """
        processes = [member.process for member in members]
        greeting = self._own_handshake(), bool(self.agreed.own or self.histories)
        try:
            for payload, durable in (greeting, *self._backlog):
                group.write_parts(fragments(payload), None if durable else processes)
        except (MembershipLostError, ClosedError):
            return
        self._counters.copies += len(self._backlog) * len(members)
        self._backlog.clear()
        self._seats.greeted(members)
        self._joined.set()

    def _drop_backlog(self) -> None:
        self._counters.unsent += len(self._backlog)
        self._backlog.clear()
        self._joined.set()

    async def _send_handshake(
        self,
        group: TotalGroup,
        members: list[Member],
        joined: list[ProcessId],
        handover: list[bytes],
    ) -> None:
        """Send our greeting to new members, which only then become destinations."""
        self._burst.seal()
        try:
            for payload in handover:
                group.write_parts([payload], joined)
            group.write_parts(fragments(self._own_handshake()), [each.process for each in members])
        except LocalProtocolError:
            return  # This member has left the group.
        self._seats.greeted(members)
        self._update_view_members()

    def _update_view_members(self) -> None:
        self.matching.reached[self.key] = self._seats.first_participants
        self.matching.seat(self.key, self._seats.participants)

    def _report_change(self, change: MemberChange) -> None:
        for reader in self.readers:
            (reader._gate or reader).tell_change(change)

    # ------------------------------------------------------------------ writing

    @property
    def counters(self) -> Counters:
        """The counts so far, including rejected datagrams."""
        counters = msgspec.structs.replace(self._counters)
        if self._group is not None:
            add_rejected(counters, self._group.counters())
        return counters

    @property
    def hint(self) -> str:
        """Why a topic may have no readers."""
        if self._group is None:
            return f"this participant is not in group {self.order.group!r} yet"
        return (
            f"check that the readers request the same order, {order_name(self.key)}; "
            f"group members: {', '.join(self._seats.names) or 'none'}"
        )

    def write_envelopes(
        self, outlet: Outlet, envelopes: Sequence[Envelope], lifetime_ns: int | None = None
    ) -> list[tuple[Written, int]]:
        """Send samples in as few messages as hold them; return each with its sample count."""
        if self._held.holders:
            self._held.require_free(outlet.name)
        to: tuple[TotalGroup | None, int] | None
        if origin_of(envelopes[0].meta) is None:
            to = self._destinations(outlet, len(envelopes))
        else:  # all members track the order of durable samples
            to = self._group if self._joined.is_set() else None, EVERYBODY
        if to is None:
            return []
        group, mask = to
        first = envelopes[0]
        described = outlet.name, outlet.schema, -1 if group is None else group.view.number, mask
        announces = self._schemas.is_due(*described)
        alone = len(envelopes) == 1 and first.meta is None and not announces
        # A trace records the group's messages, so traced writes stay apart.
        if group is not None and alone and not self._trace:
            written = self._burst.add(group, mask, outlet.name, first, self.clock.now())
            if written is not None:
                self._last_number = written.number
                outlet.samples += 1
                count_written(self._counters, 1, written.members, len(first.data))
                return [(written, 1)]
        self._burst.seal()
        messages = pack_envelopes(envelopes, BATCH_BYTES)
        self._require_buffer_space(
            group, outlet, len(messages), sum(len(each[0]) for each in messages)
        )
        outlet.samples += len(envelopes)
        prefixes = [head(outlet.name, several=True)] * len(messages)
        if announces:
            prefixes[0] = self._schemas.announce(*described) + prefixes[0]
        return [
            (self._write(group, mask, prefix, body, size), count)
            for prefix, (body, count, size) in zip(prefixes, messages, strict=True)
        ]

    def _destinations(self, outlet: Outlet, samples: int) -> tuple[TotalGroup | None, int] | None:
        """Return the group (`None` while joining) and the members that may read this, if any."""
        group = self._group
        if not self._joined.is_set():
            if outlet.unseated or outlet.name in self._sent_to_unidentified:
                self._sent_to_unidentified.add(outlet.name)
                self._starts.skips.record(outlet.name, -1)  # the whole first view
                return None, 0
        elif group is not None:
            view = group.view
            mask = self._seats.mask(outlet.destinations, view.number, view.members)
            if outlet.unseated or outlet.name in self._sent_to_unidentified:
                ours = [each for each in view.members if each.process not in self._rejected_members]
                if unidentified := self._seats.unidentified(ours):
                    self._sent_to_unidentified.add(outlet.name)
                    mask |= unidentified
                else:
                    self._sent_to_unidentified.clear()
            if unmatched := self._interests.mask(outlet.name, outlet.durability) & ~mask:
                mask |= self._still_reading(outlet, unmatched, view.members)
            if mask:
                self._starts.skips.record(outlet.name, mask)
                return group, mask
        self._starts.skips.record(outlet.name, 0)
        self._counters.unread += 1
        outlet.samples += samples
        return None

    def _still_reading(self, outlet: Outlet, announced: int, view: tuple[Member, ...]) -> int:
        """Return those of these members whose announced readers count although unmatched."""
        matching = self.matching
        if matching.adopted_domain not in (None, self.key):
            return 0
        advertising = {
            member for member, each in matching.subscribers(outlet.name) if each.domain == self.key
        }
        mask = 0
        for process in members_of(announced):
            seat = self._seats.at(process)
            if seat is None or seat.member not in view:
                continue
            peer = seat.participant
            # A direct connection reports a closed reader sooner than the group does, but it may
            # lag for a new one.
            tokens = self._interests.tokens(process, outlet.name, outlet.durability)
            connected = matching.is_known(peer) and self.members[peer] == seat.name
            closed = connected and all(matching.has_closed(peer, each) for each in tokens)
            if (
                (peer in advertising or not closed)
                and self._seats.handshake_sent_among([seat.member])
                and allows(self._identities[process].subscribe, outlet.name)
            ):
                mask |= 1 << process
        return mask

    def _require_buffer_space(
        self, group: TotalGroup | None, outlet: Outlet, messages: int, size: int
    ) -> None:
        if group is not None:
            if group.excluded is not None:  # `lost` is set only after the last delivery
                raise MembershipLostError(self._exclusion(group))
            room, idle = group.room, not group.waiting
        else:
            full = self._backlog_bytes + size > BACKLOG_BYTES_MAX
            room = 0 if full else BACKLOG_MESSAGES_MAX - len(self._backlog)
            idle = not self._backlog
        if room < messages and not idle:
            raise BufferFullError(
                f"send buffer full for topic {outlet.name!r}; await writer.drain() and retry"
            )

    def _write(
        self, group: TotalGroup | None, mask: int, prefix: bytes, data: bytes, data_bytes: int
    ) -> Written:
        stamp = Instant(self.clock.now())
        payload = prefix + encode_stamp(stamp) + data
        if group is not None:
            number = group.write_parts(
                fragments(payload), None if mask == EVERYBODY else Destinations(mask)
            )
        else:
            self._backlog.append((payload, mask == EVERYBODY))
            self._backlog_bytes += len(payload)
            self._backlog_parts += fragment_count(payload)
            number = self._backlog_parts  # the greeting will be message 0
        self._last_number = number
        copies = len(self._view) if mask == EVERYBODY else mask.bit_count()
        count_written(self._counters, 1, copies, data_bytes)
        return Written(number, stamp, copies)

    async def drain(self, outlet: Outlet | None = None) -> None:
        """Wait for space in the send buffer. Raises LocalProtocolError after leaving the group."""
        if self._backlog:
            await self._joined.wait()
        if self.lost:
            raise MembershipLostError(self.lost)
        if self._group is not None:
            try:
                await self._group.wait_room()
                while self._held.holders and outlet and await self._held.wait_free(outlet.name):
                    await self._group.wait_room()
            except MembershipLostError:
                raise MembershipLostError(self._exclusion(self._group)) from None

    async def sent(self) -> None:
        """Wait until all writes have arrived. Raises LocalProtocolError after leaving the group."""
        if self._backlog:
            await self._joined.wait()
        if self.lost:
            raise MembershipLostError(self.lost)
        if self._group is not None:
            self._burst.seal()
            try:
                await self._group.sent()
            except MembershipLostError:
                raise MembershipLostError(self._exclusion(self._group)) from None

    # ------------------------------------------------------------------ reading

    def incarnation_of(self, member: ProcessId) -> int:
        """See `TopicDomain`."""
        return self._starts.incarnation_of(member)

    def has_ended(self, incarnation: int) -> bool:
        """See `TopicDomain`."""
        return not self._seats.has(incarnation)

    def add_reader(self, reader: Reader) -> None:
        """Match a new reader, and announce it in a dynamic group."""
        self._routes.clear()
        super().add_reader(reader)
        if self.order.relay is None:  # a static member list never drops a participant
            token = self.matching.table.token_of(reader)
            durability = (
                VOLATILE if reader in self.matching.table.accepts_volatile else reader.durability
            )
            subscribe = Subscribe(token, reader.pattern.text, "", durability)
            self._announced[reader] = subscribe
            self._unannounced[token] = msgspec.structs.replace(
                subscribe, asks_start=reader.asks_start
            )
            self._loop.call_soon(self._announce)

    def forget_reader(self, reader: Reader) -> None:
        """Remove a closed reader."""
        self._routes.clear()
        super().forget_reader(reader)
        if (subscribe := self._announced.pop(reader, None)) is not None:
            self._unannounced[subscribe.token] = None
            self._loop.call_later(ANNOUNCE_CLOSED_S, self._announce)

    def _take(self, group: TotalGroup, message: TotalMessage, position: int) -> None:
        """Process a message. One that is malformed becomes a hole before its successor."""
        tally = group._tallies[message.source]
        if position > tally.entered:
            missing = tally.close_hole(position, message.number)
            if (seat := self._seats.at(message.source)) is not None:
                self._hole_found(seat, missing)
        try:
            numbers = self._deliver(group, message)
        except RemoteProtocolError:
            self._counters.malformed += 1
        else:
            tally.entered, tally.next_number = position + 1, message.number + numbers

    def _hole_found(self, seat: Seat, samples: int) -> None:
        """Report a hole to all readers but those that find their own gaps."""
        self._log_hole(seat.name, samples)
        self._counters.lost += samples
        for reader in self.readers:
            if reader.durability == VOLATILE or reader in self.matching.table.accepts_volatile:
                reader.missed(Source(seat.name, seat.incarnation), samples, 0, self.clock.now())

    def _deliver(self, group: TotalGroup, message: TotalMessage) -> int:
        """Return how many numbers the message takes. Raises RemoteProtocolError."""
        source = message.source
        payload = self._defragmenter.add(source, message.payload)
        if payload is None:
            return 1
        if payload.startswith(ANNOUNCED):
            payload = self._schemas.learn(source, payload)
        if payload.startswith(BURST):
            return self._take_burst(message, source == group.me, *decode_burst(payload))
        if payload.startswith(STARTS):
            self._starts.receive(source, decode_starts(payload))
        elif payload.startswith(FULL_READERS):
            if (seat := self._seats.at(source)) is not None:
                may_read = partial(allows, self._identities[source].subscribe)
                self._held.receive(source, seat.name, payload, may_read, own=source == group.me)
        else:
            self._take_single(group, message, decode(payload))
        return 1

    def _take_single(
        self, group: TotalGroup, message: TotalMessage, decoded: Greeting | Entry
    ) -> None:
        source = message.source
        if isinstance(decoded, Greeting):
            if self._authenticate(group, source, decoded.name):
                self._on_handshake(group, source, decoded)
            else:
                self._rejected_members.add(source)
            return
        if decoded.topic == HANDOVER_TOPIC:
            self.agreed.take_over(decoded.envelopes)
            return
        durable = self._count_durable(decoded.envelopes)
        seat = self._seats.at(source)
        if seat is not None and not allows(self._identities[source].publish, decoded.topic):
            self._counters.malformed += 1
            return
        persistent = bool(decoded.envelopes) and decode_meta(decoded.envelopes[0].meta) is not None
        if persistent and source not in self._rejected_members:
            decoded = decoded._replace(envelopes=self.agreed.deliver(decoded, message.number))
        readers = () if seat is None else self._readers_of(decoded.topic, source == group.me)
        self._counters.delivered += 1
        if seat is None or not readers:
            self._counters.unclaimed += not durable
            return
        now = Instant(max(self.clock.now(), decoded.stamp))  # skew must not make a delay negative
        envelopes = decoded.envelopes or [Envelope(each) for each in decoded.data]
        schema = self._schemas.of(source, decoded.topic)
        samples = samples_of(
            envelopes,
            decoded.topic,
            seat.name,
            seat.incarnation,
            message.number,
            decoded.stamp,
            now,
            now,
            schema,
        )
        meta = samples[0].meta
        offered = VOLATILE if meta is None else TRANSIENT_LOCAL if meta[:1] == TAG else PERSISTENT
        for reader in readers:
            self._put(reader, samples, offered)

    def _take_burst(self, message: TotalMessage, own: bool, stamp: Instant, burst: bytes) -> int:
        """Deliver an `OpenBurst` and return how many writes it has. Raises RemoteProtocolError."""
        source, counters = message.source, self._counters
        seat = self._seats.at(source)

        def route(_: int, topic: str, *__: int) -> Route | None:
            if seat is None:
                return None
            if not allows(self._identities[source].publish, topic):
                counters.malformed += 1
                return None
            return topic, self._readers_of(topic, own), self._schemas.of(source, topic)

        now = Instant(max(self.clock.now(), stamp))
        whole = Delivered(source, message.number, stamp, now, burst, message.destinations, 0)
        name, incarnation = (seat.name, seat.incarnation) if seat else ("", 0)
        delivery = Delivery(whole, name, incarnation, now, None, 0, lambda _: None, route)
        counters.delivered += delivery.delivered
        counters.unclaimed += delivery.unclaimed
        for reader, samples in delivery.samples.items():
            self._put(reader, samples, VOLATILE)
        return delivery.numbers

    def _put(self, reader: Reader, samples: Sequence[Sample], offered: int) -> None:
        if reader.durability == PERSISTENT and not self.agreed.complete:
            return  # the causes are not known yet, so it gets these from the log
        if reader.durability <= offered or reader in self.matching.table.accepts_volatile:
            reader.put(samples)
            if reader.holds:
                self._full.filled(reader, samples)

    def _count_durable(self, envelopes: Sequence[Envelope]) -> bool:
        """Give durable samples their position in the local histories; return whether they are."""
        origins = [origin for each in envelopes if (origin := origin_of(each.meta))]
        if origins:
            self._position = self._position[0], self._position[1] + 1
        for history, sequence in origins:
            if history in self.histories:
                self.histories[history].set_agreed(sequence, self._position)
        return bool(origins)

    def _authenticate(self, group: TotalGroup, source: ProcessId, name: str) -> bool:
        member = self._seats.member(source)
        if member is None:
            return False
        identity = group.identity(member)
        if identity is None or not identity.allows_name(name):
            _LOG.error(
                "ignoring %r in group %r: it has no certificate for that name",
                name,
                self.order.group,
            )
            return False
        self._identities[source] = identity
        return True

    def _on_handshake(self, group: TotalGroup, source: ProcessId, greeting: Greeting) -> None:
        if greeting.group != self._digest:
            if source not in self._rejected_members:
                self._rejected_members.add(source)
                _LOG.error(
                    "ignoring %r in group %r: it belongs to another set of participants or uses "
                    "another order. Give unrelated groups different names",
                    greeting.name,
                    self.order.group,
                )
            return
        if source != group.me:
            try:
                self._interests.update(source, greeting)
                self._report_starts(group, source, greeting)
            except RemoteProtocolError:
                self._counters.malformed += 1
        seat = self._seats.greet(source, greeting)
        if seat is not None:
            self._starts.seated(seat, greeting, own=source == group.me)
            self._full.add_member(source, obeys=OBEYS_FULL_READERS in greeting.closed)
            self._update_view_members()
            self._report_change(MemberChange(seat.name, True))

    def _report_starts(self, group: TotalGroup, source: ProcessId, greeting: Greeting) -> None:
        may_read = partial(allows, self._identities[source].subscribe)
        starts = self._starts.responses(source, greeting.opened, may_read)
        if starts and self._seats.member(source) in group.view.members:
            self._burst.seal()
            with contextlib.suppress(MembershipLostError, ClosedError):
                group.write_parts(fragments(encode_starts(starts)), [source])

    def _readers_of(self, topic: str, own: bool) -> tuple[Reader, ...]:
        readers = self._routes.get((topic, own))
        if readers is None:
            local = cast(list[Reader], self.matching.table.local_readers(topic))
            readers = tuple(
                each for each in local if each in self.readers and each.wants(topic, own=own)
            )
            if not self.matching.table.may_read(self._me, topic):
                readers = ()
            if len(self._routes) >= ROUTES_MAX:
                self._routes.clear()
            self._routes[topic, own] = readers
        return readers

    # ------------------------------------------------------------------ tracing and closing

    def trace(
        self, run: str, sink: "Sink", *, one_clock: bool, timer_slack_ns: int, found: bool
    ) -> None:
        """Trace this member as the run `run/domain`. Call it before joining starts."""
        self._trace = Trace(run=f"{run}/{self.order.label}", sink=sink)

    def trace_gone(self, member: ProcessId) -> None:
        """Do nothing: the traced views already show which members have left."""

    def flush_trace(self) -> None:
        """Record the log's progress. The group flushes its trace by itself."""
        if self._group is not None and (tracing := self._group._tracing) is not None:
            for progress in self._log_progress():
                tracing.trace.log_progress(progress)

    async def close(self, linger_s: float) -> None:
        """Wait up to `linger_s` for messages in flight, then leave the group."""
        self._leaving = True
        self._burst.seal()
        if self._backlog:
            self.lost = f"{self._place.name!r} closed before it joined group {self.order.group!r}"
            self._drop_backlog()
        if self._group is not None and not self.lost:
            self.flush_trace()
            await self._group.close(wait_s=linger_s)
        for task in (self._running, *self._handshake_tasks):
            task.cancel()
        await asyncio.gather(self._running, *self._handshake_tasks, return_exceptions=True)
