"""A compare-and-set register, replicated with Lamport's Paxos. [L01]

One instance of single-decree Paxos decides each version. Its acceptors are listed in the version
before, which is that paper's reconfiguration with α = 1.

A voter that restarts with its `Votes` is the same acceptor. Without them it is a different one,
which has no vote until a version lists it. A version lists one incarnation of every voter, alive or
not, so a quorum is always a majority of all voters.

Version 0 is not decided, but declared by a founder. The versions that descend from it form a
*lineage*. An incarnation votes only in the first lineage that lists it.
"""

import msgspec

from orderwire.messaging.total.core.voting.messages import (
    NO_BALLOT,
    NO_SLOT,
    Accept,
    Accepted,
    Ballot,
    Decided,
    Decision,
    Founding,
    Node,
    PaxosMessage,
    Prepare,
    Promise,
    Slot,
    VotedView,
)


class Votes(msgspec.Struct, frozen=True):
    """What an acceptor must have synced before any message of it leaves. See `PaxosRegister`."""

    me: Node
    decision: Decision | None = None
    is_bound: bool = False
    promised: Ballot = NO_BALLOT
    accepted_in: Ballot = NO_BALLOT
    accepted: Decision | None = None


class PaxosRegister:
    """One node's proposer, acceptor and learner.

    A method returns the message to send, if any. A `Promise` or an `Accepted` goes to the sender of
    the request, and the others go to all voters. Messages may be lost, repeated and reordered.

    In each instance, the proposer has three states:

    - *Idle* (`_request` is None), until `compare_and_set` sends a `Prepare`.
    - *Preparing*, until a majority has promised. It then sends an `Accept`.
    - *Accepting*, until a majority has accepted. It then sends `Decided`.

    A higher ballot makes it idle again. So does a newer decision, which begins the next instance.
    """

    def __init__(self, votes: Votes) -> None:
        self.me = votes.me
        self.decision = votes.decision
        """The newest version that this node knows."""
        self.is_bound = votes.is_bound
        """Whether a version has listed this node, which then never changes its lineage."""
        self._start_instance()
        self._promised = votes.promised
        """The highest ballot that this node has seen in this instance."""
        self._accepted_in = votes.accepted_in
        self._accepted = votes.accepted
        """The last proposal that it has accepted, in the ballot `_accepted_in`; None if none."""

    def votes(self) -> Votes:
        """Return the state from which this acceptor can resume."""
        return Votes(
            self.me, self.decision, self.is_bound, self._promised, self._accepted_in, self._accepted
        )

    def _start_instance(self) -> None:
        # The acceptor.
        self._promised = NO_BALLOT
        self._accepted_in = NO_BALLOT
        self._accepted = None
        # The proposer.
        self._request: Prepare | Accept | None = None
        self._responders: frozenset[Node] = frozenset()
        """The acceptors that have granted `_request`, including this one."""
        self._proposal: Decision | None = None
        self._proposal_from = NO_BALLOT
        """The highest ballot in which a responder has accepted a value, which is the proposal."""

    @property
    def slot(self) -> Slot:
        """The lineage and version of `decision`."""
        return NO_SLOT if self.decision is None else self.decision.slot

    @property
    def is_acceptor(self) -> bool:
        """Whether this node has a vote on the next version."""
        return self.decision is not None and self.me in self.decision.acceptors

    @property
    def is_proposing(self) -> bool:
        """Whether a request of this node waits for a majority."""
        return self._request is not None

    def found(self, founding: Founding, acceptors: tuple[Node, ...], view: VotedView) -> Decided:
        """Begin a lineage."""
        assert not self.is_bound
        assert self.me in acceptors
        return self._decide(Decision(founding, 0, acceptors, view))

    def compare_and_set(self, proposal: Decision) -> PaxosMessage | None:
        """Propose the successor of `decision`. Call it again to retransmit or retry.

        A proposal for any other version is ignored. The outcome is the next `decision`, which may
        be another node's proposal or an earlier one of this node.
        """
        if not self.is_acceptor or (proposal.lineage, proposal.version - 1) != self.slot:
            return None
        if self._request is None:
            self._proposal = proposal
            self._proposal_from = NO_BALLOT
            return self._ask(Prepare(self.me, self.slot, (self._promised[0] + 1, self.me.name)))
        if isinstance(self._request, Prepare) and self._proposal_from == NO_BALLOT:
            self._proposal = proposal
        return self._request

    def receive(self, message: PaxosMessage) -> PaxosMessage | None:
        """Handle a voter's message."""
        if isinstance(message, Decided):
            self._learn(message.decision)
            return None
        if message.slot != self.slot or not self.is_acceptor:
            return None
        if isinstance(message, Prepare | Accept):
            return self._vote(message)
        return self._count(message)

    def _learn(self, decision: Decision) -> None:
        lineage, version = self.slot
        if decision.lineage == lineage:
            is_newer = decision.version > version
        else:  # only a later version than 0 shows that the lineage has had a majority
            is_newer = not self.is_bound and (decision.version > 0 or self.me in decision.acceptors)
        if is_newer:
            self.decision = decision
            self.is_bound |= self.is_acceptor
            self._start_instance()

    def _decide(self, decision: Decision) -> Decided:
        self._learn(decision)
        return Decided(self.me, decision)

    def _promise(self, ballot: Ballot) -> None:
        """Refuse lower ballots from now on, including this node's own."""
        if ballot > self._promised:
            self._promised = ballot
            self._request = None

    def _vote(self, request: Prepare | Accept) -> Promise | Accepted:
        self._promise(request.ballot)
        if isinstance(request, Accept) and request.ballot == self._promised:
            self._accepted_in = request.ballot
            self._accepted = request.proposal
            return Accepted(self.me, self.slot, request.ballot)
        return Promise(self.me, self.slot, self._promised, self._accepted_in, self._accepted)

    def _ask(self, request: Prepare | Accept) -> PaxosMessage:
        """Begin a phase with this node's own vote, which completes it if there is one voter."""
        vote = self._vote(request)
        self._request = request
        self._responders = frozenset()
        return self._count(vote) or request

    def _count(self, vote: Promise | Accepted) -> PaxosMessage | None:
        self._promise(vote.ballot)
        request = self._request
        expected = Promise if isinstance(request, Prepare) else Accepted
        if request is None or vote.ballot != request.ballot or not isinstance(vote, expected):
            return None
        self._responders |= {vote.sender}
        if isinstance(vote, Promise) and vote.accepted and vote.accepted_in > self._proposal_from:
            self._proposal = vote.accepted
            self._proposal_from = vote.accepted_in
        assert self.decision is not None
        assert self._proposal is not None
        if len(self._responders) < self.decision.quorum:
            return None
        if isinstance(request, Accept):
            return self._decide(request.proposal)
        return self._ask(Accept(self.me, self.slot, request.ballot, self._proposal))
