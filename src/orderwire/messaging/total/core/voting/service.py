"""One node of the view service: failure detection, the choice of a coordinator, and founding.

The voters send heartbeats to each other, and probe each other's relays, because heartbeats may take
another path than the data. A voter whose heartbeats and relay reach a majority is a *candidate*.
Each voter supports the relay's host while that is a candidate, and otherwise the oldest one. The
voter with a majority's support is the *coordinator*: it proposes a view of the voters that reach
its relay. A broken link between two voters therefore excludes at most one of them, instead of
making each exclude the other in turn.

Safety depends only on `paxos`, and not on any timeout here. Time is counted in ticks of this node's
own timer, so a node that was frozen does not blame the others for their silence.
"""

from dataclasses import dataclass
from random import Random
from typing import TypeAlias, assert_never

import msgspec
from msgspec.structs import replace

from orderwire.base import (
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
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.core.voting.ancestry import Ancestry, next_founding
from orderwire.messaging.total.core.voting.messages import (
    INCARNATION_BITS,
    Accepted,
    Decided,
    Decision,
    Message,
    Node,
    PaxosMessage,
    Promise,
    VotedView,
    VoterHeartbeat,
)
from orderwire.messaging.total.core.voting.paxos import PaxosRegister, Votes
from orderwire.messaging.total.core.voting.probation import Probation
from orderwire.messaging.total.core.voting.proposals import ProposalContext

TICK_NS = ms(100)
HEARTBEAT_TICKS = 2
RECONNECT_TICKS = 2
"""A node whose connection has closed is suspected at this tick, unless it has reconnected."""
PATH_GRACE_TICKS = 3
"""A member that has lost the relay stays this long, in case the host turns out to be at fault."""
RESUME_TICKS = 5
"""A coordinator that has restarted waits this long for a member that it has not met."""
QUARANTINE_SESSIONS = 10
"""The member id of a silent node is not reused for this many session timeouts."""
CUT_OFF_SESSIONS = 3
GIVE_UP_SESSIONS = 50
"""A member that reaches no majority for this many session timeouts considers itself excluded."""


class VotingSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of one voter."""

    name: str
    voters: tuple[str, ...]
    """The voters' names, in the same order at every voter. The first founds the group."""
    session_ns: int
    """A voter that is unresponsive for this long is suspected."""
    relay: str
    """The address of this voter's relay."""


class Memory(msgspec.Struct, frozen=True):
    """What a voter keeps on disk. It must be synced before the effects of a call are applied."""

    votes: Votes | None = None
    """None if the voter must begin as a new incarnation."""
    ancestry: Ancestry = Ancestry()

    def founding_again(self) -> "Memory":
        """Return the state of a voter that fences its lineage, and founds the next one."""
        ancestry = self.ancestry
        if ancestry.founding is not None:
            ancestry = ancestry.without(ancestry.founding.lineage)
        return Memory(None, replace(ancestry, is_told_to_found=True))


class RequestJoin(msgspec.Struct, frozen=True):
    """Command: ask to become a new member."""


class RequestLeave(msgspec.Struct, frozen=True):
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


class Reached(msgspec.Struct, frozen=True):
    """Command: the relay of another voter has responded. Repeat it for as long as it does."""

    run: int


class Outrank(msgspec.Struct, frozen=True):
    """Command: the log has given the current founding a higher number."""

    number: int


class Fence(msgspec.Struct, frozen=True):
    """Command: the log shows that a lineage is superseded."""

    lineage: int
    why: str


class Removed(msgspec.Struct, frozen=True):
    """Indication: this node's member must stop."""

    why: str


class VoterFenced(msgspec.Struct, frozen=True):
    """Indication: a founding in which this voter had no part has superseded its own."""

    why: str


Command: TypeAlias = (
    RequestJoin
    | RequestLeave
    | HasInstalled
    | Unresponsive
    | Disconnected
    | Reached
    | Outrank
    | Fence
)


@dataclass
class _Peer:
    state: VoterHeartbeat
    """Its last heartbeat."""
    suspected_at: int
    """The tick from which it counts as failed."""
    awaited_until: int
    """The tick up to which it may stay in the view without a path to this voter's relay."""
    is_closed: bool = False
    """Whether its connection has closed since then."""


class VotingService:
    """The protocol core of one voter.

    Its `Broadcast` goes to the other voters, and it indicates `VotedView`, `Removed` and
    `VoterFenced`.

    The ids of peers are addresses of the transport, and unrelated to the member ids of a view.

    As an acceptor, a voter has two states:

    - *Unbound*, without a vote, until it founds the group or learns of a version that lists it.
    - *Bound* to that lineage. It becomes a new, unbound incarnation if it is fenced, another
      process uses its directory, a concurrent founding wins, or the lineage has lost its majority
      for good.

    As a member, it has four. In any of them, `RequestJoin` makes it joining, and `RequestLeave`
    makes it idle.

    - *Idle*: neither `_request` nor `member` is set.
    - *Joining*: only `_request` is set, until a view admits that request.
    - *Member*: both are set. It is removed by a view without it, by becoming a new incarnation, or
      after `GIVE_UP_SESSIONS` without a majority.
    - *Removed*: only `member` is set, and `Removed` has been indicated.
    """

    def __init__(
        self, settings: VotingSettings, rng: Random, now: Instant, memory: Memory | None = None
    ) -> None:
        """`memory` is None for a voter without a disk."""
        self.settings = settings
        self._rng = rng
        self._is_durable = memory is not None
        memory = memory or Memory()
        self.register = PaxosRegister(memory.votes) if memory.votes else self._new_register()
        self.ancestry = memory.ancestry
        self._run = self._random_id()
        """See `VoterHeartbeat` for this, and for `_request` and `_installed`."""
        self.view = VotedView()
        self.member: Member | None = None
        """Set from the first view that admits this node until it next asks to join or leave."""
        self._request = 0
        self._installed = -1
        self._unresponsive: dict[Member, int] = {}
        """By member, the tick at which its last `Unresponsive` expires."""
        self._reached: dict[int, int] = {}
        """By run, the tick at which its last `Reached` expires."""
        self._peers: dict[ProcessId, _Peer] = {}
        self._met: set[str] = set()
        """The names of the voters from which this process has ever had a heartbeat."""
        self._sent: VoterHeartbeat | None = None
        """The last heartbeat that was broadcast; None if the next is due even without a change."""
        self._session = -(-settings.session_ns // TICK_NS)
        """The session timeout in ticks."""
        self._probation = Probation(self._session)
        self._tick = 0
        self._tick_at = Instant(now + TICK_NS)
        self._ticks_with_majority = 0
        """For how long `is_served` has been true without a break."""
        self._ticks_without_majority = 0
        self._ticks_doomed = 0
        """For how long `_is_doomed` has been true without a break."""

    def _random_id(self) -> int:
        return self._rng.randrange(1, 1 << INCARNATION_BITS)

    def _new_register(self) -> PaxosRegister:
        return PaxosRegister(Votes(Node(self.settings.name, self._random_id(), self._is_durable)))

    def memory(self) -> Memory:
        """Return the state from which this voter can resume."""
        return Memory(self.register.votes(), self.ancestry)

    # ------------------------------------------------------------------ contract

    def submit(self, command: Command, now: Instant) -> Effects:
        """Handle a command."""
        effects: Effects = []
        match command:
            case RequestJoin() | RequestLeave():
                self._request = self._random_id() if isinstance(command, RequestJoin) else 0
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
            case Reached():
                self._reached[command.run] = self._tick + self._session + 1
            case Outrank():
                if (decision := self.register.decision) is not None:
                    founding = replace(decision.founding, number=command.number)
                    self.ancestry = self.ancestry.following(founding)
            case Fence():
                if self.register.decision is not None and self.register.slot[0] == command.lineage:
                    self._fence(effects, command.why)
            case _:
                assert_never(command)
        return self._step(effects)

    def receive(self, source: ProcessId, pdu: Message, now: Instant) -> Effects:
        """Handle a message whose sender's name is authentic. Raises RemoteProtocolError."""
        if pdu.sender.name not in self.settings.voters:
            raise RemoteProtocolError(f"{pdu.sender.name!r} is not a voter, but sent a vote")
        if isinstance(pdu, VoterHeartbeat):
            return self._receive_heartbeat(source, pdu)
        if isinstance(pdu, Decided) and self.ancestry.is_superseded(pdu.decision.lineage):
            return []
        effects: Effects = []
        before = self.register.slot
        response = self.register.receive(pdu)
        if isinstance(response, Promise | Accepted):
            effects.append(Send(source, response))
        else:
            _publish(effects, response)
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
        self._reached = {run: end for run, end in self._reached.items() if end > self._tick}
        if self._tick % HEARTBEAT_TICKS == 0:
            self._sent = None
        effects: Effects = []
        self._check_majority(effects)
        return self._step(effects, retries=True)

    def next_deadline(self) -> Instant:
        """When `wake` is next due."""
        return self._tick_at

    def _receive_heartbeat(self, source: ProcessId, state: VoterHeartbeat) -> Effects:
        effects: Effects = []
        self._met.add(state.sender.name)
        awaited_until = 0
        if (before := self._peers.get(source)) is not None:
            had_path = self._run in before.state.reaches
            awaited_until = self._tick + PATH_GRACE_TICKS if had_path else before.awaited_until
        # A voter that has restarted with its disk may have another address.
        self._peers = {at: it for at, it in self._peers.items() if it.state.sender != state.sender}
        self._peers[source] = _Peer(state, self._tick + self._session + 1, awaited_until)
        self._check_founding(effects, state)
        decision = self.register.decision
        if decision is not None and self.register.is_bound and _lacks(state, decision):
            effects.append(Send(source, Decided(self.register.me, decision)))
        return self._step(effects)

    def _check_founding(self, effects: Effects, state: VoterHeartbeat) -> None:
        """Give up this incarnation if another voter's state shows that it must not vote."""
        name = state.sender.name
        lineage, version = self.register.slot
        if state.is_told_to_found and name < self.settings.name:  # or they would fence each other
            self.ancestry = replace(self.ancestry, is_told_to_found=False)
        if state.sender == self.register.me:
            self._renounce(effects, "another process uses a copy of this voter's directory")
        elif self.register.decision is None:
            if self.ancestry.is_told_to_found and state.is_bound and state.slot[1] == 0:
                self.ancestry = self.ancestry.without(state.slot[0])  # it has had no majority
        elif state.founding is not None and self.ancestry.yields_to(state):
            self._fence(effects, f"the group was founded again, as voter {name!r} reports")
            self.ancestry = self.ancestry.following(state.founding)
        elif lineage in state.fenced:
            self._fence(effects, f"its founding is superseded, as voter {name!r} reports")
        elif version == 0 and self.ancestry.conflicts_with(state):  # it may never get a majority
            self._renounce(effects, f"voter {name!r} has founded the group at the same time")

    def _step(self, effects: Effects, *, retries: bool = False) -> Effects:
        """Act on the current state. Only a tick `retries` a proposal."""
        self._follow(effects)
        while True:
            before = self.register.slot
            if not self.register.is_bound:
                _publish(effects, self._found())
            elif retries or not self.register.is_proposing:
                _publish(effects, self._propose())
            if self.register.slot == before:
                break
            self._follow(effects)
        if (state := self.heartbeat()) != self._sent:
            self._sent = state
            effects.append(Broadcast(state))
        return effects

    # ------------------------------------------------------------------ this node's membership

    def _follow(self, effects: Effects) -> None:
        """Indicate a new view, and what it means for this node's member."""
        decision = self.register.decision
        if decision is None:
            return
        self.ancestry = self.ancestry.following(decision.founding)
        if decision.version > 0 and self.ancestry.is_told_to_found:
            self.ancestry = replace(self.ancestry, is_told_to_found=False)
        if decision.view == self.view:
            return
        if decision.view.relay != self.view.relay:
            self._unresponsive.clear()
        self.view = decision.view
        for name in self.view.failed:
            self._probation.record_failure(name, self._tick)
        if self._request:
            members = {each.request: each.member for each in self.view.admissions}
            if self.member is None:
                self.member = members.get(self._request)
            elif members.get(self._request) != self.member:
                self._remove(
                    effects,
                    f"view {self.view.number} excludes it, because it did not respond in time; it "
                    "was stopped or cut off, or its event loop was blocked",
                )
        effects.append(Indicate(self.view))

    def _remove(self, effects: Effects, why: str) -> None:
        if self._request and self.member is not None:
            self._request = 0
            effects.append(Indicate(Removed(why)))

    def _renounce(self, effects: Effects, why: str) -> None:
        """Become a new incarnation, which has no vote until a version lists it."""
        self._remove(effects, why)
        self.register = self._new_register()

    def _fence(self, effects: Effects, why: str) -> None:
        self.ancestry = self.ancestry.without(self.register.slot[0])
        if self.register.is_bound:
            effects.append(Indicate(VoterFenced(why)))
            self._renounce(effects, why)
        else:  # it has never voted, and the new founding may list it already
            self.register = PaxosRegister(Votes(self.register.me))

    def _check_majority(self, effects: Effects) -> None:
        is_served = self.is_served()
        self._ticks_with_majority = self._ticks_with_majority + 1 if is_served else 0
        self._ticks_without_majority = 0 if is_served else self._ticks_without_majority + 1
        self._ticks_doomed = self._ticks_doomed + 1 if self._is_doomed() else 0
        if self._ticks_without_majority == GIVE_UP_SESSIONS * self._session:
            waited_s = self._ticks_without_majority * TICK_NS / NS_PER_S
            self._remove(effects, f"it has not reached a majority of the voters for {waited_s:g} s")
        if self._ticks_doomed > self._session:
            self._renounce(effects, "the group has lost its majority: too many voters restarted")

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has had no majority for longer than closing a group takes."""
        return self._ticks_without_majority >= CUT_OFF_SESSIONS * self._session

    @property
    def on_probation(self) -> list[str]:
        """The voters whose readmission is delayed."""
        return self._probation.names(self._tick)

    def is_handing_over(self) -> bool:
        """Whether this voter is in the view, and the others could form one without it."""
        others = {node.name for node, state in self.voters_heard().items() if state.request}
        return (
            any(each.node == self.register.me for each in self.view.admissions)
            and self._is_majority(len(others))
            and self.has_majority()
        )

    # ------------------------------------------------------------------ failure detection

    def voters_heard(self) -> dict[Node, VoterHeartbeat]:
        """Return the other voters that this node does not suspect."""
        peers = self._peers.values()
        return {each.state.sender: each.state for each in peers if each.suspected_at > self._tick}

    def _partners(self) -> dict[Node, VoterHeartbeat]:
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
        """Whether this acceptor exchanges heartbeats with a majority."""
        return self.register.is_acceptor and self._is_majority(1 + len(self._partners()))

    def is_served(self) -> bool:
        """Whether this acceptor reaches the relay of a voter that a majority reaches."""
        return self.heartbeat().supports is not None

    def _is_majority(self, voters: int) -> bool:
        return 2 * voters > len(self.settings.voters)

    def heartbeat(self) -> VoterHeartbeat:
        """Return this node's state."""
        register = self.register
        partners = self._partners()
        served = sum(self._run in each.reaches for each in partners.values())
        is_candidate = register.is_acceptor and self._request > 0 and self._is_majority(1 + served)
        candidates = {
            node
            for node, state in partners.items()
            if state.is_candidate and state.run in self._reached
        }
        if is_candidate:
            candidates.add(register.me)
        acceptors = register.decision.acceptors if register.decision else ()
        members = {each.node for each in self.view.admissions}
        ranked = (self.view.host, *sorted(acceptors, key=lambda each: each not in members))
        return VoterHeartbeat(
            sender=register.me,
            run=self._run,
            relay=self.settings.relay,
            slot=register.slot,
            view_number=self.view.number,
            is_bound=register.is_bound,
            founding=self.ancestry.founding,
            fenced=self.ancestry.fenced,
            is_told_to_found=self.ancestry.is_told_to_found,
            may_found=self.ancestry.may_found(is_durable=self._is_durable),
            hears=tuple(sorted(each.incarnation for each in self.voters_heard())),
            reaches=tuple(self._reached),
            is_candidate=is_candidate,
            supports=next((each for each in ranked if each in candidates), None),
            request=self._request,
            member=self.member,
            installed=self._installed,
            unresponsive=tuple(self._unresponsive),
        )

    # ------------------------------------------------------------------ founding and coordinating

    def _found(self) -> Decided | None:
        """Found the group, once all voters have confirmed to this incarnation that none exists.

        After an operator's command, a majority is enough.
        """
        own = self.heartbeat()
        me = own.sender
        voters = self.settings.voters
        alive = self.voters_heard().values()
        if any(each.is_bound for each in alive):
            return None
        confirmed = [each for each in alive if me.incarnation in each.hears]
        founders = {each.sender.name: each for each in (*confirmed, own)}
        if self.ancestry.is_told_to_found:
            is_due = self._is_majority(len(founders))
        else:
            agreed = sum(each.may_found for each in founders.values())
            is_due = me.name == voters[0] and agreed == len(voters)
        if not is_due:
            return None
        absent = [Node(name, self._random_id()) for name in voters if name not in founders]
        present = [founders[name].sender for name in voters if name in founders]
        view = VotedView(number=max(each.view_number for each in (*alive, own)))
        founding = next_founding(me.incarnation, (*alive, own))
        return self.register.found(founding, (*present, *absent), view)

    def _is_doomed(self) -> bool:
        """Whether so many acceptors are gone for good that this lineage cannot decide again."""
        decision = self.register.decision
        if decision is None or not self.register.is_bound:
            return False
        is_durable = any(each.is_durable for each in decision.acceptors)
        if is_durable and not self.ancestry.is_told_to_found:  # only an operator can know
            return False
        states = (self.heartbeat(), *self.voters_heard().values())
        usable = {
            each.sender.name
            for each in states
            if each.sender in decision.acceptors
            and (not each.is_bound or each.slot[0] == decision.lineage)
        }
        gone = {each.sender.name for each in states} - usable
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
        awaited = {
            each.state.sender
            for each in peers
            if self._tick < min(each.awaited_until, each.suspected_at)
        }
        closed = {each.state.sender for each in peers if each.is_closed}
        for node in {each.node for each in self.view.admissions} - closed:
            patience = self._session if node.name in self._met else RESUME_TICKS
            if self._ticks_with_majority <= patience:  # links recover one after another
                awaited.add(node)
        proposal = ProposalContext(
            me=me,
            decision=decision,
            alive={me: own} | self.voters_heard(),
            awaited=awaited,
            on_probation=self.on_probation,
            ids_in_use={each.state.member.process for each in peers if each.state.member},
        ).proposal()
        return None if proposal is None else self.register.compare_and_set(proposal)


def _publish(effects: Effects, message: PaxosMessage | None) -> None:
    if message is not None:
        effects.append(Broadcast(message))


def _lacks(state: VoterHeartbeat, decision: Decision) -> bool:
    """Whether a node could learn something from this decision."""
    lineage, version = state.slot
    return version < decision.version if lineage == decision.lineage else not state.is_bound
