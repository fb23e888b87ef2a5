"""A mutant of the service's member, in which no founding fences an earlier one."""

import os

from orderwire.messaging.total.core.voting.service import VotingService
from orderwire.messaging.total.hub.appender import _Appender
from orderwire.spool.upload.brokers import Brokers
from service_harness import member

create_client = Brokers.client


def client_with_own_id(brokers, kind, defaults, fixed=None):
    """The brokers fence only a producer with the same transactional id."""
    if fixed and "transactional.id" in fixed:
        fixed = fixed | {"transactional.id": f"unfenced-{os.getpid()}"}
    return create_client(brokers, kind, defaults, fixed)


async def no_objection(appender, register):
    return ""


def replace(owner, name, function):
    assert hasattr(owner, name), f"{owner.__name__} has no {name}"
    setattr(owner, name, function)


if __name__ == "__main__":
    replace(VotingService, "_check_founding", lambda *_: None)
    replace(_Appender, "_objection", no_objection)
    replace(Brokers, "client", client_with_own_id)
    member.main()
