"""Runs a node of the voters' view service, and a voter's relay."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from random import SystemRandom
from typing import Protocol

import msgspec

from orderwire.aio.net.addresses import join_address, split_address
from orderwire.aio.net.tls import Credentials
from orderwire.aio.total.admission import RefusedError, probe
from orderwire.aio.total.relay import ChannelRelay
from orderwire.kernel import (
    NS_PER_S,
    Effects,
    Indicate,
    Instant,
    MembershipLostError,
    ProcessId,
    RemoteProtocolError,
    Send,
)
from orderwire.ordering.total.pdu import Epoch, Member
from orderwire.ordering.total.view_rules import RelayAt, StoredView
from orderwire.ordering.total.voting.messages import Message, VotedView
from orderwire.ordering.total.voting.service import (
    QUARANTINE_SESSIONS,
    Command,
    HasInstalled,
    Join,
    Leave,
    Removed,
    Unresponsive,
    VotingService,
    VotingSettings,
)

_LOG = logging.getLogger(__name__)

LEAVE_S = 2.0
"""How long a leaving voter keeps its vote and its relay, while the others decide the next view."""
UNRESPONSIVE_SESSIONS = 3
"""A member that sends heartbeats may ignore the channel for this many session timeouts."""
PROBE_PAUSE_S = 0.1


class Links(Protocol):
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


def _now() -> Instant:
    return Instant(time.monotonic_ns())


class VotingNode:
    """A participant's part in one group. It outlasts an exclusion, so a voter keeps its vote."""

    def __init__(
        self, group: str, settings: VotingSettings, links: Links, relay: ChannelRelay | None
    ) -> None:
        self.group = group
        self.settings = settings
        self.links = links
        self.core = VotingService(settings, SystemRandom(), _now())
        self.view = VotedView()
        """The core's view, with the address at which this node reaches the relay."""
        self.membership: VoterViews | None = None
        self.relay_failure = ""
        """Why this client cannot use the relay."""
        self._relay = relay
        self._hosts: dict[str, tuple[int, str]] = {}
        """The incarnation and address of each voter that was heard last."""
        self._changed = asyncio.Event()
        self._has_warned = False
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.Handle = self._loop.call_soon(self._wake)
        links.send(links.voters(), self.core.heartbeat())

    def submit(self, command: Command) -> None:
        """Pass a command to the core."""
        self._apply(self.core.submit(command, _now()))

    def receive(self, peer: ProcessId, message: Message) -> None:
        """Pass a message to the core. Raises RemoteProtocolError."""
        sender = message.sender
        if sender.name in self.settings.voters:
            self._hosts[sender.name] = sender.incarnation, self.links.host_of(peer)
        self._apply(self.core.receive(peer, message, _now()))

    async def until(self, holds: Callable[[], object]) -> None:
        """Wait for a condition on the core."""
        while not holds():
            self._changed.clear()
            await self._changed.wait()

    async def close(self) -> None:
        """Stop voting and relaying."""
        self._timer.cancel()
        if self._relay is not None:
            await self._relay.close()

    def _wake(self) -> None:
        effects = self.core.wake(_now())
        delay_s = (self.core.next_deadline() - _now()) / NS_PER_S
        self._timer = self._loop.call_later(delay_s + 0.001, self._wake)  # uvloop rounds down
        self._apply(effects)
        is_blocked = self.core.is_cut_off and self.core.member is not None
        if is_blocked and not self._has_warned:
            _LOG.warning("%s delivers nothing: %s", self.settings.name, self.lacking())
        self._has_warned = is_blocked

    def _apply(self, effects: Effects) -> None:
        indications = []
        for effect in effects:
            if isinstance(effect, Indicate):
                indications.append(effect.indication)
            else:
                peers = [effect.to] if isinstance(effect, Send) else self.links.voters()
                self.links.send(peers, effect.pdu)
        for indication in indications:  # last, because the member may submit newer state
            if not isinstance(indication, Removed):
                self._use(indication)
            elif self.membership is not None:
                self.membership.on_blocked(indication.why)
        self._changed.set()

    def _use(self, view: VotedView) -> None:
        if view.relay is not None and view.host is not None:
            relay = self.view.relay
            if relay is None or relay.incarnation != view.relay.incarnation:
                host, port = split_address(view.relay.address)
                incarnation, known_host = self._hosts.get(view.host.name, (0, ""))
                if incarnation == view.host.incarnation:
                    host = known_host
                elif view.host == self.core.register.me and self._relay is not None:
                    self._relay.renew(view.relay.incarnation)
                relay = RelayAt(join_address(host, port), view.relay.incarnation)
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

    def lacking(self) -> str:
        """Describe why this node is in no working view."""
        core = self.core
        settings = self.settings
        heard = {each.name for each in core.voters_heard()}
        if settings.name in heard:
            return f"another voter is named {settings.name!r}; stop it, or use another name"
        if core.has_majority():
            if not self.view.members and settings.least > len(settings.voters):
                return f"fewer than {settings.least} members have joined group {self.group!r}"
            return self.relay_failure or (
                f"the voters of group {self.group!r} have formed no view with this member; check "
                "that it can reach all of them"
            )
        missing = [name for name in settings.voters if name not in (*heard, settings.name)]
        if not missing:
            return f"the voters of group {self.group!r} do not reach each other"
        needs = "all voters to begin" if core.register.decision is None else "a majority of voters"
        return (
            f"group {self.group!r} needs {needs}, each with a writer or reader in this order, but "
            f"has no response from {', '.join(map(repr, missing))}"
        )


class VoterViews:
    """One membership of a node. See `ViewService`."""

    def __init__(self, node: VotingNode) -> None:
        self.view: StoredView = node.view
        self.on_view: Callable[[StoredView], None] = lambda view: None
        self.on_blocked: Callable[[str], None] = self._removed_early
        self.epoch: Callable[[], Epoch] = lambda: (-1, 0)
        self.server_host = "::1" if ":" in node.links.host else "127.0.0.1"
        self.id_kept_ns = (QUARANTINE_SESSIONS - 1) * node.settings.session_ns
        self._node = node
        self._removed = ""

    def _removed_early(self, why: str) -> None:
        self._removed = why

    async def enter(self) -> Member:
        """Wait for a view with this node. Raises MembershipLostError."""
        node = self._node
        if not node.core.is_voter:
            await self._reach_relay()
        node.membership = self
        node.submit(Join())
        await node.until(lambda: node.core.member)
        if self._removed:
            raise MembershipLostError(f"not a member: {self._removed}")
        assert node.core.member is not None
        return node.core.member

    async def _reach_relay(self) -> None:
        """Wait until the relay would admit this client, which would otherwise pause the group."""
        node = self._node
        await node.until(lambda: node.view.relay or node.core.has_majority())
        while (relay := node.view.relay) is not None:
            try:
                async with asyncio.timeout(node.settings.session_ns / NS_PER_S):
                    address = split_address(relay.address)
                    await probe(address, node.links.host, node.links.credentials)
            except RefusedError as error:
                node.relay_failure = str(error)
            except (OSError, RemoteProtocolError):
                node.relay_failure = (
                    f"no response from the relay at {relay.address}; give the voters a relay_port= "
                    "that the firewall passes"
                )
            else:
                break
            await asyncio.sleep(PROBE_PAUSE_S)
        node.relay_failure = ""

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
        node.submit(Leave())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_S):
                await node.until(lambda: node.membership or not node.core.is_handing_over())
