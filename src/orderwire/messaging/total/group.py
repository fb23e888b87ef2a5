"""A group whose members multicast to any subset of members, in total order.  [S003]

async with await TotalGroup.join("127.0.0.1:7500", me=0, members=3) as group:
    await group.write(b"to all")
    await group.write(b"to two", [0, 2])
    async for message in group:
        ...

Membership is fixed (`join`), or is kept by a view service so that members may join and fail.

A member has these states:

- *Joining*, until all members are at the relay (`join`), or a view includes it (`enter`).
- *Member*: it sends and receives.
- *Excluded* (`_excluded` is set), by a view without it, by its view service, or because it cannot
  use its relay. The messages that were delivered can still be read.
- *Closed*, after `close` or a failed join.
"""

import asyncio
import contextlib
import logging
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Container, Iterable
from threading import get_ident
from types import TracebackType
from typing import TYPE_CHECKING, Self, cast

from orderwire.base import (
    GROUP_SIZE_MAX,
    NS_PER_MS,
    NS_PER_S,
    NS_PER_US,
    ClosedError,
    Destinations,
    LocalProtocolError,
    MembershipLostError,
    PayloadTypeError,
    ProcessId,
    RemoteProtocolError,
    members_of,
)
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.total.core.pdu import ChangeView, Installed, Member, Suspected
from orderwire.messaging.total.core.settings import TotalSettings
from orderwire.messaging.total.core.st_codec import TachikawaSTCodec
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire.messaging.total.core.view_rules import StoredView
from orderwire.messaging.total.holes import MemberTally
from orderwire.messaging.total.settings import HEARTBEAT_MAX_NS, TotalGroupSettings
from orderwire.messaging.total.sockets.member import EVERYBODY, MemberIndication, TotalMember
from orderwire.messaging.total.sockets.pack import PackLimits, TotalMessage, unpack
from orderwire.messaging.total.sockets.port import ChannelPort, PortSettings
from orderwire.messaging.total.sockets.relay import new_incarnation
from orderwire.messaging.total.sockets.view_service import ViewService
from orderwire.messaging.tracing import Trace
from orderwire.net.addresses import (
    is_loopback,
    is_wildcard,
    looked_up,
    loopback_of,
    split_address,
)
from orderwire.net.clock import GroupClock, shared_origin_ns
from orderwire.net.datagram import Address
from orderwire.net.identity import Identity
from orderwire.net.zookeeper.access import SESSION_MS_MIN, ZookeeperAccess
from orderwire.trace.errors import TraceError

if TYPE_CHECKING:
    from orderwire.messaging.total.tracing import GroupTracing

_LOG = logging.getLogger(__name__)

FULL_CHECK_S = 2.0


class TotalGroup:
    """A member of a totally ordered multicast group, addressed by member id instead of topic.

    Create it with `join` (fixed membership) or `enter` (membership in ZooKeeper). Use `async with`
    to close it and `async for` to receive messages. For topics, use `SelectiveTotal`.

    Attributes:
        me (int): This member's id.
        malformed_packs (int): Number of received batches that could not be decoded.
    """

    def __init__(
        self,
        member: TotalMember,
        port: ChannelPort,
        me: ProcessId,
        settings: TotalGroupSettings,
    ) -> None:
        """Use `join` or `enter` instead."""
        self.me = me
        self._owner = LoopThread()
        self._member = member
        self._port = port
        self._settings = settings
        self._inbox: deque[MemberIndication] = deque()
        """The packs and views that have not been read. `_inbox_packs` counts the packs."""
        self._inbox_packs = 0
        self._ready: deque[TotalMessage] = deque()
        """The unread messages of the pack that was unpacked last."""
        self._tallies: defaultdict[ProcessId, MemberTally] = defaultdict(MemberTally)
        self._arrived = asyncio.Event()
        self._state_changed = asyncio.Event()
        self._closed = False
        self._excluded: str | None = None
        """Why this member was excluded."""
        self._views: ViewService | None = None
        """None in a fixed group, as is `_own`."""
        self._seen = 0
        """Bit mask of all present and former members."""
        self._view_number = 0
        """The number of the latest stored view that was processed."""
        self._own: Member | None = None
        self._was_in_view = False
        self._last_received_ns = 0
        self._tracing: GroupTracing | None = None
        self.malformed_packs = 0
        self.name_of: Callable[[ProcessId], str] = str
        """Internal: returns a member's name for warnings."""
        self._full: set[int] = set()
        """The members whose buffers blocked the next message at the last check."""
        self._full_reported: set[int] = set()
        """Those that did so at the last two checks, and have been logged."""
        self._watch_buffers()

    @classmethod
    async def join(
        cls,
        relay: str,
        *,
        me: int,
        members: int,
        bind: str | None = None,
        settings: TotalGroupSettings | None = None,
        trace: Trace | None = None,
        wait_s: float = 30.0,
    ) -> Self:
        """Join a fixed group and wait until all members have connected to the relay.

        A fixed group has no view changes: a failed member blocks it, and restarting the relay
        excludes all members.

        Args:
            relay: `host:port` of the relay (`orderwire channel`).
            me: This member's id, from 0 to `members - 1`.
            members: The group size.
            bind: Local IP address. Default: loopback for a loopback relay, otherwise the wildcard.
            settings: Protocol and transport settings.
            trace: Where to write an event trace.
            wait_s: Timeout in seconds.

        Returns:
            The connected member.

        Raises:
            LocalProtocolError: An argument is invalid, or the relay rejected this member.
            TimeoutError: The relay or a member did not appear in time.
            TraceError: The trace cannot be opened.
            OSError: A socket or file cannot be opened.
        """
        settings = settings or TotalGroupSettings()
        if trace is not None:
            trace.load()  # slow, so do it before other members depend on this one
        if type(members) is not int or not 1 <= members <= GROUP_SIZE_MAX:
            raise LocalProtocolError(f"members={members!r} must be from 1 to {GROUP_SIZE_MAX}")
        if type(me) is not int or not 0 <= me < members:
            raise LocalProtocolError(f"me={me!r} must be from 0 to {members - 1}")
        _, address = await looked_up(relay)
        group = cls._open(ProcessId(me), new_incarnation(), members, bind, address, settings)
        try:
            if trace is not None:
                group._record(trace, members)
            group._port.use(address)
            try:
                async with asyncio.timeout(wait_s):
                    await group._all_present((1 << members) - 1)
            except TimeoutError:
                raise TimeoutError(
                    f"{group._absent(relay, members)} after {wait_s:g} s{group._relay_hint()}"
                ) from None
        except BaseException:
            await group._abandon()
            raise
        group._seen = (1 << members) - 1
        return group

    @classmethod
    async def enter(
        cls,
        zookeeper: str,
        name: str,
        *,
        least: int = 1,
        bind: str | None = None,
        settings: TotalGroupSettings | None = None,
        access: ZookeeperAccess | None = None,
        session_ns: int = 4 * NS_PER_S,
        trace: Trace | None = None,
        wait_s: float = 60.0,
    ) -> Self:
        """Join a dynamic group and wait until a membership view includes this member.

        The group needs a relay registered in ZooKeeper. A member that fails or does not respond
        for `session_ns` is excluded, and the others continue, however few they are.

        Args:
            zookeeper: ZooKeeper connection string, `host:port,...`.
            name: Group name, equal to the relay's `--group`.
            least: Minimum number of members needed to form the first view.
            bind: Local IP address. Default: `127.0.0.1`.
            settings: Protocol and transport settings.
            access: TLS and authentication settings for ZooKeeper.
            session_ns: ZooKeeper session timeout in nanoseconds, at least one second.
            trace: Where to write an event trace.
            wait_s: Timeout in seconds.

        Returns:
            The connected member.

        Raises:
            MembershipLostError: This member was excluded while joining.
            LocalProtocolError: An argument is invalid.
            TimeoutError: No view included this member in time.
            ZookeeperUnavailable: ZooKeeper is unreachable.
            ZookeeperRefused: ZooKeeper denied access.
            TraceError: The trace cannot be opened.
            OSError: A socket or file cannot be opened.
        """
        # Imported here, so that fixed groups do not load the ZooKeeper client.
        from orderwire.messaging.total.sockets.views import GroupViews
        from orderwire.net.zookeeper.client import ClientSettings

        settings = settings or TotalGroupSettings()
        if type(least) is not int or least < 1:
            raise LocalProtocolError(f"least={least!r} must be a whole number, at least 1")
        if session_ns < SESSION_MS_MIN * NS_PER_MS:
            raise LocalProtocolError(
                f"session_ns={session_ns} must be at least {SESSION_MS_MIN * NS_PER_MS}: shorter "
                "sessions expire under load"
            )
        if trace is not None:
            trace.load()  # slow, so do it before other members depend on this one
        views = GroupViews(
            zookeeper,
            name,
            least=least,
            client=ClientSettings(session_ns=session_ns),
            access=access,
        )
        return await cls.enter_through(views, bind, settings, trace, wait_s)

    @classmethod
    async def enter_through(
        cls,
        views: ViewService,
        bind: str | None,
        settings: TotalGroupSettings,
        trace: Trace | None,
        wait_s: float,
    ) -> Self:
        """Internal: `enter` with any view service."""
        group: Self | None = None
        try:
            async with asyncio.timeout(wait_s):
                own = await views.enter()
                host = bind or loopback_of(views.server_host)
                group = cls._open(
                    own.process,
                    own.incarnation,
                    members=1,
                    bind=host,
                    relay=(host, 0),
                    settings=settings,
                    joining=True,
                )
                group._views = views
                group._own = own
                views.on_view = group._follow
                views.on_blocked = group._exclude
                group._member.on_silent = views.silent
                if trace is not None:
                    group._record(trace, members=None, hung_ns=views.id_kept_ns)
                group._follow(views.view)
                while not group.members:
                    if group._excluded is not None:
                        raise MembershipLostError(
                            f"not a member: {group._port.refused or group._excluded}"
                        )
                    group._state_changed.clear()
                    await group._state_changed.wait()
        except BaseException as error:
            refused = None if group is None else group._port.refused
            lacking = refused or views.lacking()
            hint = group._relay_hint() if group and not refused else ""
            try:
                if group is not None:
                    await group._abandon()
            finally:
                await views.leave()
            if type(error) is TimeoutError:
                raise TimeoutError(f"{lacking} after {wait_s:g} s{hint}") from None
            raise
        return group

    @classmethod
    def _open(
        cls,
        me: ProcessId,
        incarnation: int,
        members: int,
        bind: str | None,
        relay: Address,
        settings: TotalGroupSettings,
        *,
        joining: bool = False,
    ) -> Self:
        anywhere = "::" if ":" in relay[0] else "0.0.0.0"
        host = bind or (loopback_of(relay[0]) if is_loopback(relay[0]) else anywhere)
        protected = settings.insecure or settings.credentials is not None
        if not protected and not (is_loopback(host) and is_loopback(relay[0])):
            raise LocalProtocolError(
                f"traffic between {host} and {relay[0]} would leave this host without encryption "
                "or authentication; use 127.0.0.1, pass credentials=, or pass insecure=True"
            )
        core = TachikawaST(
            me,
            TotalSettings(
                members=members,
                delivery=settings.delivery,
                window=settings.window,
                buffers=max(settings.buffers, members),
                ack_delay_ns=100 * NS_PER_US,
                heartbeat_ns=5 * NS_PER_MS,
                first_poll_ns=20 * NS_PER_MS,
                heartbeat_max_ns=HEARTBEAT_MAX_NS,
                control_ns=4 * NS_PER_MS,
                nak_ns=4 * NS_PER_MS,
                guard_ns=2 * NS_PER_MS,
                fail_ns=settings.fail_ns,
                unanimous=joining,
                view_backoff=True,
            ),
            joining=joining,
        )
        limits = PackLimits(
            pack_bytes=settings.pack_bytes, queue_messages_max=settings.queue_messages_max
        )
        clock = GroupClock(origin_ns=shared_origin_ns())
        member = TotalMember(
            core,
            TachikawaSTCodec(),
            clock,
            limits,
            lambda indication: group._on_indication(indication),
        )
        port = ChannelPort.open(
            (host, 0),
            me,
            incarnation,
            PortSettings(
                datagram_bytes_max=settings.datagram_bytes_max,
                multicast_interface=settings.multicast_interface,
                repeats=settings.repeats,
                receive_bytes=settings.receive_bytes,
                outages=settings.outages,
                credentials=settings.credentials,
            ),
            received=member.on_pdu,
            drained=lambda: group._drained(),
            told=lambda: group._on_relay_status(),
            now=clock.now,
        )
        member.attach(port)
        group = cls(member, port, me, settings)
        return group

    def _record(self, trace: Trace, members: int | None, *, hung_ns: int | None = None) -> None:
        """Start tracing. `members` is the size of a fixed group, or None for a dynamic one."""
        from orderwire.messaging.total.tracing import GroupTracing  # imports Arrow

        self._tracing = GroupTracing(
            trace,
            self.me,
            self._member.clock,
            members=members,
            one_clock=is_loopback(self.address[0]),
            hung_ns=hung_ns,
        )
        self._member.trace = self._tracing.trace

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    # ------------------------------------------------------------------ writing

    @property
    def members(self) -> tuple[ProcessId, ...]:
        """Ids of the current members."""
        return tuple(member.process for member in self._member.core.view.members)

    @property
    def view(self) -> ChangeView:
        """The current membership view. Messages of earlier views may still be queued."""
        return self._member.core.view

    @property
    def excluded(self) -> str | None:
        """The reason why this member was excluded, or `None` if it was not."""
        return self._excluded

    @property
    def address(self) -> Address:
        """The `(host, port)` of this member's socket."""
        return self._port.address

    @property
    def waiting(self) -> int:
        """Number of messages in the send buffer."""
        return self._member.waiting

    @property
    def next_number(self) -> int:
        """Internal: the sequence number of this member's next message."""
        return self._member.next_number

    def can_spare(self, size: int) -> bool:
        """Internal: whether a message of this size would leave space in the send buffer."""
        return self._member.can_spare(size)

    @property
    def room(self) -> int:
        """Free message slots in the send buffer. Large messages may reach its byte limit first."""
        limits = self._member.limits
        return 0 if self._member.is_full else limits.queue_messages_max - self.waiting

    async def write(
        self, payload: bytes, destinations: Iterable[int] | Destinations | None = None
    ) -> int:
        """Send a message, waiting for space in the send buffer if necessary.

        Args:
            payload: A bytes-like payload.
            destinations: Member ids such as `[0, 2]`, a bit mask such as `message.destinations`, or
                `None` for all members. Former members are skipped.

        Returns:
            The message's sequence number at this member.

        Raises:
            MessageTooLargeError: The payload exceeds 48,000 bytes.
            PayloadTypeError: The payload is not bytes-like.
            ClosedError: This member is closed.
            MembershipLostError: This member was excluded.
            LocalProtocolError: The destinations are empty or unknown.
        """
        if self._member.is_full:
            await self.wait_room()
        return self.write_now(payload, destinations)

    def write_now(
        self, payload: bytes, destinations: Iterable[int] | Destinations | None = None
    ) -> int:
        """Send a message without waiting.

        Args:
            payload: A bytes-like payload.
            destinations: As for `write`.

        Returns:
            The message's sequence number at this member.

        Raises:
            BufferFullError: The send buffer is full; await `wait_room` and retry.
            LocalProtocolError: As for `write`.
        """
        self._check()
        if type(payload) is not bytes:
            if not isinstance(payload, bytes | bytearray | memoryview):
                raise PayloadTypeError(
                    f"payload must be bytes, got {type(payload).__name__}; encode it first"
                )
            payload = bytes(payload)
        return self._member.write(payload, self._mask(destinations))

    def write_parts(
        self, parts: Iterable[bytes], destinations: Iterable[int] | int | None, numbers: int = 1
    ) -> int:
        """Internal: queue messages regardless of buffer space; return the last one's number."""
        self._check()
        mask = self._mask(destinations)
        for part in parts:
            number = self._member.write(part, mask, begun=True, numbers=numbers)
        return number

    def hold_from(self, number: int | None) -> None:
        """Internal: keep the queued messages from this number on, or with None send them all."""
        self._member.hold_from(number)

    def withdraw(self, numbers: Container[int]) -> None:
        """Internal: send these held messages to no member."""
        self._member.withdraw(numbers)

    def position_of(self, message: TotalMessage) -> int:
        """Internal: return how many messages of its source precede the last one that was read."""
        return self._tallies[message.source].unpacked - len(self._ready) - 1

    async def wait_room(self) -> None:
        """Wait for space in the send buffer.

        Raises:
            ClosedError: This member is closed.
            MembershipLostError: This member was excluded.
        """
        self._check()
        while self._member.is_full:
            await self._member.room()
            self._check()

    def _watch_buffers(self) -> None:
        """Name the members whose buffers have held back this one's messages at two checks."""
        full = set(self._member.full_destinations())
        stuck = full & self._full
        for process in sorted(stuck - self._full_reported):
            _LOG.warning(
                "member %s of a total-order group does not read its messages; messages to it "
                "wait, and so do their senders' later ones",
                self.name_of(ProcessId(process)),
            )
        self._full = full
        self._full_reported = stuck
        self._watch_timer: asyncio.TimerHandle = self._owner.loop.call_later(
            FULL_CHECK_S, self._watch_buffers
        )

    def _check(self) -> None:
        if get_ident() != self._owner.ident:
            self._owner.check()
        if self._excluded is not None:
            raise MembershipLostError(f"this member has left its group: {self._excluded}")
        if self._closed:
            raise ClosedError("this member has left its group")

    def _mask(self, destinations: Iterable[int] | int | None) -> int:
        if destinations is None:
            return EVERYBODY
        present = sum(1 << process for process in self.members)
        known = self._seen | present  # The newest view may not have been indicated yet.
        mask = 0
        if isinstance(destinations, int):
            mask = destinations
            if not 0 <= mask < 1 << GROUP_SIZE_MAX:
                raise LocalProtocolError(
                    f"destinations={mask} is not a valid member bit mask; pass member ids, as in "
                    "[0, 2]"
                )
        else:
            for process in destinations:
                if not isinstance(process, int) or not 0 <= process < GROUP_SIZE_MAX:
                    raise LocalProtocolError(
                        f"destination {process!r} is not a member id, expected 0 to "
                        f"{GROUP_SIZE_MAX - 1}"
                    )
                mask |= 1 << process
        if not mask:
            raise LocalProtocolError("a message needs at least one destination, got none")
        if mask & ~known:
            absent = [int(process) for process in members_of(mask & ~known)]
            raise LocalProtocolError(
                f"unknown destinations {absent}; current members are {[*map(int, self.members)]}"
            )
        return mask & present

    async def sent(self) -> None:
        """Wait until every written message has reached all its surviving destinations.

        Raises:
            ClosedError: This member was closed first.
            MembershipLostError: This member was excluded first.
        """
        while self._member.waiting or not self._member.core.has_sent_all:
            self._check()
            await asyncio.sleep(0.002)

    async def settled(self) -> None:
        """Wait until all written messages have arrived and all received ones are ready to read.

        Raises:
            ClosedError: This member was closed first.
            MembershipLostError: This member was excluded first.
        """
        while not (self._member.core.is_at_rest and not self._member.waiting):
            self._check()
            await asyncio.sleep(0.002)

    # ------------------------------------------------------------------ reading

    def __aiter__(self) -> AsyncIterator[TotalMessage]:
        """Iterate over messages in total order until this member is closed or excluded."""
        return cast(AsyncIterator[TotalMessage], self._events(views=False))

    def events(self) -> AsyncIterator[TotalMessage | Installed]:
        """Iterate over messages and view changes until this member is closed or excluded.

        Yields:
            Each `TotalMessage` and `Installed` view, in total order.
        """
        return self._events(views=True)

    async def _events(self, *, views: bool) -> AsyncIterator[TotalMessage | Installed]:
        while True:
            ready = self._ready
            while ready:
                yield ready.popleft()
            if not self._inbox:
                if self._closed or self._excluded is not None:
                    return
                self._arrived.clear()
                await self._arrived.wait()
                continue
            indication = self._inbox.popleft()
            if isinstance(indication, Installed) and views:
                yield indication
            elif isinstance(indication, Delivered):
                self._inbox_packs -= 1
                self._member.unread(self._inbox_packs)
                try:
                    ready.extend(unpack(indication))
                except RemoteProtocolError:
                    self.malformed_packs += 1
                tally = self._tallies[indication.source]
                first = ready[0].number if ready else tally.next_number
                tally.add_pack(indication.number, first, len(ready) or 1)

    def _on_indication(self, indication: MemberIndication) -> None:
        if isinstance(indication, Delivered):
            self._inbox.append(indication)
            self._inbox_packs += 1
            self._member.core.unread = self._inbox_packs
        elif isinstance(indication, Installed):
            self._inbox.append(indication)
            for member in indication.members:
                self._seen |= 1 << member.process
            if self._views is not None:
                self._views.installed(indication.number)
            self._state_changed.set()
        elif isinstance(indication, Suspected):
            if self._views is not None:
                self._views.look_again()
        else:
            self._exclude(f"view {indication.number} excludes this member")
        self._arrived.set()

    # ------------------------------------------------------------------ views

    def _follow(self, stored: StoredView) -> None:
        """Pass new views to the core, and switch to their relay."""
        relay = stored.relay
        for view in stored.since():
            if view.number <= self._view_number or self._excluded is not None:
                continue
            self._view_number = view.number
            if self._own in view.members:
                self._was_in_view = True
                if relay is not None:
                    address = split_address(relay.address)
                    if is_wildcard(address[0]):  # it shares ZooKeeper's host, as in `orderwire up`
                        assert self._views is not None
                        address = self._views.server_host, address[1]
                    protected = self._settings.insecure or self._settings.credentials is not None
                    if not protected and not is_loopback(address[0]):
                        self._exclude(
                            f"relay {relay.address} is not on a loopback address, which requires "
                            "credentials= or insecure=True"
                        )
                        return
                    self._port.use(address, relay.incarnation)
            elif self._was_in_view:
                others = tuple(m for m in view.members if m.process != self.me)
                view = ChangeView(view.number, others)
            else:
                continue
            try:
                self._member.change_view(view)
            except LocalProtocolError as error:
                self._exclude(str(error))

    def _exclude(self, why: str) -> None:
        """Stop the protocol after a loss of membership, and wake all waiters."""
        if self._excluded is None:
            self._excluded = why
            self._member.close()
            self._state_changed.set()
            self._arrived.set()

    def _drained(self) -> None:
        self._last_received_ns = self._member.now()
        self._member.on_drained()

    # ------------------------------------------------------------------ joining and leaving

    async def _all_present(self, wanted: int) -> None:
        while self._port.present & wanted != wanted:
            if self._port.refused is not None:
                raise LocalProtocolError(self._port.refused)
            self._state_changed.clear()
            await self._state_changed.wait()

    def _absent(self, relay: str, members: int) -> str:
        """Describe which members are missing, or that the relay is."""
        if self._port.relay is None:
            return f"no response from relay {relay}"
        absent = ((1 << members) - 1) & ~self._port.present
        return f"members {[*map(int, members_of(absent))]} have not connected to relay {relay}"

    def _relay_hint(self) -> str:
        if self._port.relay is not None:
            return ""
        if self._settings.credentials is None:
            return " (the relay needs an open TCP port)"
        return " (with credentials, the relay needs --tls-cert and an open TCP port)"

    def _on_relay_status(self) -> None:
        """Handle a status update from the relay."""
        self._state_changed.set()
        if self._port.replaced is not None:
            self._exclude(self._port.replaced)

    async def close(self, *, wait_s: float = 5.0) -> None:
        """Wait for in-flight messages, then leave the group.

        A member of a fixed group also waits until the others no longer need its responses.

        Args:
            wait_s: Maximum wait in seconds.

        Raises:
            TraceError: The trace is incomplete.
        """
        if self._closed:
            return
        self._owner.check()
        linger_ns = self._settings.linger_ns
        is_quiescent = False
        try:
            async with asyncio.timeout(wait_s):
                await self.settled()
                while (
                    self._views is None
                    and (left_ns := self._last_received_ns + linger_ns - self._member.now()) > 0
                ):
                    await asyncio.sleep(left_ns / NS_PER_S)
            is_quiescent = self._member.core.is_at_rest
        except (TimeoutError, LocalProtocolError):
            pass
        finally:
            await self._leave(is_quiescent=is_quiescent)

    async def _leave(self, *, is_quiescent: bool) -> None:
        """Stop, and leave the views even if cancelled: a session left open blocks the group."""
        self._end(is_quiescent=is_quiescent)
        try:
            await self._port.closed()
        finally:
            if self._views is not None:
                await self._views.leave()
        if self._tracing is not None:
            await self._tracing.close()

    async def _abandon(self) -> None:
        """Clean up after a failed join."""
        self._end()
        await self._port.closed()
        if self._tracing is not None:
            with contextlib.suppress(TraceError, OSError):
                await self._tracing.close()

    def _end(self, *, is_quiescent: bool = False) -> None:
        """Stop the protocol. `is_quiescent`: no message from or to this member is in flight."""
        self._closed = True
        self._watch_timer.cancel()
        self._member.close()
        self._port.close()
        self._arrived.set()
        if self._tracing is not None:
            self._tracing.finish(whole=is_quiescent)

    def identity(self, member: Member) -> Identity | None:
        """Return the name and permissions in a member's certificate, or `None` if unknown.

        Args:
            member: A member of a view. Without credentials, it has all permissions.
        """
        return self._port.identity(member.process, member.incarnation)

    def counters(self) -> dict[str, int]:
        """Return this member's protocol and transport counters by name."""
        member = self._member
        return {
            **self._port.counters,
            **member.counters,
            "packs": member.packs,
            "malformed PDUs": member.malformed.total(),
            "epoch": member.core.epoch[1],
        }
