"""Addresses a participant's writes to the members of its group that need them."""

from collections.abc import Sequence

from orderwire.aio.total.member import EVERYBODY
from orderwire.kernel import (
    BufferFullError,
    Destinations,
    Instant,
    MembershipLostError,
    members_of,
)
from orderwire.ordering.total.pdu import Member
from orderwire.participant.bursts.sending import count_written
from orderwire.participant.control import PERSISTENT
from orderwire.participant.envelopes import pack_envelopes
from orderwire.participant.permissions import allows
from orderwire.participant.routing.order_keys import order_name
from orderwire.participant.routing.outlet import Outlet
from orderwire.participant.samples import Written
from orderwire.participant.total.durable.reports import Report, encode_report
from orderwire.participant.total.durable.splitting import SPLIT_BYTES_MIN, header_samples
from orderwire.participant.total.fragments import fragment_count, fragments
from orderwire.participant.total.group import TotalGroup
from orderwire.participant.total.membership import Membership
from orderwire.participant.total.payload import (
    HOLDS_SAMPLES,
    TAKES_HEADERS,
    encode_stamp,
    head,
)
from orderwire.participant.transient.history import origin_of
from orderwire.persistence.samples import Envelope

BATCH_BYTES = 16_000
"""Size limit of a message that packs several samples."""
BACKLOG_MESSAGES_MAX = 4_000
BACKLOG_BYTES_MAX = 2 << 20
"""Limits of the writes made while joining. They must fit the group's send buffer at once."""

_ONE_MESSAGE = 1


class Sending(Membership):
    """The part of `TotalDomain` that writers use."""

    def _begin_term(self) -> None:
        self._sent_to_unidentified: set[str] = set()
        """Topics with samples for members of the first view that had not greeted us. These stay
        destinations until they have, or a reader that we do not know yet would see a gap."""
        self._splitting_view = -1
        """The number of a view whose members all take headers."""
        super()._begin_term()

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
        if (origin := origin_of(envelopes[0].meta)) is not None:
            return self._write_durable(outlet, envelopes, origin[0])
        if self._split.group is not None:
            self._split.seal()
        to = self._destinations(outlet, len(envelopes))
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
                count_written(self._counters, _ONE_MESSAGE, written.members, len(first.data))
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

    def _write_durable(
        self, outlet: Outlet, envelopes: Sequence[Envelope], stream: int
    ) -> list[tuple[Written, int]]:
        """Send at least a header to every member, because all track the order of these samples."""
        group = self._group if self._term.joined.is_set() else None
        self._burst.seal()
        messages = pack_envelopes(envelopes, BATCH_BYTES)
        size = sum(len(each[0]) for each in messages)
        self._require_buffer_space(group, outlet, len(messages), size)
        outlet.samples += len(envelopes)
        if (report := self.log.own.introduction(stream)) is not None:
            self._queue(group, EVERYBODY, encode_report(report))
        described = (
            outlet.name,
            outlet.schema,
            -1 if group is None else group.view.number,
            EVERYBODY,
        )
        if self._schemas.is_due(*described):
            self._queue(
                group, EVERYBODY, self._schemas.announce(*described) + encode_report(Report())
            )
        mask = EVERYBODY
        if group is not None and (size >= SPLIT_BYTES_MIN or self._split.group is not None):
            mask = self._holders(group, outlet)
        self._starts.skips.record(outlet.name, mask)
        prefix = head(outlet.name, several=True)
        if group is None or mask == EVERYBODY:
            return [
                (self._write(group, mask, prefix, body, data_bytes), count)
                for body, count, data_bytes in messages
            ]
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

    def _holders(self, group: TotalGroup, outlet: Outlet) -> int:
        """Return the members that get a durable message's body."""
        view = group.view
        if view.number != self._splitting_view:
            ours = [each for each in view.members if each.process not in self._rejected_members]
            if len(self._seats.handshake_sent_among(ours)) < len(ours) or not all(
                TAKES_HEADERS in self._features.get(each, ()) for each in ours
            ):
                return EVERYBODY
            self._splitting_view = view.number
        mask = self._reading_members(group, outlet) | 1 << group.me
        if outlet.durability == PERSISTENT:
            mask |= self._second_holder(group, outlet.name, mask)
        return EVERYBODY if mask.bit_count() == len(view.members) else mask

    def _second_holder(self, group: TotalGroup, topic: str, readers: int) -> int:
        """Return a member that can append for this one, unless a reader can. Voters come first."""
        candidates = []
        for member, features in self._features.items():
            process = member.process
            if process == group.me or HOLDS_SAMPLES not in features:
                continue
            if readers >> process & 1:
                return 0
            seat = self._seats.at(process)
            if seat is not None and allows(self._identities[process].subscribe, topic):
                candidates.append((seat.name not in self.order.voters, process))
        return 1 << min(candidates)[1] if candidates else 0

    def _destinations(self, outlet: Outlet, samples: int) -> tuple[TotalGroup | None, int] | None:
        """Return the group (`None` while joining) and the members that may read this, if any."""
        group = self._group
        if not self._term.joined.is_set():
            if outlet.unseated or outlet.name in self._sent_to_unidentified:
                self._sent_to_unidentified.add(outlet.name)
                self._starts.skips.record(outlet.name, -1)  # the whole first view
                return None, 0
        elif group is not None and (mask := self._reading_members(group, outlet)):
            self._starts.skips.record(outlet.name, mask)
            return group, mask
        self._starts.skips.record(outlet.name, 0)
        self._counters.unread += 1
        outlet.samples += samples
        return None

    def _reading_members(self, group: TotalGroup, outlet: Outlet) -> int:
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
        return mask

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
            connected = self._is_connected(seat)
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
                if outlet.durability == PERSISTENT and self.order.relay is None:
                    raise BufferFullError(
                        f"the writer of {outlet.name!r} is about to rejoin its group; await "
                        "writer.drain() and retry"
                    )
                raise MembershipLostError(self._exclusion(group))
            room = group.room
            idle = not group.waiting
        else:
            full = self._term.backlog_bytes + size > BACKLOG_BYTES_MAX
            room = 0 if full else BACKLOG_MESSAGES_MAX - len(self._term.backlog)
            idle = not self._term.backlog
        if room < messages and not idle:
            raise BufferFullError(
                f"send buffer full for topic {outlet.name!r}; await writer.drain() and retry"
            )

    def _write(
        self, group: TotalGroup | None, mask: int, prefix: bytes, data: bytes, data_bytes: int
    ) -> Written:
        stamp = Instant(self.clock.now())
        self._last_number = self._queue(group, mask, prefix + encode_stamp(stamp) + data)
        if group is None:
            self._term.backlog_writes += 1
        copies = len(self._view) if mask == EVERYBODY else mask.bit_count()
        count_written(self._counters, _ONE_MESSAGE, copies, data_bytes)
        return Written(self._last_number, stamp, copies)

    def _queue(self, group: TotalGroup | None, mask: int, payload: bytes) -> int:
        """Pass a message to the group or to the backlog, and return its number."""
        if group is not None:
            self._split.seal()
            members = None if mask == EVERYBODY else Destinations(mask)
            return group.write_parts(fragments(payload), members)
        term = self._term
        term.backlog.append((payload, mask == EVERYBODY))
        term.backlog_bytes += len(payload)
        term.backlog_parts += fragment_count(payload)
        return term.backlog_parts  # the greeting will be message 0

    def _drop_backlog(self, why: str) -> None:
        term = self._term
        if term.backlog:
            self._counters.unsent += term.backlog_writes
            term.backlog.clear()
            term.failure = why
        term.joined.set()

    async def drain(self, outlet: Outlet | None = None) -> None:
        """Wait for space in the send buffer. An exclusion ends the waits of the lost writers."""
        term = self._term
        if term.backlog:
            await term.joined.wait()
        if (group := self._group) is not None:
            try:
                await group.wait_room()
                while self._held.holders and outlet and await self._held.wait_free(outlet.name):
                    await group.wait_room()
            except MembershipLostError:
                await term.ended.wait()

    async def sent(self) -> None:
        """Wait until all writes have arrived. Raises LocalProtocolError after leaving the group."""
        if self.lost:
            raise MembershipLostError(self.lost)
        await self.sent_to(EVERYBODY)

    async def sent_to(self, members: int) -> None:
        """Like `sent`, but the losses of earlier memberships do not count."""
        term = self._term
        if term.backlog:
            await term.joined.wait()
        if term is self._term and self._group is not None:
            self._seal()
            if self._returned_number == self._last_number >= 0:
                return  # only reports can be in flight
            try:
                await self._group.sent()
            except MembershipLostError:
                await term.ended.wait()
        if term.failure:
            raise MembershipLostError(term.failure)
