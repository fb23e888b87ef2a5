"""One node of the view service: failure detection, the choice of a coordinator, and founding.

Every node sends heartbeats to the voters, and the voters to every node. A voter that exchanges them
with a majority is a *candidate*. Each voter supports the relay's host while that is a candidate,
and otherwise the oldest one. The voter with a majority's support is the *coordinator*: it proposes
a view of the nodes that it hears, and hosts that view's relay. A broken link between two voters
therefore excludes at most one of them, instead of making each exclude the other in turn.

Safety depends only on `paxos`, and not on any timeout here. Time is counted in ticks of this node's
own timer, so a node that was frozen does not blame the others for their silence.
"""

from dataclasses import dataclass
from random import Random
from typing import TypeAlias, assert_never

import msgspec

from orderwire.kernel import (
    NS_PER_S,
    Broadcast,
    Effects,
    Indicate,
    Instant,
    ProcessId,
    RemoteProtocolError,
    Send,
    ms,
)
from orderwire.ordering.total.pdu import Member
from orderwire.ordering.total.voting.messages import (
    INCARNATION_BITS,
    Accepted,
    Decided,
    Decision,
    Heartbeat,
    Message,
    Node,
    PaxosMessage,
    Promise,
    VotedView,
)
from orderwire.ordering.total.voting.paxos import Register
from orderwire.ordering.total.voting.proposals import Coordinator

TICK_NS = ms(100)
HEARTBEAT_TICKS = 2
RECONNECT_TICKS = 2
"""A node whose connection has closed is suspected at this tick, unless it has reconnected."""
QUARANTINE_SESSIONS = 10
"""The member id of a silent node is not reused for this many session timeouts."""
CUT_OFF_SESSIONS = 3
GIVE_UP_SESSIONS = 50
"""A member that reaches no majority for this many session timeouts considers itself excluded."""


class VotingSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of one node."""

    name: str
    voters: tuple[str, ...]
    """The voters' names, in the same order at every node. The first founds the group."""
    session_ns: int
    """A node that is silent for this long is suspected."""
    relay: str = ""
    """The address of this voter's relay."""
    least: int = 1
    """The number of members required for the first view."""


class Join(msgspec.Struct, frozen=True):
    """Command: ask to become a new member."""


class Leave(msgspec.Struct, frozen=True):
    """Command: this node's member has stopped. A voter keeps its vote."""


class HasInstalled(msgspec.Struct, frozen=True):
    """Command: this node's member has installed a view."""

    number: int


class Unresponsive(msgspec.Struct, frozen=True):
    """Command: a member ignores requests on the channel. Repeat it for as long as that lasts."""

    member: Member


class Disconnected(msgspec.Struct, frozen=True):
    """Command: the connection to a peer has closed."""

    peer: ProcessId


class Removed(msgspec.Struct, frozen=True):
    """Indication: this node's member must stop."""

    why: str


Command: TypeAlias = Join | Leave | HasInstalled | Unresponsive | Disconnected


@dataclass
class _Peer:
    state: Heartbeat
    suspected_at: int
    """The tick from which it counts as failed."""
    is_closed: bool = False


class VotingService:
    """The protocol core of one node of the view service.

    Its `Broadcast` goes to the voters, and it indicates `VotedView` and `Removed`.

    The ids of peers are addresses of the transport, and unrelated to the member ids of a view.
    """

    def __init__(self, settings: VotingSettings, chance: Random, now: Instant) -> None:
        self._settings = settings
        self._chance = chance
        self.is_voter = settings.name in settings.voters
        self.register = self._new_register()
        self.view = VotedView()
        self.member: Member | None = None
        """Set from the first view that admits this node until `Leave`."""
        self._request = 0
        self._installed = -1
        self._unresponsive: dict[Member, int] = {}
        """The tick at which each report expires."""
        self._peers: dict[ProcessId, _Peer] = {}
        self._sent: Heartbeat | None = None
        self._session = -(-settings.session_ns // TICK_NS)
        self._tick = 0
        self._tick_at = Instant(now + TICK_NS)
        self._ticks_with_majority = self._ticks_without_majority = self._ticks_doomed = 0

    def _draw(self) -> int:
        return self._chance.randrange(1, 1 << INCARNATION_BITS)

    def _new_register(self) -> Register:
        return Register(Node(self._settings.name, self._draw()))

    # ------------------------------------------------------------------ contract

    def submit(self, command: Command, now: Instant) -> Effects:
        """Handle a command."""
        match command:
            case Join() | Leave():
                self._request = self._draw() if isinstance(command, Join) else 0
                self.member = None
                self._installed = -1
                self._unresponsive.clear()
            case HasInstalled():
                self._installed = command.number
            case Unresponsive():
                self._unresponsive[command.member] = self._tick + self._session
            case Disconnected():
                if (peer := self._peers.get(command.peer)) is not None:
                    peer.is_closed = True
                    peer.suspected_at = min(peer.suspected_at, self._tick + RECONNECT_TICKS)
            case _:
                assert_never(command)
        return self._step([])

    def receive(self, source: ProcessId, pdu: Message, now: Instant) -> Effects:
        """Handle a message whose sender's name is authentic. Raises RemoteProtocolError."""
        if isinstance(pdu, Heartbeat):
            return self._receive_heartbeat(source, pdu)
        if pdu.sender.name not in self._settings.voters:
            raise RemoteProtocolError(f"{pdu.sender.name!r} is not a voter, but sent a vote")
        effects: Effects = []
        before = self.register.slot
        response = self.register.receive(pdu)
        if isinstance(response, Promise | Accepted):
            effects.append(Send(source, response))
        else:
            self._publish(effects, response)
        return effects if self.register.slot == before else self._step(effects)

    def wake(self, now: Instant) -> Effects:
        """Advance by one tick, however late it is."""
        if now < self._tick_at:
            return []
        self._tick += 1
        self._tick_at = Instant(max(self._tick_at + TICK_NS, now + TICK_NS // 2))
        horizon = self._tick - QUARANTINE_SESSIONS * self._session
        self._peers = {at: each for at, each in self._peers.items() if each.suspected_at > horizon}
        self._unresponsive = {m: end for m, end in self._unresponsive.items() if end > self._tick}
        if self._tick % HEARTBEAT_TICKS == 0:
            self._sent = None
        effects: Effects = []
        self._check_majority(effects)
        return self._step(effects, retries=True)

    def next_deadline(self) -> Instant:
        """When `wake` is next due."""
        return self._tick_at

    def _receive_heartbeat(self, source: ProcessId, state: Heartbeat) -> Effects:
        effects: Effects = []
        before = self._peers.get(source)
        self._peers[source] = _Peer(state, self._tick + self._session + 1)
        decision = self.register.decision
        if decision is not None and self.register.is_bound and _lacks(state, decision):
            effects.append(Send(source, Decided(self.register.me, decision)))
        if before is not None and before.state == state and before.suspected_at > self._tick:
            return effects
        return self._step(effects)

    def _step(self, effects: Effects, *, retries: bool = False) -> Effects:
        """Act on the current state. Only a tick `retries` a proposal."""
        self._follow(effects)
        while self.is_voter:
            before = self.register.slot
            if not self.register.is_bound:
                self._publish(effects, self._found())
            elif retries or not self.register.is_proposing:
                self._publish(effects, self._propose())
            if self.register.slot == before:
                break
            self._follow(effects)
        if (state := self.heartbeat()) != self._sent:
            is_periodic = self._sent is None
            self._sent = state
            effects.append(Broadcast(state))
            if is_periodic:
                self._send_to_clients(effects, state)
        return effects

    def _publish(self, effects: Effects, message: PaxosMessage | None) -> None:
        if message is not None:
            effects.append(Broadcast(message))
            if isinstance(message, Decided):
                self._send_to_clients(effects, message)

    def _send_to_clients(self, effects: Effects, message: Message) -> None:
        for at, peer in self._peers.items():
            if peer.state.sender.name not in self._settings.voters:
                effects.append(Send(at, message))

    # ------------------------------------------------------------------ this node's membership

    def _follow(self, effects: Effects) -> None:
        """Indicate a new view, and what it means for this node's member."""
        decision = self.register.decision
        if decision is None or decision.view == self.view:
            return
        self.view = decision.view
        if self._request:
            members = {each.request: each.member for each in self.view.admissions}
            if self.member is None:
                self.member = members.get(self._request)
            elif members.get(self._request) != self.member:
                self._remove(
                    effects,
                    f"view {self.view.number} excludes it, because it did not respond in time; it "
                    "was stopped or cut off, or its event loop was blocked"
                    if self.member.incarnation - decision.lineage in range(self.view.number)
                    else "the voters have founded the group again",
                )
        effects.append(Indicate(self.view))

    def _remove(self, effects: Effects, why: str) -> None:
        if self._request and self.member is not None:
            self._request = 0
            effects.append(Indicate(Removed(why)))

    def _check_majority(self, effects: Effects) -> None:
        has_majority = self.has_majority()
        self._ticks_with_majority = self._ticks_with_majority + 1 if has_majority else 0
        self._ticks_without_majority = 0 if has_majority else self._ticks_without_majority + 1
        self._ticks_doomed = self._ticks_doomed + 1 if self._is_doomed() else 0
        if self._ticks_without_majority == GIVE_UP_SESSIONS * self._session:
            waited_s = self._ticks_without_majority * TICK_NS / NS_PER_S
            self._remove(effects, f"it has not reached a majority of the voters for {waited_s:g} s")
        if self._ticks_doomed > self._session:
            self._remove(effects, "the group has lost its majority: too many voters have restarted")
            self.register = self._new_register()

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has had no majority for longer than closing a group takes."""
        return self._ticks_without_majority >= CUT_OFF_SESSIONS * self._session

    def is_handing_over(self) -> bool:
        """Whether this voter is in the view, and the others could form one without it."""
        others = {node.name for node, state in self.voters_heard().items() if state.request}
        return (
            self.is_voter
            and any(each.node == self.register.me for each in self.view.admissions)
            and 2 * len(others) > len(self._settings.voters)
            and self.has_majority()
        )

    # ------------------------------------------------------------------ failure detection

    def _heard(self) -> dict[Node, Heartbeat]:
        peers = self._peers.values()
        return {each.state.sender: each.state for each in peers if each.suspected_at > self._tick}

    def voters_heard(self) -> dict[Node, Heartbeat]:
        """Return the other voters that this node does not suspect."""
        voters = self._settings.voters
        return {node: state for node, state in self._heard().items() if node.name in voters}

    def _partners(self) -> dict[Node, Heartbeat]:
        """Return the other acceptors that exchange heartbeats with this one in both directions."""
        decision = self.register.decision
        me = self.register.me
        if decision is None or me not in decision.acceptors:
            return {}
        return {
            node: state
            for node, state in self.voters_heard().items()
            if node in decision.acceptors
            and state.slot[0] == decision.lineage
            and me.incarnation in state.hears
        }

    def has_majority(self) -> bool:
        """Whether this acceptor is in touch with a majority, or this client with such a voter."""
        if not self.register.is_acceptor:
            return any(each.is_candidate for each in self.voters_heard().values())
        return 2 * (1 + len(self._partners())) > len(self._settings.voters)

    def heartbeat(self) -> Heartbeat:
        """Return this node's state."""
        register = self.register
        is_candidate = register.is_acceptor and bool(self._request) and self.has_majority()
        candidates = {node for node, state in self._partners().items() if state.is_candidate}
        if is_candidate:
            candidates.add(register.me)
        ranked = (self.view.host, *register.decision.acceptors) if register.decision else ()
        return Heartbeat(
            sender=register.me,
            slot=register.slot,
            view_number=self.view.number,
            is_bound=register.is_bound,
            hears=tuple(each.incarnation for each in self.voters_heard()) if self.is_voter else (),
            is_candidate=is_candidate,
            supports=next((each for each in ranked if each in candidates), None),
            request=self._request,
            member=self.member,
            installed=self._installed,
            unresponsive=tuple(self._unresponsive),
        )

    # ------------------------------------------------------------------ founding and coordinating

    def _found(self) -> Decided | None:
        """Found the group, once all voters have confirmed to this incarnation that none exists."""
        me = self.register.me
        voters = self._settings.voters
        heard = self.voters_heard()
        if me.name != voters[0] or any(each.is_bound for each in heard.values()):
            return None
        nodes = {node.name: node for node, state in heard.items() if me.incarnation in state.hears}
        nodes[me.name] = me
        if len(nodes) < len(voters):
            return None
        number = max([self.view.number, *(each.view_number for each in self._heard().values())])
        return self.register.found(tuple(nodes[name] for name in voters), VotedView(number=number))

    def _is_doomed(self) -> bool:
        """Whether so many acceptors are gone for good that this lineage cannot decide again."""
        decision = self.register.decision
        if decision is None or not self.register.is_bound:
            return False
        heard = self.voters_heard()
        usable = {
            node.name
            for node, state in heard.items()
            if (state.slot[0] == decision.lineage if state.is_bound else node in decision.acceptors)
        }
        gone = {node.name for node in heard} - usable - {self._settings.name}
        return len(decision.acceptors) - len(gone) < decision.quorum

    def _propose(self) -> PaxosMessage | None:
        me = self.register.me
        decision = self.register.decision
        own = self.heartbeat()
        assert decision is not None
        supporters = sum(each.supports == me for each in self._partners().values())
        if own.supports != me or 1 + supporters < decision.quorum:
            return None
        peers = self._peers.values()
        awaited = set()
        if self._ticks_with_majority <= self._session:  # links recover one after another
            closed = {each.state.sender for each in peers if each.is_closed}
            awaited = {each.node for each in self.view.admissions} - closed
        proposal = Coordinator(
            me=me,
            decision=decision,
            alive={me: own} | self._heard(),
            awaited=awaited,
            ids_in_use={each.state.member.process for each in peers if each.state.member},
            relay=self._settings.relay,
            least=self._settings.least,
        ).proposal()
        return None if proposal is None else self.register.compare_and_set(proposal)


def _lacks(state: Heartbeat, decision: Decision) -> bool:
    """Whether a node could learn something from this decision."""
    lineage, version = state.slot
    return version < decision.version if lineage == decision.lineage else not state.is_bound
