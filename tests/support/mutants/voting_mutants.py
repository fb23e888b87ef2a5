"""Groups with voters, each without one of their rules."""

from msgspec.structs import replace

from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire.messaging.total.core.voting.messages import NO_BALLOT, Accept, Node, Promise
from orderwire.messaging.total.core.voting.paxos import PaxosRegister
from orderwire.messaging.total.core.voting.service import Memory, VotingService


class KeepsItsVote(PaxosRegister):
    """A restarted voter counts as the same acceptor."""

    def __init__(self, votes):
        super().__init__(replace(votes, me=Node(votes.me.name, 1)))


class SyncsNoPromise(PaxosRegister):
    """A promise is lost in a restart, although the disk is kept."""

    def votes(self):
        votes = super().votes()
        return replace(votes, promised=votes.accepted_in)


class SyncsNoValue(PaxosRegister):
    """An accepted value is lost in a restart, although the disk is kept."""

    def votes(self):
        return replace(super().votes(), accepted_in=NO_BALLOT, accepted=None)


class ChangesItsLineage(PaxosRegister):
    """An acceptor also votes in a later lineage that lists it."""

    def _learn(self, decision):
        self.is_bound &= decision.lineage <= self.slot[0]
        super()._learn(decision)


class HidesItsValue(PaxosRegister):
    """A promise omits what the acceptor has accepted."""

    def _vote(self, request):
        vote = super()._vote(request)
        return replace(vote, accepted=None) if isinstance(vote, Promise) else vote


class BreaksItsPromise(PaxosRegister):
    """An acceptor accepts any ballot."""

    def _vote(self, request):
        if isinstance(request, Accept):
            self._promised = min(self._promised, request.ballot)
        return super()._vote(request)


class IsNeverFenced(VotingService):
    """A voter ignores the foundings of others."""

    def _check_founding(self, effects, state):
        pass


class SyncsNothing(VotingService):
    """A voter's disk stays empty."""

    def memory(self):
        return Memory()


class TrustsHeartbeats(VotingService):
    """A voter assumes that it reaches the relay of each voter that it hears."""

    def _receive_heartbeat(self, source, state):
        self._reached[state.run] = self._tick + self._session
        return super()._receive_heartbeat(source, state)


class NoQuorum(TachikawaST):
    """Only its destinations acknowledge a message."""

    def _change_view(self, effects, view, now):
        super()._change_view(effects, replace(view, quorum=0), now)


class InheritsAcknowledgements(TachikawaST):
    """The acknowledgements of a departed member's PDUs count for the next member with its id."""

    def _install_view(self, effects, record):
        streams = self._streams
        old = {k: [*row] for k, row in enumerate(streams.al) if k not in streams.ids}
        super()._install_view(effects, record)
        for source, row in old.items():
            streams.al[source] = [*map(max, row, streams.al[source])]
