"""Addresses a participant's writes to the members of its group that need them."""

from abc import abstractmethod
from collections.abc import Sequence

from orderwire.base import (
    BufferFullError,
    Destinations,
    Instant,
    MembershipLostError,
    members_of,
)
from orderwire.messaging.bursts.sending import count_written
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.envelopes import pack_envelopes
from orderwire.messaging.permissions import allows
from orderwire.messaging.routing.order_keys import order_name
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.total.authorising import Samples
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.fragments import fragment_count
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.membership import Queued, ViewMembership
from orderwire.messaging.total.payload import (
    encode_stamp,
    head,
)
from orderwire.messaging.total.sockets.member import EVERYBODY
from orderwire.messaging.transient.history import origin_of
from orderwire.records.samples import Envelope

BATCH_BYTES = 16_000
"""Size limit of a message that packs several samples."""
BACKLOG_MESSAGES_MAX = 4_000
BACKLOG_BYTES_MAX = 2 << 20
"""Limits of the writes made while joining. They must fit the group's send buffer at once."""

_ONE_MESSAGE = 1


class Sending(ViewMembership):
    """The part of `GroupDomain` that writers use."""

    def _begin_term(self) -> None:
        self._sent_to_unidentified: set[str] = set()
        """Topics with samples for members of the first view that had not greeted us. These stay
        destinations until they have, or a reader that we do not know yet would see a gap."""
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
            return self._write_durable(outlet, envelopes, origin)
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

    @abstractmethod
    def _write_durable(
        self, outlet: Outlet, envelopes: Sequence[Envelope], first: tuple[int, int]
    ) -> list[tuple[Written, int]]:
        """`write_envelopes` for the samples of a stream or a history."""

    def _write_whole(
        self,
        group: Group | None,
        mask: int,
        topic: str,
        messages: list[tuple[bytes, int, int]],
        first: tuple[int, int],
    ) -> list[tuple[Written, int]]:
        """Send packed durable samples. `first` is the stream and the number of the first."""
        prefix = head(topic, several=True)
        stream = self.own_streams.get(first[0])
        sequence = first[1]
        sent = []
        for body, count, size in messages:
            samples = None if stream is None else Samples(stream, range(sequence, sequence + count))
            sequence += count
            sent.append((self._write(group, mask, prefix, body, size, samples), count))
        return sent

    def _destinations(self, outlet: Outlet, samples: int) -> tuple[Group | None, int] | None:
        """Return the group (`None` while joining) and the members that may read this, if any."""
        group = self._group
        if not self._term.joined.is_set():
            if outlet.unseated or outlet.name in self._sent_to_unidentified:
                return None, self._to_first_view(outlet)
        elif group is not None and (mask := self._reading_members(group, outlet)):
            self._starts.skips.record(outlet.name, mask)
            return group, mask
        self._starts.skips.record(outlet.name, 0)
        self._counters.unread += 1
        outlet.samples += samples
        return None

    def _to_first_view(self, outlet: Outlet) -> int:
        """Return the mask of a write while joining, which goes to the whole first view."""
        self._sent_to_unidentified.add(outlet.name)
        self._starts.skips.record(outlet.name, -1)
        return 0

    def _reading_members(self, group: Group, outlet: Outlet) -> int:
        view = group.view
        mask = self._seats.mask(outlet.destinations, view.number, view.members)
        if outlet.expected:  # no connection may have shown the certificate of such a member yet
            for process in members_of(mask):
                if not allows(self._identities[process].subscribe, outlet.name):
                    mask &= ~(1 << process)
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
        self, group: Group | None, outlet: Outlet, messages: int, size: int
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
        self,
        group: Group | None,
        mask: int,
        prefix: bytes,
        data: bytes,
        data_bytes: int,
        samples: Samples | None = None,
    ) -> Written:
        stamp = Instant(self.clock.now())
        self._last_number = self._queue(group, mask, prefix + encode_stamp(stamp) + data, samples)
        if group is None:
            self._term.backlog_writes += 1
        copies = len(self._view) if mask == EVERYBODY else mask.bit_count()
        count_written(self._counters, _ONE_MESSAGE, copies, data_bytes)
        return Written(self._last_number, stamp, copies)

    def _queue(
        self, group: Group | None, mask: int, payload: bytes, samples: Samples | None = None
    ) -> int:
        """Pass a message to the group or to the backlog, and return its number."""
        if group is not None:
            self._seal()
            members = None if mask == EVERYBODY else Destinations(mask)
            return self._submit(group, payload, members, samples)
        term = self._term
        term.backlog.append(Queued(payload, mask == EVERYBODY, samples))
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

    @abstractmethod
    def _has_sent_samples(self, group: Group) -> bool:
        """Return whether all samples have arrived, although other messages may be in flight."""

    async def sent_to(self, members: int) -> None:
        """Like `sent`, but the losses of earlier memberships do not count."""
        term = self._term
        if term.backlog:
            await term.joined.wait()
        if term is self._term and self._group is not None:
            self._seal()
            if self._has_sent_samples(self._group):
                return
            try:
                await self._group.sent()
            except MembershipLostError:
                await term.ended.wait()
        if term.failure:
            raise MembershipLostError(term.failure)
