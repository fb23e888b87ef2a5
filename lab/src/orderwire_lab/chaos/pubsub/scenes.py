"""Faults with a transfer of their own, in which one reader or topic must not harm another.

Their guarantees do not cover kills and long outages, so they precede a round's other faults.
"""

import asyncio
from contextlib import ExitStack
from random import Random

from orderwire_lab.chaos.pubsub.members import MemberProcesses
from orderwire_lab.chaos.pubsub.plan import MEMBERS
from orderwire_lab.chaos.pubsub.transfers import FIRST_WRITES, POSES
from orderwire_lab.chaos.rounds import Fault
from orderwire_lab.chaos.waiting import until

_TRANSFER_S = 90.0
_BOTH_STOPPED_S = 12.0
"""Longer than failure detection takes."""
_RESET_S = 1.5
_CAMERAS = ((40, 1_000_000, 0.03), (12, 12_000_000, 0.3))
"""The number of frames, their size and the pause between them."""
_SCAN_ORDERS = ("fifo", "unordered", "total")
_BULK_LIMIT = "meta l4proto tcp meta length > 1000 limit rate over 300 kbytes/second drop"


async def hold(members: MemberProcesses, fault: Fault, rng: Random) -> None:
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


async def stop_viewer(members: MemberProcesses, fault: Fault, rng: Random) -> None:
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


async def urgent(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Send alarms in their own ordering domain during a bulk transfer to a busy reader."""
    reader, (writer,) = fault.member, _others(members, fault, rng, 1)
    for transfer in "bulk", "alarms":
        members.journal.record("transfer", transfer=transfer, name=reader)
    members.send(reader, "transfer", "work")
    members.send(writer, "transfer", "flood")
    await _wait(members, "finished", "bulk")
    await _wait_taken(members, "bulk")
    await _wait_taken(members, "alarms")


async def namesake(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Let two members of one name write to a pattern reader, one of them after earlier traffic.

    Of the three orders' readers, two open before the second member starts. Both members keep
    running for the rest of the round.
    """
    writer, (logger, panel) = fault.member, _others(members, fault, rng, 2)

    async def scan(source: str, step: str, reader: str) -> None:
        transfers = {f"scan/{order}/{step}": order for order in _SCAN_ORDERS}
        for transfer, order in transfers.items():
            any_order = order == "unordered"
            members.journal.record("transfer", transfer=transfer, name=reader, any_order=any_order)
            members.send(source, "transfer", "scan", transfer, order)
        for transfer in transfers:
            await _wait(members, "finished", transfer)
            await _wait_taken(members, transfer)

    async def watch(orders: list[str]) -> None:
        for order in orders:
            members.send(panel, "transfer", "watch", f"scan/{order}", rng.choice((order, None)))
            await _wait(members, "watching", f"scan/{order}")

    for order in _SCAN_ORDERS:
        members.send(logger, "transfer", "log", f"scan/{order}/earlier", order)
    await scan(writer, "earlier", logger)
    last, *others = rng.sample(_SCAN_ORDERS, len(_SCAN_ORDERS))
    await watch(others)
    first = members.start_namesake(writer)
    await until(lambda: not members.lacking("opened"), _TRANSFER_S)
    await watch([last])
    await scan(writer, "namesake", panel)
    await scan(first, "later", panel)


async def first_write(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Let new writers write at once to a running reader without an order."""
    reader, writer = fault.member, _sender(members, fault, rng)
    members.journal.record("transfer", transfer="plant/first", name=reader, any_order=True)
    members.send(reader, "transfer", "follow")
    members.send(writer, "transfer", "start_up")
    await _wait(members, "finished", "plant/first", FIRST_WRITES)
    await _wait_taken(members, "plant/first")


async def overtake(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Let many small `Unordered` samples overtake a large one, for which TCP is throttled."""
    reader, writer = fault.member, _sender(members, fault, rng)
    for transfer in "map", "poses":
        members.journal.record("transfer", transfer=transfer, name=reader, any_order=True)
    network, hosts = members.servers.network, [*map(members.plan.host_of, (reader, writer))]
    with ExitStack() as stack:
        if network.isolated and hosts[0] != hosts[1]:
            rule = f"ip saddr {network.addresses[hosts[1]]} {_BULK_LIMIT}"
            stack.enter_context(network.dropping(hosts[0], [rule]))
        members.send(reader, "transfer", "track")
        members.send(writer, "transfer", "drive")
        await _wait(members, "taken", "poses", POSES)
    await _wait(members, "finished", "map")
    await _wait_taken(members, "poses")
    await _wait_taken(members, "map")


def _sender(members: MemberProcesses, fault: Fault, rng: Random) -> str:
    """Prefer a member on another host, and then one whose own code runs on its event loop."""
    plan = members.plan
    others = _others(members, fault, rng, len(MEMBERS) - 1)
    host = plan.host_of(fault.member)
    return min(others, key=lambda each: (plan.host_of(each) == host, each in plan.blocking))


def _others(members: MemberProcesses, fault: Fault, rng: Random, count: int) -> list[str]:
    return rng.sample([each for each in MEMBERS if each != fault.member], count)


def _count(members: MemberProcesses, kind: str, transfer: str) -> int:
    return sum(each["kind"] == kind and each["transfer"] == transfer for each in members.events())


async def _wait(members: MemberProcesses, kind: str, transfer: str, count: int = 1) -> None:
    """Wait for events. After a timeout, the checker reports what is missing."""
    await until(lambda: _count(members, kind, transfer) >= count, _TRANSFER_S)


async def _wait_taken(members: MemberProcesses, transfer: str) -> None:
    await _wait(members, "taken", transfer, _count(members, "sent", transfer))
