"""The version that a coordinator proposes next: its acceptors, members and relay."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from orderwire.kernel import GROUP_SIZE_MAX, ProcessId
from orderwire.ordering.total.pdu import Member
from orderwire.ordering.total.view_rules import Entrant, RelayAt, next_view
from orderwire.ordering.total.voting.messages import (
    Admission,
    Decision,
    Heartbeat,
    Node,
    VotedView,
)


@dataclass(frozen=True, kw_only=True)
class Coordinator:
    """What a coordinator knows when it proposes."""

    me: Node
    decision: Decision
    alive: Mapping[Node, Heartbeat]
    """The nodes that it does not suspect, including itself."""
    awaited: Collection[Node]
    """Further nodes that it has not had the time to hear from."""
    ids_in_use: Collection[ProcessId]
    """Member ids that an excluded node may still be using."""
    relay: str
    """The address of its relay."""
    least: int
    """The number of members required for the first view."""

    def proposal(self) -> Decision | None:
        """Return the next version, or None if no change is needed or allowed."""
        decision = self.decision
        acceptors = self._acceptors()
        unresponsive = {
            member
            for each in self.alive.values()
            if each.unresponsive and each.member in decision.view.members
            for member in each.unresponsive
        }
        view = self._view(acceptors, unresponsive)
        if view is None and unresponsive:  # the majority needs one of them
            view = self._view(acceptors, ())
        if view is None and acceptors == decision.acceptors:
            return None
        return Decision(decision.lineage, decision.version + 1, acceptors, view or decision.view)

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

    def _view(self, acceptors: tuple[Node, ...], expelled: Collection[Member]) -> VotedView | None:
        view = self.decision.view
        names = {each.name for each in acceptors}

        def is_eligible(node: Node) -> bool:
            return node.name not in names or node in acceptors

        admitted = [
            each
            for each in view.admissions
            if is_eligible(each.node) and each.member not in expelled and self._stays(each)
        ]
        installed = min(map(self._installed, admitted), default=view.number)
        must_change = len(admitted) < len(view.admissions) or view.host != self.me
        # Joins wait for a view change in progress, so that a stream of them cannot starve it.
        if must_change or installed == view.number:
            known = {(each.node, each.request) for each in view.admissions}
            free = self._free_ids(installed)
            for node, state in self.alive.items():
                asks = state.request and state.member is None and (node, state.request) not in known
                if asks and is_eligible(node) and (process := next(free, None)) is not None:
                    member = Member(process, self._next_incarnation)
                    admitted.append(Admission(member, node, state.request))
        return self._view_of(sorted(admitted, key=lambda each: each.member), acceptors)

    def _view_of(self, admitted: list[Admission], acceptors: tuple[Node, ...]) -> VotedView | None:
        view = self.decision.view
        quorum = self.decision.quorum
        ids = {each.node: each.member.process for each in admitted}
        others = [ids[each] for each in acceptors if each in ids and each != self.me]
        if self.me not in ids or 1 + len(others) < quorum:
            return None
        relay = view.relay if view.host == self.me else None
        following = next_view(
            view,
            {each.member.process: Entrant(each.member, self._installed(each)) for each in admitted},
            [relay or RelayAt(self.relay, self._next_incarnation)],
            ids[self.me],
            least=self.least,
            unanimous={member for each in view.since() for member in each.members},
        )
        if following is None:
            return None
        assert len(following.members) == len(admitted)
        return VotedView(
            **msgspec.structs.asdict(following),
            admissions=tuple(admitted),
            host=self.me,
            voters=(ids[self.me], *others),
            quorum=quorum,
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
        return state.request == admission.request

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
