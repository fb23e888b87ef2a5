"""A voter's hub: its membership of the view, and its copy of the sessions.

In each new view, every hub sends a `HubStatus` with whether it has the state. When the last one is
delivered, a hub that has the state sends a `HubSnapshot` to those that lack it.

A hub has these states:

- *Joining* (`_group` is None), until a view admits this voter.
- *Collecting* the statuses, without a state. If no hub has one, all begin to serve a new era
  without sessions. Otherwise this hub awaits the snapshot.
- *Awaiting* the snapshot (`_early` is a list). It serves once that arrives, or collects again if a
  new view comes first.
- *Serving* (`_sessions` is set), also across changes of view.

An exclusion or an error discards the state, and the hub joins again until it is closed.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable

import msgspec

from orderwire.base import LocalProtocolError, OrderwireError, ProcessId
from orderwire.base.backoff import Backoff
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.subscriber.callbacks import TURN_S
from orderwire.messaging.total.core.pdu import Installed, Member
from orderwire.messaging.total.core.voting.service import QUARANTINE_SESSIONS
from orderwire.messaging.total.fragments import Defragmenter, fragments
from orderwire.messaging.total.group import TotalGroup
from orderwire.messaging.total.hub.appender import Appending, Appointment
from orderwire.messaging.total.hub.links import GroupLinks
from orderwire.messaging.total.hub.messages import (
    SESSION_BITS,
    Change,
    HubSnapshot,
    HubStatus,
    Operation,
    decode_operation,
    encode,
)
from orderwire.messaging.total.hub.serving import Serving
from orderwire.messaging.total.hub.sessions import VIEWS_PER_ERA, HubSessions
from orderwire.messaging.total.hub.state import HubState
from orderwire.messaging.total.joining import TotalPlace, member_settings
from orderwire.messaging.total.sockets.pack import TotalMessage
from orderwire.messaging.total.sockets.voting import VoterViews, VotingNode

_LOG = logging.getLogger(__name__)

REJOIN_MIN_S = 0.05
REJOIN_MAX_S = 2.0
_POLL_S = 0.005


class Hub:
    """Keeps a voter in its group's view until it is closed.

    Args:
        order: The group's order.
        place: Where this voter runs.
        node: Its part of the view service.
        links: Its connections to clients.
        appending: Its part in writing the log.
    """

    def __init__(
        self,
        order: SelectiveTotal,
        place: TotalPlace,
        node: VotingNode,
        links: GroupLinks,
        appending: Appending,
    ) -> None:
        self._order = order
        self._place = place
        self._node = node
        self._appending = appending
        self._group: TotalGroup | None = None
        self._sessions: HubSessions | None = None
        self._view: dict[ProcessId, Member] = {}
        self._view_number = 0
        self._statuses: dict[Member, HubStatus] = {}
        """Those that have been delivered in this view."""
        self._early: list[Callable[[], None]] | None = None
        """The operations that follow the awaited snapshot; None unless one is awaited."""
        self._is_closing = False
        self.serving = Serving(links, order.session_ns, self.submit, self.obstacle)
        self._running = asyncio.create_task(self._run())

    def obstacle(self) -> str:
        """Return why this hub serves no client now, or an empty string."""
        if self._is_closing:
            return "it is closing"
        if self._sessions is None:
            return self._node.unready() or "it is joining the other voters"
        return self._node.unready()

    def submit(self, operation: Operation, to: list[ProcessId] | None = None) -> None:
        """Put an operation in order. It is lost if this membership ends first."""
        if self._group is not None:
            with contextlib.suppress(LocalProtocolError):
                self._group.write_parts(fragments(encode(operation)), to)

    async def _run(self) -> None:
        place = self._place
        settings = member_settings(self._order, place)
        wait_s = self._order.enter_ms / 1_000
        backoff = Backoff(REJOIN_MIN_S, REJOIN_MAX_S)
        while not self._is_closing:
            try:
                views = VoterViews(self._node)
                group = await TotalGroup.enter_through(views, place.host, settings, None, wait_s)
            except (OSError, OrderwireError) as error:
                _LOG.warning(
                    "voter %r is not in group %r: %s", place.name, self._order.group, error
                )
            else:
                backoff.reset()
                await self._serve(group)
            await asyncio.sleep(backoff.next())

    async def _serve(self, group: TotalGroup) -> None:
        self._group = group
        try:
            await self._read(group)
        except Exception as error:  # it rejoins, and gets the state again
            _LOG.exception("the hub of group %r has failed", self._order.group)
            group._exclude(repr(error))
        finally:
            self._group = self._sessions = self._early = None
            self.serving.end(group.excluded or "it is closing")
            self._appending.stop()
            await group.close(wait_s=0.0)
        if group.excluded is not None:
            name = self._place.name
            _LOG.warning("voter %r has left group %r: %s", name, self._order.group, group.excluded)

    async def _read(self, group: TotalGroup) -> None:
        loop = asyncio.get_running_loop()
        defragmenter = Defragmenter()
        turn_ends = loop.time() + TURN_S
        async for event in group.events():
            if isinstance(event, Installed):
                for process in event.departed:
                    defragmenter.abandon(process)
                self._install(event)
            elif (payload := defragmenter.add(event.source, event.payload)) is not None:
                self._on_operation(group, event, decode_operation(payload))
            if loop.time() > turn_ends:
                await asyncio.sleep(0)
                turn_ends = loop.time() + TURN_S

    def _install(self, view: Installed) -> None:
        self._view = {each.process: each for each in view.members}
        self._view_number = view.number
        self._statuses = {}
        self._early = None
        status = HubStatus(
            view=view.number,
            name=self._place.name,
            has_state=self._sessions is not None,
            has_log=self._appending.log.is_usable,
            era=secrets.randbits(SESSION_BITS) + 1,
            least=self._order.least,
            quarantine_ns=QUARANTINE_SESSIONS * self._order.session_ns,
        )
        self.submit(status)

    def _on_operation(self, group: TotalGroup, message: TotalMessage, operation: Operation) -> None:
        hub = self._view[message.source]
        me = self._view[group.me]
        if isinstance(operation, HubStatus):
            if operation.view == self._view_number:
                self._statuses[hub] = operation
                if len(self._statuses) == len(self._view):
                    self._share_state(me)
        elif isinstance(operation, HubSnapshot):
            if operation.view == self._view_number and self._early is not None:
                self._begin(msgspec.msgpack.decode(operation.state, type=HubState), me)
        elif self._sessions is not None:
            self._apply(hub, operation, message.stamp, me)
        elif self._early is not None:
            self._early.append(lambda: self._apply(hub, operation, message.stamp, me))

    def _share_state(self, me: Member) -> None:
        """Give every hub of the view the state."""
        hubs = sorted(self._statuses)
        lacking = [each for each in hubs if not self._statuses[each].has_state]
        if self._sessions is not None:
            self._sessions.install(self._statuses)
            if lacking and me == min(set(hubs).difference(lacking)):
                snapshot = HubSnapshot(self._view_number, encode(self._sessions.state))
                self.submit(snapshot, [each.process for each in lacking])
            self._changed(me, None, me)
        elif lacking == hubs:
            first = self._statuses[hubs[0]]
            state = HubState(
                era=first.era,
                view=self._view_number * VIEWS_PER_ERA,
                least=first.least,
                quarantine_ns=first.quarantine_ns,
            )
            HubSessions(state).install(self._statuses)
            self._begin(state, me)
        else:
            self._early = []

    def _begin(self, state: HubState, me: Member) -> None:
        self._sessions = HubSessions(state)
        self.serving.begin(self._sessions, me)
        early = self._early or []
        self._early = None
        for apply in early:
            apply()
        self._changed(me, None, me)

    def _apply(self, hub: Member, change: Change, stamp: int, me: Member) -> None:
        assert self._sessions is not None
        self._sessions.apply(hub, change, stamp)
        self._changed(hub, change, me)

    def _changed(self, hub: Member, change: Change | None, me: Member) -> None:
        assert self._sessions is not None
        state = self._sessions.state
        self.serving.applied(hub, change)
        if state.uses_log:
            appointment = Appointment(state, state.term, self._view_number, self.submit)
            self._appending.follow(appointment if state.appender == me else None)

    async def close(self, linger_s: float) -> None:
        """Send the clients what they still lack, and leave the view."""
        group = self._group
        try:
            with contextlib.suppress(TimeoutError, LocalProtocolError):
                async with asyncio.timeout(linger_s):
                    await asyncio.sleep(0)  # for the last request of the local client
                    while group is not None and not self.obstacle():
                        await group.settled()
                        await asyncio.sleep(_POLL_S)
                        if self.serving.is_idle:
                            break
        finally:
            self._is_closing = True
            self.serving.close()
            self._appending.stop()
            if self._group is None:
                self._running.cancel()
            else:
                await self._group.close(wait_s=0.0)
                self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
