"""Groups with voters, each without one of their rules."""

from msgspec.structs import replace

from orderwire.ordering.total.tachikawa_st import TachikawaST
from orderwire.ordering.total.voting.messages import Accept, Node, Promise
from orderwire.ordering.total.voting.paxos import Register


class KeepsItsVote(Register):
    """A restarted voter counts as the same acceptor."""

    def __init__(self, me):
        super().__init__(Node(me.name, 1))


class HidesItsValue(Register):
    """A promise omits what the acceptor has accepted."""

    def _vote(self, request):
        vote = super()._vote(request)
        return replace(vote, accepted=None) if isinstance(vote, Promise) else vote


class BreaksItsPromise(Register):
    """An acceptor accepts any ballot."""

    def _vote(self, request):
        if isinstance(request, Accept):
            self._promised = min(self._promised, request.ballot)
        return super()._vote(request)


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
