"""Faults with a transfer of their own, in which one reader or topic must not harm another.

Their guarantees do not cover kills and long outages, so they precede a round's other faults.
"""

import asyncio
from random import Random

from orderwire.chaos.pubsub.members import Members
from orderwire.chaos.pubsub.plan import Fault
from orderwire.chaos.pubsub.servers import until

_TRANSFER_S = 60.0
_BOTH_STOPPED_S = 12.0
"""Longer than failure detection takes."""
_RESET_S = 1.5
_CAMERAS = ((40, 1_000_000, 0.03), (12, 12_000_000, 0.3))
"""The number of frames, their size and the pause between them."""


async def hold(members: Members, fault: Fault, rng: Random) -> None:
    """Interrupt a transfer to an `Overflow.HOLD` reader."""
    reader, (writer,) = fault.member, _others(members, fault, rng, 1)
    members.journal.record("transfer", transfer="held", name=reader)
    members.send(reader, "transfer", "hold")
    members.send(writer, "transfer", "feed")
    await _wait(members, "taken", "held")
    network, hosts = members.servers.network, [*map(members.plan.host_of, (reader, writer))]
    if rng.random() < 1 / 3:
        with members.stopped(writer), members.stopped(reader):
            await asyncio.sleep(_BOTH_STOPPED_S)
    elif network.isolated and hosts[0] != hosts[1]:
        with network.resetting(hosts[0], hosts[1]), network.resetting(hosts[1], hosts[0]):
            await asyncio.sleep(_RESET_S)
    else:
        with members.stopped(reader):
            await asyncio.sleep(fault.seconds)
    await _wait(members, "finished", "held")
    await _wait_taken(members, "held")


async def stop_viewer(members: Members, fault: Fault, rng: Random) -> None:
    """Stop one of a camera's two viewers until the other has all frames."""
    camera, healthy = _others(members, fault, rng, 2)
    members.journal.record("transfer", transfer="frames", name=healthy)
    frames, size, pause_s = rng.choice(_CAMERAS)
    members.send(camera, "transfer", "film", frames, size, pause_s)
    members.send(healthy, "transfer", "view", frames)
    members.send(fault.member, "transfer", "view", 0)
    await _wait(members, "taken", "frames")
    with members.stopped(fault.member):
        await _wait(members, "taken", "frames", frames)
    await _wait(members, "finished", "frames")


async def urgent(members: Members, fault: Fault, rng: Random) -> None:
    """Send alarms in their own ordering domain during a bulk transfer to a busy reader."""
    reader, (writer,) = fault.member, _others(members, fault, rng, 1)
    for transfer in "bulk", "alarms":
        members.journal.record("transfer", transfer=transfer, name=reader)
    members.send(reader, "transfer", "work")
    members.send(writer, "transfer", "flood")
    await _wait(members, "finished", "bulk")
    await _wait_taken(members, "bulk")
    await _wait_taken(members, "alarms")


def _others(members: Members, fault: Fault, rng: Random, count: int) -> list[str]:
    return rng.sample([each for each in members.plan.current if each != fault.member], count)


def _count(members: Members, kind: str, transfer: str) -> int:
    return sum(each["kind"] == kind and each["transfer"] == transfer for each in members.events())


async def _wait(members: Members, kind: str, transfer: str, count: int = 1) -> None:
    """Wait for events. After a timeout, the checker reports what is missing."""
    await until(lambda: _count(members, kind, transfer) >= count, _TRANSFER_S)


async def _wait_taken(members: Members, transfer: str) -> None:
    await _wait(members, "taken", transfer, _count(members, "sent", transfer))
