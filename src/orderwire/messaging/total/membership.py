"""The state of a participant's current membership, and its greetings to the other members."""

import asyncio
import contextlib
import logging
from abc import abstractmethod
from collections.abc import Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgspec

from orderwire.base import (
    ClosedError,
    MembershipLostError,
    ProcessId,
    RemoteProtocolError,
)
from orderwire.messaging.control import VOLATILE, Subscribe
from orderwire.messaging.matching import Matching
from orderwire.messaging.permissions import allows
from orderwire.messaging.persistent.reader import PersistentReader
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.reader import Reader
from orderwire.messaging.samples import MemberChange
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.total.authorising import Authorising, Samples
from orderwire.messaging.total.bursts import OpenBurst
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.fragments import Defragmenter, fragments
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.holding import (
    FullReaders,
    HeldTopics,
)
from orderwire.messaging.total.interests import ReaderInterests
from orderwire.messaging.total.joining import TotalPlace
from orderwire.messaging.total.payload import (
    COMPLETE_VERSION,
    Greeting,
    digest,
    encode_greeting,
    encode_starts,
)
from orderwire.messaging.total.schemas import GroupSchemas
from orderwire.messaging.total.seats import Seat, Seats
from orderwire.messaging.total.starts import GroupStarts
from orderwire.messaging.tracing import Trace
from orderwire.messaging.transport import version
from orderwire.net.clock import GroupClock
from orderwire.net.identity import Identity
from orderwire.records.names import topic_name
from orderwire.spool.stream import Stream

_LOG = logging.getLogger(__name__)

EXCLUSION_ADVICE = (
    ". Create new writers and readers to rejoin; messages written in the meantime are not "
    "delivered, and those in flight may or may not have been"
)
ANNOUNCE_CLOSED_S = 1.0
"""Delay before a closed reader is announced, so that closing a participant needs no message."""


class Queued(NamedTuple):
    """A message that was written while joining."""

    payload: bytes
    is_durable: bool
    """Whether it also goes to the members that join after the first view."""
    samples: Samples | None


@dataclass
class MembershipTerm:
    """The writes of one membership, from the first attempt to join until the exclusion."""

    joined: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the first greeting and the backlog are sent, or joining has failed."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    failure: str = ""
    """Why some of its writes may not have been delivered."""
    backlog: list[Queued] = field(default_factory=list)
    backlog_writes: int = 0
    """The number of messages with samples that were put in the backlog."""
    backlog_bytes: int = 0
    backlog_parts: int = 0
    """The number of fragments, which is also the number of the backlog's last message."""


class ViewMembership(TopicDomain):
    """The part of `GroupDomain` that knows the members of the view and their readers."""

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
    ) -> None:
        super().__init__(order, me, members, clock, matching)
        self._place = place
        self._digest = digest(self.key, place.participants)
        self._trace: Trace | None = None
        self._announced: dict[Reader, Subscribe] = {}
        """In a dynamic group, the open readers as the first greeting lists them."""
        self._unannounced: dict[int, Subscribe | None] = {}
        """By token, the readers that were opened or (`None`) closed since the last announcement."""
        self._routes: dict[tuple[str, bool], tuple[Reader, ...]] = {}
        """A cache of the local readers, by topic and by whether this member wrote the sample."""
        self._tasks: set[asyncio.Task[None]] = set()
        """They end with the membership."""
        self._leaving = False
        self._burst = OpenBurst()
        self._loop = asyncio.get_running_loop()
        self._begin_term()

    def _begin_term(self) -> None:
        """Reset everything that belongs to one membership."""
        self._term = MembershipTerm()
        self._group: Group | None = None
        self._view: tuple[Member, ...] = ()
        """The members as of the last event that was read; `_group.view` may be newer."""
        self._seats = Seats()
        self._interests = ReaderInterests()
        self._rejected_members: set[ProcessId] = set()
        """Members that are ignored, because their greeting or certificate was rejected."""
        self._identities: dict[ProcessId, Identity] = {}
        self._features: dict[Member, tuple[int, ...]] = {}
        """The flags in each member's first greeting."""
        self._authorising = Authorising(self._spawn)
        self._defragmenter = Defragmenter()
        self._schemas = GroupSchemas()
        self._full = FullReaders(self._send_to_greeted)
        """Reports this member's full readers to the writers."""
        self._held = HeldTopics(self.order.group)
        """The topics that must not be written, because members have reported full readers."""
        self._last_number = -1
        """That of the last message with samples."""
        self._starts = self.matching.starts.groups[self.key] = GroupStarts(
            self._me,
            self._seats,
            self.matching.starts.gates.setdefault(self.key, {}),
            lambda: self._last_number + 1,
            is_fixed=self.order.relay is not None,
            has_hubs=bool(self.order.voters),
        )
        if self.order.relay is not None:  # its greetings list no readers
            self._may_be_skipped()
        self._update_view_members()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # Views.

    @abstractmethod
    def _install(self, group: Group, members: tuple[Member, ...]) -> None:
        """Advance to the next view, and greet its new members."""

    def _keep_members(self, members: tuple[Member, ...]) -> set[ProcessId]:
        """Forget the members that a view excludes; return those that have stayed."""
        stayed = {each.process for each in set(members).intersection(self._view)}
        for part in self._interests, self._schemas, self._full, self._held:
            part.keep(stayed)
        self._view = members
        left = self._seats.install(members)
        self._starts.install(members)
        for seat in left:
            del self._features[seat.member]
            self._counters.lost += self._defragmenter.abandon(seat.member.process)
            self._report_change(MemberChange(seat.name, entered=False))
        self._rejected_members &= {member.process for member in members}
        self._update_view_members()
        return stayed

    def _update_view_members(self) -> None:
        self.matching.reached[self.key] = self._seats.first_participants
        self.matching.seat(self.key, self._seats.participants)

    def _report_change(self, change: MemberChange) -> None:
        for reader in self.readers:
            (reader._gate or reader).tell_change(change)

    def _exclusion(self, group: Group) -> str:
        return (
            f"{self._place.name!r} was excluded from group {self.order.group!r}: "
            f"{group.excluded}{EXCLUSION_ADVICE}"
        )

    def _is_connected(self, seat: Seat) -> bool:
        peer = seat.participant
        return self.matching.is_known(peer) and self.members[peer] == seat.name

    def incarnation_of(self, member: ProcessId) -> int:
        """See `TopicDomain`."""
        return self._starts.incarnation_of(member)

    def has_ended(self, incarnation: int) -> bool:
        """See `TopicDomain`."""
        return not self._seats.has(incarnation)

    # This member's announcements.

    def _seal(self) -> None:
        """Queue the writes that have their numbers already. Call it before any other write."""
        self._burst.seal()

    def _own_features(self) -> list[int]:
        return list(COMPLETE_VERSION)

    def _own_handshake(self) -> bytes:
        self._may_be_skipped()
        readers = tuple(self._announced.values())
        features = tuple(self._own_features())
        return encode_greeting(
            Greeting(self._me, self._place.name, self._digest, readers, features)
        )

    def _may_be_skipped(self) -> None:
        """Make later readers ask for their start: a greeting ends a joiner's writes to all."""
        self.matching.starts.withdrawn_ns[self.key] = self.clock.monotonic_ns()

    def _announce(self) -> None:
        """Send the changes of the readers to the members that have had the first greeting."""
        group = self._group
        changes = self._unannounced
        self._unannounced = {}
        if not changes or group is None or self._leaving:
            return
        opened = tuple(each for each in changes.values() if each is not None)
        closed = tuple(token for token, each in changes.items() if each is None)
        greeting = Greeting(self._me, self._place.name, self._digest, opened, closed)
        self._seal()
        with contextlib.suppress(MembershipLostError, ClosedError):
            self._send_announcement(group, encode_greeting(greeting))

    @abstractmethod
    def _send_announcement(self, group: Group, greeting: bytes) -> None:
        """Send a later greeting to the members that get the first."""

    def _send_to_greeted(self, payload: bytes, processes: set[ProcessId]) -> list[ProcessId]:
        """Send a payload to the `processes` that have had the first greeting, and return them."""
        group = self._group
        if group is None:
            return []
        greeted = self._seats.handshake_sent_among(group.view.members)
        if members := [each for each in greeted if each in processes]:
            self._seal()
            with contextlib.suppress(MembershipLostError, ClosedError):
                group.write_parts(fragments(payload), members)
        return members

    def _send_backlog(self, group: Group, members: list[Member], *, greets_later: bool) -> None:
        """Send the greeting and the writes from before joining to the whole first view.

        Which member is which reader is not known yet.

        Durable messages, and with `greets_later` the greeting before them, also reach members that
        join meanwhile. Volatile ones must not: such a member would miss the next ones, until it is
        identified.
        """
        processes = [member.process for member in members]
        term = self._term
        greeting = Queued(self._own_handshake(), greets_later, None)
        try:
            for each in (greeting, *term.backlog):
                self._submit(
                    group, each.payload, None if each.is_durable else processes, each.samples
                )
        except (MembershipLostError, ClosedError):
            return
        self._counters.copies += term.backlog_writes * len(members)
        term.backlog.clear()
        self._seats.greeted(members)
        term.joined.set()

    def _submit(
        self, group: Group, payload: bytes, to: Iterable[int] | int | None, samples: Samples | None
    ) -> int:
        """Queue a message, which may have persistent samples, and return its number."""
        first = group.next_number
        last = self._write_message(group, payload, to, samples)
        if samples is not None:
            self._authorising.add(group, samples, range(first, last + 1))
        return last

    def _write_message(
        self, group: Group, payload: bytes, to: Iterable[int] | int | None, samples: Samples | None
    ) -> int:
        return group.write_parts(fragments(payload), to)

    def add_reader(self, reader: Reader) -> None:
        """Match a new reader, and announce it in a dynamic group."""
        self._routes.clear()
        super().add_reader(reader)
        if self.order.relay is None:  # a static member list never drops a participant
            token = self.matching.table.token_of(reader)
            durability = (
                VOLATILE if reader in self.matching.table.accepts_volatile else reader.durability
            )
            subscribe = Subscribe(token, reader.pattern.text, domain="", durability=durability)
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

    def _uses_log(self, kafka_topic: str) -> bool:
        """Return whether a writer or a persistent reader in this group has this Kafka topic."""
        if any(each.kafka_topic == kafka_topic for each in self.own_streams.values()):
            return True
        topic = topic_name(kafka_topic)
        return any(
            each._tail._only == kafka_topic or (topic is not None and each.pattern.matches(topic))
            for each in self.readers
            if isinstance(each, PersistentReader)
        )

    @property
    @abstractmethod
    def own_streams(self) -> dict[int, Stream]:
        """The streams of this membership's persistent writers, by id."""

    # Other members' greetings.

    def _authenticate(self, group: Group, source: ProcessId, name: str) -> bool:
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

    def _on_handshake(self, group: Group, source: ProcessId, greeting: Greeting) -> None:
        if why := self._objection(source, greeting):
            if source not in self._rejected_members:
                self._rejected_members.add(source)
                _LOG.error("ignoring %r in group %r: %s", greeting.name, self.order.group, why)
            return
        if source == group.me:
            self._starts.announced(greeting.opened)
        else:
            try:
                self._interests.update(source, greeting)
                self._report_starts(group, source, greeting)
            except RemoteProtocolError:
                self._counters.malformed += 1
        self._greeted_by(source, greeting)

    def _objection(self, source: ProcessId, greeting: Greeting) -> str:
        """Return why the sender of a greeting must be ignored, or an empty string."""
        if greeting.group != self._digest:
            return (
                "it belongs to another set of participants or uses another order. Give unrelated "
                "groups different names"
            )
        if self._seats.at(source) is None and not set(COMPLETE_VERSION) <= set(greeting.closed):
            return version.refusal(greeting.name, version.INCOMPLETE)
        return ""

    def _greeted_by(self, source: ProcessId, greeting: Greeting) -> None:
        seat = self._seats.greet(source, greeting)
        if seat is not None:
            self._features[seat.member] = greeting.closed
            if self._group is not None and source == self._group.me:
                self._starts.seated(seat)
            self._full.add_member(source)
            self._update_view_members()
            self._report_change(MemberChange(seat.name, entered=True))

    def _report_starts(self, group: Group, source: ProcessId, greeting: Greeting) -> None:
        may_read = partial(allows, self._identities[source].subscribe)
        starts = self._starts.responses(source, greeting.opened, may_read)
        if starts and self._seats.member(source) in group.view.members:
            self._seal()
            with contextlib.suppress(MembershipLostError, ClosedError):
                group.write_parts(fragments(encode_starts(starts)), [source])
