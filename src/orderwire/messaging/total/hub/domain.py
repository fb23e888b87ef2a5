"""The ordering domain of a total-order group with voters."""

import asyncio
import re
from collections.abc import Iterable, Sequence

from orderwire.base import PersistenceError
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.envelopes import pack_envelopes
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.reader import Reader
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.total.authorising import Samples
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.core.voting.service import QUARANTINE_SESSIONS
from orderwire.messaging.total.fragments import fragments
from orderwire.messaging.total.group_domain import GroupDomain
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.hub.appender import Appending
from orderwire.messaging.total.hub.hub import Hub
from orderwire.messaging.total.hub.messages import HubRefusal
from orderwire.messaging.total.hub.session import HubSession, Ordered
from orderwire.messaging.total.joining import TotalPlace
from orderwire.messaging.total.payload import WriteEntry, digest, encode_starts, is_greeting
from orderwire.messaging.total.receiving import with_causes
from orderwire.messaging.total.sending import BATCH_BYTES
from orderwire.messaging.total.sockets.pack import TotalMessage
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope
from orderwire.records.schemas import Schema
from orderwire.spool.failures import AppendDeniedError, Failure, Superseded
from orderwire.spool.stream import Stream
from orderwire.spool.upload.appender import Appender

_NAME_CHARACTERS_MAX = 64
_EMPTY_MESSAGE = encode_starts([])


def log_id_of(order: SelectiveTotal, place: TotalPlace) -> str:
    """Return what identifies a group in the log.

    It outlasts new voters in a discovery domain, and new clients in a static member list.
    """
    scope = "\n".join(order.voters) if place.listed else place.participants
    readable = re.sub(r"[^A-Za-z0-9-]", "-", order.group)[:_NAME_CHARACTERS_MAX]
    return f"{readable}_{digest(order.group, scope).hex()[:8]}"


class VoterDomain(GroupDomain):
    """The topics of one group with voters. A voter also runs its hub here."""

    def _set_up(self, order: SelectiveTotal, place: TotalPlace) -> None:
        assert place.links is not None
        self.log_id = log_id_of(order, place).encode()
        self._links = place.links.of(self._digest, order.voters)
        self._hub: Hub | None = None
        """None unless this participant is a voter that has begun to join."""
        self._joining: HubSession | None = None
        """The session that waits for its `Welcome`, if any."""
        self._streams: dict[int, Stream] = {}
        self._appender: Appender
        self._in_doubt: list[Stream] = []
        """The streams that had unordered samples at an exclusion, until `doubts_reported`."""
        self._own_members: set[Member] = set()
        """Its own sessions in the view. A former one stays while it waits for the log."""

    # Membership.

    def _is_needed(self) -> bool:
        return self._place.name in self.order.voters or super()._is_needed()

    async def _enter(self) -> HubSession:
        if self._hub is None and self._place.name in self.order.voters:
            await self._start_hub()
        if self._trace is not None:
            self._trace.load()
        session = self._joining = HubSession(self._links, self.order.session_ns, self.clock)
        session.on_refusal = self._refused
        wait_s = self.order.enter_ms / 1_000
        try:
            async with asyncio.timeout(wait_s):
                await session.welcomed()
            if self._trace is not None:
                hung_ns = (QUARANTINE_SESSIONS - 1) * self.order.session_ns
                session.record(self._trace, hung_ns)
        except BaseException as error:
            why = self._lacking(session)
            await session.close(wait_s=0.0)
            if type(error) is TimeoutError:
                raise TimeoutError(f"{why} after {wait_s:g} s") from None
            raise
        finally:
            self._joining = None
        return session

    async def _start_hub(self) -> None:
        assert self._place.voting is not None
        node = await self._place.voting.node(self.order, self._place.name)
        node.on_fenced = self._fenced
        appending = Appending(self._log_access, self.log_id.decode(), node, self._uses_log)
        self._hub = Hub(self.order, self._place, node, self._links, appending)

    def _fenced(self, why: str) -> None:
        assert self._hub is not None
        self._hub.serving.dismiss(why)
        if isinstance(session := self._group, HubSession):
            session.end(why, is_final=True)
        elif self._was_member:
            self._end_term(f"{self._place.name!r} has stopped: {why}", recovers=False)

    def _recovers(self, group: Group) -> bool:
        assert isinstance(group, HubSession)
        return not group.is_final

    def _lacking(self, session: HubSession) -> str:
        """Describe why a session is not served."""
        group = self.order.group
        if self._hub is not None and (why := self._hub.obstacle()):
            return why
        if session.attachment.is_attached:
            return f"fewer than {self.order.least} members have joined group {group!r}"
        obstacles = session.attachment.obstacles
        reasons = [
            f"{each!r}: {obstacles.get(each, 'not connected, or of another protocol version')}"
            for each in self.order.voters
        ]
        return f"no voter of group {group!r} serves this member ({'; '.join(reasons)})"

    def unready(self) -> str:
        """See `TopicDomain`."""
        session = self._group or self._joining
        if not isinstance(session, HubSession):
            return super().unready()
        is_voting = self._hub is None or not self._hub.obstacle()
        if not (is_voting and session is self._group and session.attachment.is_attached):
            return self._lacking(session)
        problem = session.attachment.problem
        return problem and f"group {self.order.group!r} cannot use its log: {problem}"

    @property
    def hint(self) -> str:
        """See `TopicDomain`."""
        return self.unready() or super().hint

    @property
    def unacknowledged(self) -> str:
        """See `TopicDomain`."""
        return "; ".join(filter(None, [super().unacknowledged, self.unready()]))

    def _install(self, group: Group, members: tuple[Member, ...]) -> None:
        """The hubs give a new member the greetings of the others."""
        self._keep_members(members)
        self._own_members = {
            each for each in members if each.process == group.me or each in self._own_members
        }
        strangers = self._seats.strangers
        if self._term.joined.is_set():
            self._seats.greeted(strangers)
        else:
            self._send_backlog(group, strangers, greets_later=True)

    def _send_announcement(self, group: Group, greeting: bytes) -> None:
        if self._term.joined.is_set():
            self._write_message(group, greeting, None, None)

    async def close(self, linger_s: float) -> None:
        """See `GroupDomain`."""
        try:
            await super().close(linger_s)
        finally:
            if self._hub is not None:
                await self._hub.close(linger_s)

    # The log.

    @property
    def own_streams(self) -> dict[int, Stream]:
        """See `ViewMembership`."""
        return self._streams

    def add_stream(self, stream: Stream, appender: Appender) -> None:
        """See `GroupDomain`."""
        self._streams = {key: each for key, each in self._streams.items() if not each.failure}
        self._streams[stream.id] = stream
        self._appender = appender

    def is_pending(self, stream: int, sequence: int) -> bool:
        """Return False: a sample is logged before it is delivered."""
        return False

    @property
    def is_settled(self) -> bool:
        """Whether the log has every sample of earlier memberships that it will ever get."""
        is_member = self._group is not None and self._group.excluded is None and bool(self._view)
        return is_member and len(self._own_members) == 1

    def _refused(self, refusal: HubRefusal) -> None:
        if (stream := self._streams.pop(refusal.stream, None)) is not None:
            kind = AppendDeniedError if refusal.is_denied else PersistenceError
            self._fail(stream, Failure(refusal.why, kind), is_certain=refusal.is_certain)

    def _fail(self, stream: Stream, reason: Failure, *, is_certain: bool) -> None:
        self._appender.fail(stream, reason)
        if not is_certain:
            stream.doubtful = stream.written - stream.acknowledged

    def _end_streams(self, why: str) -> bool:
        streams = [each for each in self._streams.values() if not each.failure]
        self._streams = {}
        for stream in streams:
            stream.end_after(stream.ordered, reason := Superseded(why))
            self._fail(stream, reason, is_certain=False)
        in_doubt = [each for each in streams if each.ordered < each.written]
        self._in_doubt = in_doubt or self._in_doubt
        return bool(in_doubt)

    def _cancelled(self) -> None:
        self._end_streams(f"{self._place.name!r} was interrupted before the voters had responded")

    def doubts_reported(self) -> None:
        """See `GroupDomain`."""
        for stream in self._in_doubt:
            stream.failure_raised = True
        self._in_doubt = []

    # Sending.

    def _write_message(
        self, group: Group, payload: bytes, to: Iterable[int] | int | None, samples: Samples | None
    ) -> int:
        assert isinstance(group, HubSession)
        parts = fragments(payload)
        return group.write_parts(parts, to, is_greeting=is_greeting(payload), samples=samples)

    def _write_durable(
        self, outlet: Outlet, envelopes: Sequence[Envelope], first: tuple[int, int]
    ) -> list[tuple[Written, int]]:
        """Send samples to their readers, and to this member, whose history needs their position."""
        group = self._group if self._term.joined.is_set() else None
        self._seal()
        messages = pack_envelopes(envelopes, BATCH_BYTES)
        self._require_buffer_space(group, outlet, len(messages), sum(len(it[0]) for it in messages))
        outlet.samples += len(envelopes)
        if group is None:
            mask = self._to_first_view(outlet)
        else:
            mask = self._reading_members(group, outlet) | 1 << group.me
            self._starts.skips.record(outlet.name, mask)
        described = outlet.name, outlet.schema, -1 if group is None else group.view.number, mask
        if self._schemas.is_due(*described):
            self._queue(group, mask, self._schemas.announce(*described) + _EMPTY_MESSAGE)
        return self._write_whole(group, mask, outlet.name, messages, first)

    def _has_sent_samples(self, group: Group) -> bool:
        assert isinstance(group, HubSession)
        return group.done >= self._last_number

    # Receiving.

    def _take_entry(self, message: TotalMessage, entry: WriteEntry, *, own: bool) -> None:
        self._take_samples(message, entry, own=own)

    def _count_after(self, message: TotalMessage) -> int:
        assert isinstance(message, Ordered)
        return message.position

    def _take_persistent(
        self,
        message: TotalMessage,
        last: Cause,
        readers: Sequence[Reader],
        entry: WriteEntry,
        schema: Schema | None,
    ) -> None:
        assert isinstance(message, Ordered)
        if message.causes is None:  # its appender has failed, so they read it from the log
            readers = [each for each in readers if each.durability != PERSISTENT]
        elif message.causes and readers:
            entry = with_causes(entry, message.causes)
        if (seat := self._seats.at(message.source)) is not None:
            self._put_entry(readers, seat, entry, message.number, schema)
