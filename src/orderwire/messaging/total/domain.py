"""The ordering domain of a total-order group without voters: a fixed one, or one in ZooKeeper.

Such a group has no member that is known to run for long. So every participant is in the view, each
writer appends its own samples, and the others take over if it fails (see `durable`).
"""

from collections.abc import Sequence
from functools import partial

from orderwire.base import ClosedError, Instant, MembershipLostError, ProcessId
from orderwire.messaging.bursts.sending import count_written
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.envelopes import pack_envelopes, unpack_envelopes
from orderwire.messaging.permissions import allows
from orderwire.messaging.persistent.meta import encode_causes
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.group_log import GroupLog
from orderwire.messaging.total.durable.reports import DurableReport, encode_report
from orderwire.messaging.total.durable.splitting import (
    BODIES,
    SPLIT_BYTES_MIN,
    OpenBodies,
    decode_bodies,
    header_samples,
    is_header,
)
from orderwire.messaging.total.founding import FoundingDomain
from orderwire.messaging.total.fragments import fragments
from orderwire.messaging.total.group import TotalGroup
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.joining import TotalPlace, join_group
from orderwire.messaging.total.payload import (
    HANDOVER_TOPIC,
    HOLDS_SAMPLES,
    WriteEntry,
    encode_stamp,
    head,
)
from orderwire.messaging.total.receiving import sample_at, with_causes
from orderwire.messaging.total.seats import Seat
from orderwire.messaging.total.sending import BATCH_BYTES
from orderwire.messaging.total.sockets.member import EVERYBODY
from orderwire.messaging.total.sockets.pack import TotalMessage
from orderwire.messaging.transient.history import origin_of
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema
from orderwire.spool.stream import Stream
from orderwire.spool.upload.appender import Appender

TAKEOVER_LINGERS = 5
"""Closing waits this many times `linger_s` for the samples of writers that are gone."""
_ONE_MESSAGE = 1


class TotalDomain(FoundingDomain):
    """The topics of one total-order group without voters."""

    def _set_up(self, order: SelectiveTotal, place: TotalPlace) -> None:
        self._split = OpenBodies()
        """The durable messages whose bodies go to fewer members than their headers."""
        self.log = GroupLog(
            order, self._log_access, self._write_report, self._connection, self._uses_log
        )

    def _begin_term(self) -> None:
        self._splitting_view = -1
        """The number of a view whose members all take headers."""
        self._bodies: dict[ProcessId, dict[int, bytes]] = {}
        """By source and number, the bodies whose headers are still to come."""
        self._returned_number = -1
        """That of the last own durable message that was delivered here."""
        super()._begin_term()

    # Membership.

    async def _enter(self) -> TotalGroup:
        group = await join_group(self.order, self._place, self._me, len(self.members), self._trace)
        group.name_of = lambda each: repr(seat.name if (seat := self._seats.at(each)) else each)
        return group

    def _recovers(self, group: Group) -> bool:
        return self.order.relay is None

    def _keep_members(self, members: tuple[Member, ...]) -> set[ProcessId]:
        stayed = super()._keep_members(members)
        self._bodies = {key: each for key, each in self._bodies.items() if key in stayed}
        return stayed

    def _send_announcement(self, group: Group, greeting: bytes) -> None:
        if members := self._seats.handshake_sent_among(group.view.members):
            group.write_parts(fragments(greeting), members)

    async def _before_leaving(self, linger_s: float) -> None:
        await self.log.close(TAKEOVER_LINGERS * linger_s)

    # The log.

    @property
    def own_streams(self) -> dict[int, Stream]:
        """See `ViewMembership`."""
        return self.log.own.current

    def add_stream(self, stream: Stream, appender: Appender) -> None:
        """See `GroupDomain`."""
        self.log.own.add(stream, appender)

    def is_pending(self, stream: int, sequence: int) -> bool:
        """See `GroupDomain`."""
        return (self._was_member and self._group is None) or self.log.is_pending(stream, sequence)

    def doubts_reported(self) -> None:
        """See `GroupDomain`."""
        self.log.own.doubts_reported()

    def _end_streams(self, why: str) -> bool:
        self._remember_past()
        return self.log.leave(why)

    def _connection(self, seat: Seat) -> int:
        return (
            self.matching.incarnations.get(seat.participant, 0) if self._is_connected(seat) else 0
        )

    def _write_report(self, report: DurableReport) -> bool:
        group = self._group
        members = None
        if group is None or not self._term.joined.is_set():
            return False
        if self.order.relay is not None and report.past is None:
            # No view removes a member that has closed, so a message to it would never arrive.
            members = [
                it.process for it in group.view.members if self.matching.is_known(it.process)
            ]
        self._seal()
        try:
            group.write_parts(fragments(encode_report(report, self.clock.now())), members)
        except (MembershipLostError, ClosedError):
            return False
        return True

    # Sending.

    def _seal(self) -> None:
        super()._seal()
        self._split.seal()

    def _destinations(self, outlet: Outlet, samples: int) -> tuple[Group | None, int] | None:
        self._split.seal()
        return super()._destinations(outlet, samples)

    def _has_sent_samples(self, group: Group) -> bool:
        assert isinstance(group, TotalGroup)
        is_idle = not group.waiting and group._member.core.has_sent_all
        return is_idle or self._returned_number >= self._last_number

    def _write_durable(
        self, outlet: Outlet, envelopes: Sequence[Envelope], first: tuple[int, int]
    ) -> list[tuple[Written, int]]:
        """Send at least a header to every member, because all track the order of these samples."""
        group = self._group if self._term.joined.is_set() else None
        self._burst.seal()
        messages = pack_envelopes(envelopes, BATCH_BYTES)
        size = sum(len(each[0]) for each in messages)
        self._require_buffer_space(group, outlet, len(messages), size)
        outlet.samples += len(envelopes)
        if (report := self.log.own.introduction(first[0])) is not None:
            self._queue(group, EVERYBODY, encode_report(report))
        described = (
            outlet.name,
            outlet.schema,
            -1 if group is None else group.view.number,
            EVERYBODY,
        )
        if self._schemas.is_due(*described):
            self._queue(
                group,
                EVERYBODY,
                self._schemas.announce(*described) + encode_report(DurableReport()),
            )
        mask = EVERYBODY
        may_split = size >= SPLIT_BYTES_MIN or self._split.group is not None
        if (
            group is not None
            and may_split
            and not self._authorising.holds(self.own_streams.get(first[0]))
        ):
            mask = self._holders(group, outlet)
        self._starts.skips.record(outlet.name, mask)
        if group is None or mask == EVERYBODY:
            return self._write_whole(group, mask, outlet.name, messages, first)
        assert isinstance(group, TotalGroup)
        prefix = head(outlet.name, several=True)
        sent = []
        end = 0
        for body, count, data_bytes in messages:
            stamp = Instant(self.clock.now())
            end = end + count
            header = prefix + encode_stamp(stamp) + header_samples(envelopes[end - 1])
            self._last_number = self._split.add(group, mask, header, body)
            count_written(self._counters, _ONE_MESSAGE, mask.bit_count(), data_bytes)
            sent.append((Written(self._last_number, stamp, mask.bit_count()), count))
        return sent

    def _holders(self, group: Group, outlet: Outlet) -> int:
        """Return the members that get a durable message's body."""
        view = group.view
        if view.number != self._splitting_view:
            ours = [each for each in view.members if each.process not in self._rejected_members]
            if len(self._seats.handshake_sent_among(ours)) < len(ours) or not all(
                each in self._features for each in ours
            ):
                return EVERYBODY
            self._splitting_view = view.number
        mask = self._reading_members(group, outlet) | 1 << group.me
        if outlet.durability == PERSISTENT:
            mask |= self._second_holder(group, outlet.name, mask)
        return EVERYBODY if mask.bit_count() == len(view.members) else mask

    def _second_holder(self, group: Group, topic: str, readers: int) -> int:
        """Return a member that can append for this one, unless a reader can."""
        candidates = []
        for member, features in self._features.items():
            process = member.process
            if process == group.me or HOLDS_SAMPLES not in features:
                continue
            if readers >> process & 1:
                return 0
            if allows(self._identities[process].subscribe, topic):
                candidates.append(process)
        return 1 << min(candidates) if candidates else 0

    # Receiving.

    def _take_payload(self, group: Group, message: TotalMessage, payload: bytes) -> int:
        if not payload.startswith(BODIES):
            return super()._take_payload(group, message, payload)
        self._bodies[message.source] = decode_bodies(payload, message.number)
        return 1

    def _take_entry(self, message: TotalMessage, entry: WriteEntry, *, own: bool) -> None:
        source = message.source
        if entry.topic == HANDOVER_TOPIC:
            self._take_handover(source, entry)
            return
        if is_header(entry):
            if (body := self._bodies.get(source, {}).pop(message.number, None)) is None:
                self._count_durable(message, entry.envelopes)
                if self._may_publish(source, entry.topic) and (last := sample_at(entry, 0)):
                    self._count_sample(last)
                return
            entry = WriteEntry(entry.topic, entry.stamp, (), unpack_envelopes(body, 0))
        if own and entry.envelopes and origin_of(entry.envelopes[0].meta):
            self._returned_number = message.number
        self._take_samples(message, entry, own=own)

    def _count_after(self, message: TotalMessage) -> int:
        return self._position[1] + 1

    def _take_persistent(
        self,
        message: TotalMessage,
        last: Cause,
        readers: Sequence[Reader],
        entry: WriteEntry,
        schema: Schema | None,
    ) -> None:
        seat = self._seats.at(message.source)
        number = message.number
        if seat is None:
            self._count_sample(last)
        elif self.agreed.complete:
            self._order(last, readers, seat, entry, number, schema)
        else:  # persistent readers need the causes, which are not known yet
            self.agreed.add(last)
            later = [each for each in readers if each.durability == PERSISTENT]
            self._early.append(partial(self._order, last, later, seat, entry, number, schema))
            self._put_entry([it for it in readers if it not in later], seat, entry, number, schema)

    def _order(
        self,
        last: Cause,
        readers: Sequence[Reader],
        seat: Seat,
        entry: WriteEntry,
        number: int,
        schema: Schema | None,
    ) -> None:
        """Give a persistent message its causes, and pass it to the log and to these readers."""
        causes = self.agreed.causes_of(last.stream)
        self.agreed.add(last)
        self.log.deliver(seat, last, entry, number, causes)
        if causes and readers:
            entry = with_causes(entry, encode_causes(causes))
        self._put_entry([it for it in readers if not it.closed], seat, entry, number, schema)
