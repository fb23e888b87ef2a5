"""Participants of a total-order group with voters, in the test's own event loop."""

import asyncio
from contextlib import asynccontextmanager, suppress

from loopback import free_members

from orderwire import Participant, PersistenceError, SelectiveTotal

VOTERS = ("a", "b", "c")
ORDER = SelectiveTotal(voters=VOTERS, session_ms=30_000)
"""No member is excluded for a stall of the test's machine."""


class People:
    """Starts participants, which are closed when the test ends."""

    def __init__(self, **options):
        self._options = options
        self._started = []

    async def start(self, name, **options):
        participant = await Participant(name, **self._options, **options).__aenter__()
        self._started.append(participant)
        return participant

    async def voters(self):
        return [await self.start(name) for name in VOTERS]

    async def close(self):
        await asyncio.gather(*(each.close(linger_s=0) for each in self._started))


@asynccontextmanager
async def people(*clients, **options):
    """Without `domain=`, the voters and these clients have a static member list."""
    if "domain" not in options:
        options["members"] = free_members(*VOTERS, *clients)
    started = People(**options)
    try:
        yield started
    finally:
        await started.close()


def node_of(participant):
    (node,) = participant._control.voting._nodes.values()
    return node


def names_in_view(participant):
    """The members of the newest view, once this participant has installed it."""
    for node in participant._control.voting._nodes.values():
        if node.core.heartbeat().installed == node.view.number:
            return sorted(each.node.name for each in node.view.admissions)
    return []


def domain_of(participant):
    (domain,) = participant._domains.current()
    return domain


def names_of_members(participant):
    """The voters and clients that this participant knows in its group."""
    return domain_of(participant)._seats.names


def voter_of(client):
    """The name of the voter that serves a client, or None."""
    domain = domain_of(client)
    if domain._group is None or not domain._group.attachment.is_attached:
        return None
    return domain._links.name_of(domain._group.attachment._peer)


async def crash_voter(voter):
    """End a voter without a last message to its clients or to the other voters."""
    domain = domain_of(voter)
    domain._links.send = lambda peer, frame: None
    domain._hub._group._member.close()
    with suppress(PersistenceError):
        await voter.close(linger_s=0)
