"""The state of a participant's current membership, and its greetings to the other members."""

import asyncio
import contextlib
import logging
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from orderwire.aio.net.clock import GroupClock
from orderwire.aio.net.identity import Identity
from orderwire.kernel import (
    ClosedError,
    LocalProtocolError,
    MembershipLostError,
    ProcessId,
    RemoteProtocolError,
)
from orderwire.ordering.total.pdu import Member
from orderwire.participant.control import PERSISTENT, VOLATILE, Subscribe
from orderwire.participant.matching import Matching
from orderwire.participant.permissions import allows
from orderwire.participant.persistent.agreed import AgreedOrder
from orderwire.participant.persistent.reader import PersistentReader
from orderwire.participant.qos import SelectiveTotal
from orderwire.participant.reader import Reader
from orderwire.participant.samples import MemberChange
from orderwire.participant.topic_domain import TopicDomain
from orderwire.participant.total.bursts import OpenBurst
from orderwire.participant.total.durable.group_log import GroupLog
from orderwire.participant.total.durable.log_access import LogAccess
from orderwire.participant.total.durable.reports import Report, encode_report
from orderwire.participant.total.durable.splitting import (
    OpenBodies,
)
from orderwire.participant.total.fragments import Defragmenter, fragments
from orderwire.participant.total.group import TotalGroup
from orderwire.participant.total.holding import (
    OBEYS_FULL_READERS,
    FullReaders,
    HeldTopics,
)
from orderwire.participant.total.interests import Interests
from orderwire.participant.total.joining import TotalPlace
from orderwire.participant.total.payload import (
    HOLDS_SAMPLES,
    KNOWS_PAST,
    REPORTS_STARTS,
    SENDS_PAST,
    TAKES_HEADERS,
    Greeting,
    digest,
    encode_greeting,
    encode_starts,
)
from orderwire.participant.total.schemas import GroupSchemas
from orderwire.participant.total.seats import Seat, Seats
from orderwire.participant.total.starts import GroupStarts
from orderwire.participant.tracing import Trace
from orderwire.persistence.names import topic_name
from orderwire.persistence.records import Cause

_LOG = logging.getLogger(__name__)

EXCLUSION_ADVICE = (
    ". Create new writers and readers to rejoin; messages written in the meantime are not "
    "delivered, and those in flight may or may not have been"
)
ANNOUNCE_CLOSED_S = 1.0
"""Delay before a closed reader is announced, so that closing a participant needs no message."""


@dataclass
class Term:
    """The writes of one membership, from the first attempt to join until the exclusion."""

    joined: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the first greeting and the backlog are sent, or joining has failed."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    failure: str = ""
    """Why some of its writes may not have been delivered."""
    backlog: list[tuple[bytes, bool]] = field(default_factory=list)
    """The messages written while joining, and whether each is durable."""
    backlog_writes: int = 0
    backlog_bytes: int = 0
    backlog_parts: int = 0


class Membership(TopicDomain):
    """The part of `TotalDomain` that knows the members of the view and their readers."""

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
        log: LogAccess,
    ) -> None:
        super().__init__(order, me, members, clock, matching)
        self._place = place
        self._digest = digest(self.key, place.participants)
        self._trace: Trace | None = None
        self._announced: dict[Reader, Subscribe] = {}
        self._unannounced: dict[int, Subscribe | None] = {}
        """By token, the readers that were opened or (`None`) closed since the last announcement."""
        self._routes: dict[tuple[str, bool], tuple[Reader, ...]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        """They end with the membership."""
        self._leaving = False
        self._former_past: tuple[Cause, ...] = ()
        """The past at the end of the last membership."""
        self._burst = OpenBurst()
        self._split = OpenBodies()
        self._loop = asyncio.get_running_loop()
        self.log = GroupLog(order, log, self._write_report, self._connection, self._uses_log)
        self._begin_term()

    def _begin_term(self) -> None:
        """Reset everything that belongs to one membership."""
        self._term = Term()
        self._group: TotalGroup | None = None
        self._view: tuple[Member, ...] = ()
        self._seats = Seats()
        self._interests = Interests()
        self._rejected_members: set[ProcessId] = set()
        """Members that are ignored, because their greeting or certificate was rejected."""
        self._identities: dict[ProcessId, Identity] = {}
        self._features: dict[Member, tuple[int, ...]] = {}
        """The flags in each member's first greeting."""
        self.agreed = AgreedOrder()
        self._owes_past = False
        self._defragmenter = Defragmenter()
        self._bodies: dict[ProcessId, dict[int, bytes]] = {}
        """By source and number, the bodies whose headers are still to come."""
        self._schemas = GroupSchemas()
        self._full = FullReaders(self._send_to_greeted)
        self._held = HeldTopics(self.order.group)
        self._last_number = self._returned_number = -1
        """Those of the last message with samples, and of the last durable one delivered here."""
        self._starts = self.matching.starts.groups[self.key] = GroupStarts(
            self._me,
            self._seats,
            self.matching.starts.gates.setdefault(self.key, {}),
            lambda: self._last_number + 1,
            is_fixed=self.order.relay is not None,
        )
        if self.order.relay is not None:  # its greetings list no readers
            self._may_be_skipped()
        self._update_view_members()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # Views.

    def _install(self, group: TotalGroup, members: tuple[Member, ...]) -> None:
        joined = [each.process for each in members if each not in self._view]
        self.log.install(group.me, members, self._keep_members(members))
        strangers = self._seats.strangers
        if not self._term.joined.is_set():
            self._send_backlog(group, strangers)
        elif strangers:
            handover = self._handover() if joined else []
            self._spawn(self._send_handshake(group, strangers, joined, handover))

    def _keep_members(self, members: tuple[Member, ...]) -> list[ProcessId]:
        """Forget the members that a view excludes; return those that have stayed."""
        stayed = [each.process for each in members if each in self._view]
        for part in self._interests, self._schemas, self._full, self._held, self.agreed:
            part.keep(stayed)
        self._view = members
        left = self._seats.install(members)
        self._starts.install(members)
        for seat in left:
            del self._features[seat.member]
            self._counters.lost += self._defragmenter.abandon(seat.member.process)
            self._report_change(MemberChange(seat.name, entered=False))
        self._bodies = {key: each for key, each in self._bodies.items() if key in stayed}
        self._rejected_members &= {member.process for member in members}
        self._update_view_members()
        return stayed

    def _update_view_members(self) -> None:
        self.matching.reached[self.key] = self._seats.first_participants
        self.matching.seat(self.key, self._seats.participants)

    def _report_change(self, change: MemberChange) -> None:
        for reader in self.readers:
            (reader._gate or reader).tell_change(change)

    def _exclusion(self, group: TotalGroup) -> str:
        return (
            f"{self._place.name!r} was excluded from group {self.order.group!r}: "
            f"{group.excluded}{EXCLUSION_ADVICE}"
        )

    def _is_connected(self, seat: Seat) -> bool:
        peer = seat.participant
        return self.matching.is_known(peer) and self.members[peer] == seat.name

    def _connection(self, seat: Seat) -> int:
        return (
            self.matching.incarnations.get(seat.participant, 0) if self._is_connected(seat) else 0
        )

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
        self._split.seal()

    def _own_handshake(self) -> bytes:
        self._may_be_skipped()
        features = [REPORTS_STARTS, OBEYS_FULL_READERS, TAKES_HEADERS]
        if self.log.access.is_usable:
            features.append(HOLDS_SAMPLES)
        if self.agreed.is_founded:
            features.append(KNOWS_PAST)
        if self._owes_past:
            features.append(SENDS_PAST)
        readers = tuple(self._announced.values())
        return encode_greeting(
            Greeting(self._me, self._place.name, self._digest, readers, tuple(features))
        )

    def _handover(self) -> list[bytes]:
        handover = self.agreed.handover()
        if unordered := self.agreed.unordered:
            handover.append(encode_report(Report(unordered=unordered)))
        return handover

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
            if members := self._seats.handshake_sent_among(group.view.members):
                group.write_parts(fragments(encode_greeting(greeting)), members)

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

    def _write_report(self, report: Report) -> bool:
        group = self._group
        members = None
        if group is None or not self._term.joined.is_set():
            return False
        if self.order.relay is not None and report.past is None:
            # No view removes a member that has closed, so a message to it would never arrive.
            members = [each for each in group.members if self.matching.is_known(each)]
        self._seal()
        try:
            group.write_parts(fragments(encode_report(report, self.clock.now())), members)
        except (MembershipLostError, ClosedError):
            return False
        return True

    def _send_backlog(self, group: TotalGroup, members: list[Member]) -> None:
        """Send the greeting and the writes from before joining to the whole first view.

        Which member is which reader is not known yet.

        Durable messages, and the greeting before them, also reach members that join meanwhile.
        Volatile ones must not: such a member would miss the next ones, until it is identified.
        """
        processes = [member.process for member in members]
        term = self._term
        replays = any(each.durability == PERSISTENT for each in self.readers)
        self._owes_past = bool(replays or self.log.own.current or self._former_past)
        greeting = self._own_handshake(), bool(self.log.own.current or self.histories)
        try:
            for payload, durable in (greeting, *term.backlog):
                group.write_parts(fragments(payload), None if durable else processes)
        except (MembershipLostError, ClosedError):
            return
        self._counters.copies += term.backlog_writes * len(members)
        term.backlog.clear()
        self._seats.greeted(members)
        term.joined.set()

    async def _send_handshake(
        self,
        group: TotalGroup,
        members: list[Member],
        joined: list[ProcessId],
        handover: list[bytes],
    ) -> None:
        """Send our greeting to new members, which only then become destinations."""
        self._seal()
        processes = [each.process for each in members]
        try:
            for payload in handover:
                group.write_parts(fragments(payload), joined)
            if claims := self.log.takeovers.claimed:
                group.write_parts(fragments(encode_report(Report(claims=claims))), processes)
            group.write_parts(fragments(self._own_handshake()), processes)
            if (report := self.log.own.introductions()).streams:
                group.write_parts(fragments(encode_report(report)), processes)
        except LocalProtocolError:
            return  # This member has left the group.
        self._seats.greeted(members)
        self._update_view_members()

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
        if any(each.kafka_topic == kafka_topic for each in self.log.own.current.values()):
            return True
        topic = topic_name(kafka_topic)
        return any(
            each._tail._only == kafka_topic or (topic is not None and each.pattern.matches(topic))
            for each in self.readers
            if isinstance(each, PersistentReader)
        )

    # Other members' greetings.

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
        self.agreed.greeted(source)
        if seat is not None:
            features = self._features[seat.member] = greeting.closed
            # A member of an older release waits for no past.
            self.agreed.is_founded |= KNOWS_PAST in features or TAKES_HEADERS not in features
            if SENDS_PAST in features:
                self.agreed.awaited.add(source)
            self._starts.seated(seat, greeting, own=source == group.me)
            self._full.add_member(source, obeys=OBEYS_FULL_READERS in features)
            self._update_view_members()
            self._report_change(MemberChange(seat.name, entered=True))

    def _report_starts(self, group: TotalGroup, source: ProcessId, greeting: Greeting) -> None:
        may_read = partial(allows, self._identities[source].subscribe)
        starts = self._starts.responses(source, greeting.opened, may_read)
        if starts and self._seats.member(source) in group.view.members:
            self._seal()
            with contextlib.suppress(MembershipLostError, ClosedError):
                group.write_parts(fragments(encode_starts(starts)), [source])
