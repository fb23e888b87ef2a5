"""Messages of the voters' view service, parsed and then given to voters."""

from random import Random

from orderwire.base import ms
from orderwire.messaging.total.core.voting import messages
from orderwire.messaging.total.core.voting.service import RequestJoin, VotingService, VotingSettings


def node(name, *others):
    settings = VotingSettings(
        name=name, voters=(name, *others), session_ns=ms(1_000), relay="127.0.0.1:1"
    )
    service = VotingService(settings, Random(name), 0)
    service.submit(RequestJoin(), 0)
    return service


def seeds():
    voter, other, ballot = node("a"), node("a", "b"), (1, "a")
    me, decision = voter.register.me, voter.register.decision
    for message in (
        voter.heartbeat(),
        other.heartbeat(),
        messages.Prepare(me, decision.slot, ballot),
        messages.Promise(me, decision.slot, ballot, ballot, decision),
        messages.Accept(me, decision.slot, ballot, decision),
        messages.Accepted(me, decision.slot, ballot),
        messages.Decided(me, decision),
    ):
        yield messages.encode(message)


def parse(data):
    message = messages.decode(data)
    for service in node("a"), node("a", "b"), node("b", "a"):
        service.receive(1, message, 0)
        service.wake(service.next_deadline())
