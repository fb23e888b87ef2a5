"""The version that a coordinator proposes next: its acceptors, members and relay."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from orderwire.base import GROUP_SIZE_MAX, ProcessId
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.core.view_rules import Entrant, RelayAt, next_view
from orderwire.messaging.total.core.voting.messages import (
    Admission,
    Decision,
    Founding,
    Node,
    VotedView,
    VoterHeartbeat,
)


@dataclass(frozen=True, kw_only=True)
class ProposalContext:
    """What a coordinator knows when it proposes."""

    me: Node
    decision: Decision
    alive: Mapping[Node, VoterHeartbeat]
    """The nodes that it does not suspect, including itself."""
    awaited: Collection[Node]
    """The members that stay for now, even if they are silent or do not reach its relay."""
    on_probation: Collection[str]
    """The voters that are admitted only if the majority needs them."""
    ids_in_use: Collection[ProcessId]
    """Member ids that an excluded node may still be using."""

    def proposal(self) -> Decision | None:
        """Return the next version, or None if no change is needed or allowed."""
        decision = self.decision
        acceptors = self._acceptors()
        unresponsive = {
            member
            for each in self.alive.values()
            if each.member in decision.view.members
            for member in each.unresponsive
        }
        admitted = self._admissions(acceptors, unresponsive, self.on_probation)
        if not self._suffice(admitted):
            admitted = self._admissions(acceptors, (), ())
        view = self._view_of(admitted, acceptors) or decision.view
        founding = self._founding()
        if (founding, acceptors, view) == (decision.founding, decision.acceptors, decision.view):
            return None
        return Decision(founding, decision.version + 1, acceptors, view)

    def _founding(self) -> Founding:
        """Return this lineage's founding, with the highest number that the log has given it."""
        founding = self.decision.founding
        known = [each.founding for each in self.alive.values() if each.founding]
        same = [each for each in known if each.lineage == founding.lineage]
        return max([founding, *same], key=lambda each: each.number)

    def _acceptors(self) -> tuple[Node, ...]:
        """Replace each suspected acceptor of which another incarnation is running."""
        decision = self.decision
        suspected = {each.name for each in decision.acceptors if each not in self.alive}
        successors = {
            node.name: node
            for node, state in self.alive.items()
            if node.name in suspected and (not state.is_bound or state.slot[0] == decision.lineage)
        }
        kept = [each for each in decision.acceptors if each.name not in successors]
        return (*kept, *successors.values())

    def _admissions(
        self, acceptors: tuple[Node, ...], expelled: Collection[Member], barred: Collection[str]
    ) -> list[Admission]:
        view = self.decision.view
        admitted = [
            each
            for each in view.admissions
            if each.node in acceptors and each.member not in expelled and self._stays(each)
        ]
        installed = min(map(self._installed, admitted), default=view.number)
        must_change = len(admitted) < len(view.admissions) or view.host != self.me
        # Joins wait for a view change in progress, so that a stream of them cannot starve it.
        if must_change or installed == view.number:
            known = {(each.node, each.request) for each in view.admissions}
            free = self._free_ids(installed)
            for node, state in self.alive.items():
                asks = state.request and state.member is None and (node, state.request) not in known
                is_welcome = node in acceptors and node.name not in barred and self._reaches(state)
                if asks and is_welcome and (process := next(free, None)) is not None:
                    member = Member(process, self._next_incarnation)
                    admitted.append(Admission(member, node, state.request))
        return sorted(admitted, key=lambda each: each.member)

    def _suffice(self, admitted: list[Admission]) -> bool:
        return len(admitted) >= self.decision.quorum and any(it.node == self.me for it in admitted)

    def _view_of(self, admitted: list[Admission], acceptors: tuple[Node, ...]) -> VotedView | None:
        if not self._suffice(admitted):
            return None
        view = self.decision.view
        ids = {each.node: each.member.process for each in admitted}
        others = [ids[each] for each in acceptors if each in ids and each != self.me]
        own = self.alive[self.me]
        # A host that has restarted is a new member, and its relay has lost the channel's state.
        relay = view.relay if view.host == self.me and own.member in view.members else None
        following = next_view(
            view,
            {each.member.process: Entrant(each.member, self._installed(each)) for each in admitted},
            [relay or RelayAt(own.relay, self._next_incarnation)],
            ids[self.me],
        )
        if following is None:
            return None
        assert len(following.members) == len(admitted)
        gone = [each.node for each in view.admissions if each not in admitted]
        # A view matters only until the remaining ones have installed it.
        former = tuple(
            old
            for old in following.former
            if any(it.member in old.members and self._installed(it) < old.number for it in admitted)
        )
        return VotedView(
            **msgspec.structs.asdict(msgspec.structs.replace(following, former=former)),
            admissions=tuple(admitted),
            host=self.me,
            voters=(ids[self.me], *others),
            quorum=self.decision.quorum,
            failed=tuple(it.name for it in gone if it not in self.alive or self.alive[it].request),
        )

    @property
    def _next_incarnation(self) -> int:
        """The incarnation number of new members and relays.

        It grows within a lineage, and differs between lineages.
        """
        return self.decision.lineage + self.decision.view.number + 1

    def _stays(self, admission: Admission) -> bool:
        state = self.alive.get(admission.node)
        if state is None:
            return admission.node in self.awaited
        is_reached = self._reaches(state) or admission.node in self.awaited
        return state.request == admission.request and is_reached

    def _reaches(self, state: VoterHeartbeat) -> bool:
        """Whether a node has a path to this coordinator's relay."""
        return state.sender == self.me or self.alive[self.me].run in state.reaches

    def _installed(self, admission: Admission) -> int:
        state = self.alive.get(admission.node)
        return state.installed if state is not None and state.member == admission.member else -1

    def _free_ids(self, installed: int) -> Iterator[ProcessId]:
        """Yield the ids that `next_view` admits once all members have installed this view."""
        view = self.decision.view
        taken = {each.process for each in view.members}.union(self.ids_in_use)
        for process in map(ProcessId, range(GROUP_SIZE_MAX)):
            if process not in taken and view.retired.get(process, -1) <= installed:
                yield process
