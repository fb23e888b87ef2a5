"""Runs one voter's view service and relay."""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from random import SystemRandom
from typing import Protocol

import msgspec

from orderwire.base import (
    NS_PER_S,
    Effects,
    Indicate,
    Instant,
    MembershipLostError,
    ProcessId,
    Send,
)
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.core.view_rules import RelayAt, StoredView
from orderwire.messaging.total.core.voting.diagnosis import diagnosis
from orderwire.messaging.total.core.voting.messages import (
    Founding,
    Message,
    Node,
    VotedView,
    VoterHeartbeat,
)
from orderwire.messaging.total.core.voting.service import (
    QUARANTINE_SESSIONS,
    Command,
    Fence,
    HasInstalled,
    Outrank,
    Reached,
    Removed,
    RequestJoin,
    RequestLeave,
    Unresponsive,
    VoterFenced,
    VotingService,
    VotingSettings,
)
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.messaging.total.sockets.relay_probe import RelayProbe
from orderwire.messaging.total.sockets.voter_file import VoterFile
from orderwire.net.addresses import join_address, split_address
from orderwire.net.datagram import Address
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

LEAVE_S = 2.0
"""How long a leaving voter keeps its vote and its relay, while the others decide the next view."""
UNRESPONSIVE_SESSIONS = 3
"""A member that sends heartbeats may ignore the channel for this many session timeouts."""


class VoterLinks(Protocol):
    """A node's authenticated connections. Messages to a peer that is not connected are lost."""

    host: str
    """The local address."""
    credentials: Credentials | None

    def voters(self) -> Iterable[ProcessId]:
        """Return the connected peers that have a voter's name."""
        ...

    def host_of(self, peer: ProcessId) -> str:
        """Return the address at which this node reaches a peer."""
        ...

    def send(self, peers: Iterable[ProcessId], message: Message) -> None:
        """Send a message."""
        ...

    def suspect(self, name: str) -> None:
        """Look for another path to a voter that has fallen silent."""
        ...


def _now() -> Instant:
    return Instant(time.monotonic_ns())


class VotingNode:
    """A voter's part in one group. It outlasts an exclusion, so the voter keeps its vote."""

    def __init__(
        self,
        group: str,
        settings: VotingSettings,
        links: VoterLinks,
        relay: ChannelRelay,
        file: VoterFile | None,
    ) -> None:
        self.group = group
        self.settings = settings
        self.links = links
        memory = None if file is None else file.memory
        self.core = VotingService(settings, SystemRandom(), _now(), memory)
        self.view = VotedView()
        """The core's view, with the address at which this node reaches the relay."""
        self.founding: Founding | None = None
        """That of `view`, unless this voter has left its lineage."""
        self.on_fenced: Callable[[str], None] = lambda why: None
        """Called when a founding in which this voter had no part has superseded its own."""
        self.membership: VoterViews | None = None
        """The voter's current membership; None before it enters, and after it leaves."""
        self.disk_failure = ""
        """Why the core's state is not saved. Meanwhile this node neither sends nor receives."""
        self._relay = relay
        self._file = file
        self._indications: deque[object] = deque()
        """Those that wait until the core's state has been saved."""
        self._hosts: dict[Node, str] = {}
        """The address of each voter that is not suspected, and of the view's host."""
        self._live_names: set[str] = set()
        """The voters that were not suspected at the last tick."""
        self._probes: dict[int, RelayProbe] = {}
        """By `VoterHeartbeat.run`."""
        self._changed = asyncio.Event()
        self._has_warned = self._is_closed = False
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.Handle = self._loop.call_soon(self._wake)
        self.send_heartbeat(links.voters())

    def send_heartbeat(self, peers: Iterable[ProcessId]) -> None:
        """Send these voters a heartbeat ahead of the next one."""
        if self._save():
            self.links.send(peers, self.core.heartbeat())

    def outrank(self, number: int) -> None:
        """Have the voters adopt the higher number that the log has given this founding."""
        self.submit(Outrank(number))

    def fence(self, lineage: int, why: str) -> None:
        """Leave a lineage that the log shows to be superseded, and tell its other voters."""
        self.submit(Fence(lineage, why))

    def submit(self, command: Command) -> None:
        """Pass a command to the core."""
        if not self._is_closed:
            self._apply(self.core.submit(command, _now()))

    def receive(self, peer: ProcessId, message: Message) -> None:
        """Pass a message to the core. Raises RemoteProtocolError."""
        if self.disk_failure:
            return
        effects = self.core.receive(peer, message, _now())
        host = self._hosts[message.sender] = self.links.host_of(peer)
        if isinstance(message, VoterHeartbeat):
            self._probe(message.run, (host, split_address(message.relay)[1]))
        self._apply(effects)

    def _probe(self, run: int, relay: Address) -> None:
        if run not in self._probes:
            reached = partial(self.submit, Reached(run))
            self._probes[run] = RelayProbe(relay, self.links.host, self.links.credentials, reached)
        self._probes[run].relay = relay

    async def until(self, holds: Callable[[], object]) -> None:
        """Wait for a condition on this node or its core."""
        while not holds():
            self._changed.clear()
            await self._changed.wait()

    async def close(self) -> None:
        """Stop voting and relaying."""
        self._is_closed = True
        self._timer.cancel()
        tasks = [each.task for each in self._probes.values()]
        for task in tasks:
            task.cancel()
        await self._relay.close()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _wake(self) -> None:
        core = self.core
        effects = core.wake(_now())
        delay_s = (core.next_deadline() - _now()) / NS_PER_S
        self._timer = self._loop.call_later(delay_s + 0.001, self._wake)  # uvloop rounds down
        self._apply(effects)
        alive = core.voters_heard()
        names = {each.name for each in alive}
        for name in self._live_names - names:
            self.links.suspect(name)
        self._live_names = names
        for node in self._hosts.keys() - {*alive, core.view.host}:
            del self._hosts[node]
        for run in self._probes.keys() - {each.run for each in alive.values()}:
            self._probes.pop(run).task.cancel()
        is_blocked = core.is_cut_off and core.member is not None
        if is_blocked and not self._has_warned and not self.disk_failure:
            _LOG.warning("%s delivers nothing: %s", self.settings.name, self.lacking())
        self._has_warned = is_blocked

    def _save(self) -> bool:
        """Sync the core's state if it has changed; return whether the disk has it."""
        file = self._file
        if file is None:
            return True
        try:
            if (memory := self.core.memory()) != file.memory or self.disk_failure:
                file.save(memory)
        except OSError as error:
            is_new = not self.disk_failure
            self.disk_failure = file.explain(error)
            if is_new:
                _LOG.error("%s. It does not vote meanwhile", self.disk_failure)
                if self.membership is not None:
                    self.membership.on_blocked(self.disk_failure)
                self._changed.set()
            return False
        self.disk_failure = ""
        return True

    def _apply(self, effects: Effects) -> None:
        self._indications += [each.indication for each in effects if isinstance(each, Indicate)]
        if not self._save():
            return
        for effect in effects:
            if not isinstance(effect, Indicate):
                peers = [effect.to] if isinstance(effect, Send) else self.links.voters()
                self.links.send(peers, effect.pdu)
        decision = self.core.register.decision
        self.founding = None if decision is None else decision.founding
        while self._indications:  # last, because the member may submit newer state
            match self._indications.popleft():
                case VotedView() as view:
                    self._use(view)
                case VoterFenced(why):
                    _LOG.error("%s is fenced in group %r: %s", self.settings.name, self.group, why)
                    self.on_fenced(why)
                case Removed(why) if self.membership is not None:
                    self.membership.on_blocked(why)
        self._changed.set()

    def _use(self, view: VotedView) -> None:
        if view.relay is not None and view.host is not None:
            host, port = split_address(view.relay.address)
            incarnation = view.relay.incarnation
            # The relay of this voter's earlier process is not this one.
            hosts = view.host == self.core.register.me and self.core.member in view.members
            if hosts and self._relay.incarnation != incarnation:
                self._relay.renew(incarnation)
            relay = RelayAt(join_address(self._hosts.get(view.host, host), port), incarnation)
            names = ", ".join(each.node.name for each in view.admissions)
            _LOG.info(
                "view %d of group %r: %s; relay at %s",
                *(view.number, self.group, names, view.host.name),
            )
            view = msgspec.structs.replace(view, relay=relay)
        self.view = view
        if self.membership is not None:
            self.membership.view = view
            self.membership.on_view(view)

    def unready(self) -> str:
        """Return `lacking`, or an empty string if this voter is in a view with a majority."""
        core = self.core
        works = core.member in self.view.members and core.is_served() and not self.disk_failure
        return "" if works else self.lacking()

    def lacking(self) -> str:
        """Describe why this node is in no working view."""
        return self.disk_failure or diagnosis(self.core, self.group)


class VoterViews:
    """One membership of a node. See `ViewService`."""

    def __init__(self, node: VotingNode) -> None:
        self.view: StoredView = node.view
        self.on_view: Callable[[StoredView], None] = lambda view: None
        self.on_blocked: Callable[[str], None] = self._removed_early
        self.server_host = "::1" if ":" in node.links.host else "127.0.0.1"
        self.id_kept_ns = (QUARANTINE_SESSIONS - 1) * node.settings.session_ns
        self._node = node
        self._removed = ""
        """Why the membership ended before its owner had set `on_blocked`; otherwise empty."""

    def _removed_early(self, why: str) -> None:
        self._removed = why

    async def enter(self) -> Member:
        """Wait for a view with this node. Raises MembershipLostError."""
        node = self._node
        await node.until(lambda: not node.disk_failure)
        node.membership = self
        node.submit(RequestJoin())
        await node.until(lambda: node.core.member in node.view.members or self._removed)
        if self._removed:
            raise MembershipLostError(f"not a member: {self._removed}")
        assert node.core.member is not None
        return node.core.member

    def installed(self, number: int) -> None:
        """Publish that the member has installed a view."""
        # The member is in the middle of a step, and the core may respond with the next view.
        asyncio.get_running_loop().call_soon(self._submit, HasInstalled(number))

    def look_again(self) -> None:
        """Do nothing: heartbeats keep this node up to date."""

    def silent(self, process: int, silent_ns: int) -> None:
        """Report a member that sends heartbeats, but has lost its path to the relay."""
        if silent_ns >= UNRESPONSIVE_SESSIONS * self._node.settings.session_ns:
            for member in self.view.members:
                if member.process == process:
                    asyncio.get_running_loop().call_soon(self._submit, Unresponsive(member))

    def _submit(self, command: Command) -> None:
        if self._node.membership is self:
            self._node.submit(command)

    def lacking(self) -> str:
        """Describe what the member waits for before it is in a view."""
        return self._node.lacking()

    async def leave(self) -> None:
        """End the membership. A voter waits until the others have taken over, if they can."""
        node = self._node
        if node.membership is not self:
            return
        node.membership = None
        node.submit(RequestLeave())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_S):
                await node.until(lambda: node.membership or not node.core.is_handing_over())
