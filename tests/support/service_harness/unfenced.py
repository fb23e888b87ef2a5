"""A mutant of the service's member, in which no founding fences an earlier one."""

from orderwire.aio.total.voting import VotingNode
from orderwire.ordering.total.voting.service import VotingService
from orderwire.participant.total.hub.appender import _Appender
from service_harness import member


async def no_objection(appender, register):
    """Without it, an appender that Kafka has fenced begins again, and fences its successor."""
    return ""


def replace(owner, name, function):
    assert hasattr(owner, name), f"{owner.__name__} has no {name}"
    setattr(owner, name, function)


if __name__ == "__main__":
    replace(VotingService, "_check_founding", lambda *_: None)
    replace(VotingNode, "fence", lambda *_: None)
    replace(_Appender, "_objection", no_objection)
    member.main()
