"""Participants of a total-order group with voters, in the test's own event loop."""

import asyncio
from contextlib import asynccontextmanager

from loopback import free_members

from orderwire import Participant, SelectiveTotal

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
