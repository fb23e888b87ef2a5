"""Passes the messages that a group delivers to a participant's readers."""

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import cast

import msgspec

from orderwire.base import (
    Instant,
    ProcessId,
    RemoteProtocolError,
)
from orderwire.messaging.bursts.receiving import BurstDelivery, samples_of
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.control import PERSISTENT, TRANSIENT_LOCAL, VOLATILE
from orderwire.messaging.flow.gaps import WritingMember
from orderwire.messaging.permissions import allows
from orderwire.messaging.persistent.meta import decode_meta
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.route_table import Route
from orderwire.messaging.samples import Sample
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.holding import (
    FULL_READERS,
)
from orderwire.messaging.total.membership import ViewMembership
from orderwire.messaging.total.payload import (
    BURST,
    STARTS,
    Greeting,
    WriteEntry,
    decode,
    decode_burst,
    decode_starts,
)
from orderwire.messaging.total.schemas import ANNOUNCED
from orderwire.messaging.total.seats import Seat
from orderwire.messaging.total.sockets.pack import TotalMessage
from orderwire.messaging.transient.history import TAG, origin_of
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema

ROUTES_MAX = 4_096
"""Limit on the topics whose local readers are cached."""
_NO_CONTROL_BYTES = 0
_NO_LIFETIME = None
_NEVER_LATE = 0
"""The `not_before` with which a `BurstDelivery` leaves out no message."""


class Receiving(ViewMembership):
    """The part of `GroupDomain` that decodes delivered messages."""

    def _begin_term(self) -> None:
        self._position = 0, 0
        """The view's number, and the position in it of the last durable message."""
        super()._begin_term()

    def _take(self, group: Group, message: TotalMessage, position: int) -> None:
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
            tally.entered = position + 1
            tally.next_number = message.number + numbers

    def _hole_found(self, seat: Seat, samples: int) -> None:
        """Report a hole to all readers but those that find their own gaps."""
        self._log_hole(seat.name, samples)
        self._counters.lost += samples
        for reader in self.readers:
            if reader.durability == VOLATILE or reader in self.matching.table.accepts_volatile:
                source = WritingMember(seat.name, seat.incarnation)
                reader.missed(source, samples, stamp=0, delivered=self.clock.now())

    def _deliver(self, group: Group, message: TotalMessage) -> int:
        """Return how many numbers the message takes. Raises RemoteProtocolError."""
        source = message.source
        payload = self._defragmenter.add(source, message.payload)
        if payload is None:
            return 1
        if payload.startswith(ANNOUNCED):
            payload = self._schemas.learn(source, payload)
        return self._take_payload(group, message, payload)

    def _take_payload(self, group: Group, message: TotalMessage, payload: bytes) -> int:
        source = message.source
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
        self, group: Group, message: TotalMessage, decoded: Greeting | WriteEntry
    ) -> None:
        source = message.source
        if isinstance(decoded, Greeting):
            if self._authenticate(group, source, decoded.name):
                self._on_handshake(group, source, decoded)
            else:
                self._rejected_members.add(source)
        else:
            self._take_entry(message, decoded, own=source == group.me)

    @abstractmethod
    def _take_entry(self, message: TotalMessage, entry: WriteEntry, *, own: bool) -> None:
        """Process the samples of one write. Raises RemoteProtocolError."""

    def _may_publish(self, source: ProcessId, topic: str) -> bool:
        if self._seats.at(source) is None:
            return source not in self._rejected_members
        return allows(self._identities[source].publish, topic)

    def _take_samples(self, message: TotalMessage, entry: WriteEntry, *, own: bool) -> None:
        source = message.source
        counters = self._counters
        durable = self._count_durable(message, entry.envelopes)
        seat = self._seats.at(source)
        may_publish = self._may_publish(source, entry.topic)
        if seat is not None and not may_publish:
            counters.malformed += 1
            return
        readers = () if seat is None else self._readers_of(entry.topic, own)
        counters.delivered += 1
        counters.unclaimed += not (readers or durable)
        last = sample_at(entry, -1) if durable and may_publish else None
        schema = self._schemas.of(source, entry.topic)
        if last is not None:
            self._take_persistent(message, last, readers, entry, schema)
        elif seat is not None:
            self._put_entry(readers, seat, entry, message.number, schema)

    @abstractmethod
    def _take_persistent(
        self,
        message: TotalMessage,
        last: Cause,
        readers: Sequence[Reader],
        entry: WriteEntry,
        schema: Schema | None,
    ) -> None:
        """Give a persistent message its causes, and pass it to these readers."""

    def _put_entry(
        self,
        readers: Sequence[Reader],
        seat: Seat,
        entry: WriteEntry,
        number: int,
        schema: Schema | None,
    ) -> None:
        if not readers or not (entry.envelopes or entry.data):
            return
        now = Instant(max(self.clock.now(), entry.stamp))  # skew must not make a delay negative
        envelopes = entry.envelopes or [Envelope(each) for each in entry.data]
        samples = samples_of(
            envelopes,
            entry.topic,
            seat.name,
            seat.incarnation,
            number,
            entry.stamp,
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
        source = message.source
        counters = self._counters
        seat = self._seats.at(source)

        def route(_: int, topic: str, *__: int) -> Route | None:
            if seat is None:
                return None
            if not allows(self._identities[source].publish, topic):
                counters.malformed += 1
                return None
            return topic, self._readers_of(topic, own), self._schemas.of(source, topic)

        now = Instant(max(self.clock.now(), stamp))
        whole = Delivered(
            source, message.number, stamp, now, burst, message.destinations, _NO_CONTROL_BYTES
        )
        name, incarnation = (seat.name, seat.incarnation) if seat else ("", 0)
        delivery = BurstDelivery(
            whole, name, incarnation, now, _NO_LIFETIME, _NEVER_LATE, lambda _: None, route
        )
        counters.delivered += delivery.delivered
        counters.unclaimed += delivery.unclaimed
        for reader, samples in delivery.samples.items():
            self._put(reader, samples, VOLATILE)
        return delivery.numbers

    def _put(self, reader: Reader, samples: Sequence[Sample], offered: int) -> None:
        if reader.durability <= offered or reader in self.matching.table.accepts_volatile:
            reader.put(samples)
            if reader.holds:
                self._full.filled(reader, samples)

    def _count_durable(self, message: TotalMessage, envelopes: Sequence[Envelope]) -> bool:
        """Give durable samples their position in the local histories; return whether they are."""
        origins = [origin for each in envelopes if (origin := origin_of(each.meta))]
        if origins:
            self._position = self._position[0], self._count_after(message)
        for history, sequence in origins:
            if history in self.histories:
                self.histories[history].set_agreed(sequence, self._position)
        return bool(origins)

    @abstractmethod
    def _count_after(self, message: TotalMessage) -> int:
        """Return a durable message's position in its view, on which all members agree."""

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


def with_causes(entry: WriteEntry, causes: bytes) -> WriteEntry:
    """Add encoded causes to the metadata of a persistent message."""
    first, *rest = entry.envelopes
    first = msgspec.structs.replace(first, meta=(first.meta or b"") + causes)
    return WriteEntry(entry.topic, entry.stamp, (), [first, *rest])


def sample_at(entry: WriteEntry, index: int) -> Cause | None:
    """Identify a message's sample, if it is persistent."""
    meta = decode_meta(entry.envelopes[index].meta)
    return None if meta is None else Cause(meta[0], meta[1], entry.topic, entry.stamp)
