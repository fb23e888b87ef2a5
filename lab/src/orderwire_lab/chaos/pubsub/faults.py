"""The faults. Each function returns once its fault has ended."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from itertools import combinations
from random import Random

from orderwire.spool.upload.appender import PARTITIONS_S
from orderwire_lab.chaos.admin import SURVIVOR
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.processes import send_signal, suspended
from orderwire_lab.chaos.pubsub import scenes
from orderwire_lab.chaos.pubsub.member import REFUSED_BYTES
from orderwire_lab.chaos.pubsub.members import MemberProcesses
from orderwire_lab.chaos.pubsub.plan import DURABILITIES, MEMBERS, SCENES, PubsubPlan
from orderwire_lab.chaos.rounds import Fault
from orderwire_lab.chaos.servers import BROKERS
from orderwire_lab.chaos.waiting import until

_CHILD_S = 90.0
_OPEN_S = 20.0
_REGROWTH_SAMPLES = 60
"""Per member and topic, so that a truncated log grows past the positions of its readers."""


def kafka_topics(plan: PubsubPlan) -> list[str]:
    """Return the Kafka topics of a round."""
    persistent = [each for each in plan.channels if each.durability == "persistent"]
    return [topic.replace("/", ".") for channel in persistent for topic in channel.topics]


async def _kill(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    members.kill(fault.member)
    await asyncio.sleep(rng.choice((0, fault.seconds)))
    members.start(fault.member)


async def _overlap(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Restart a member, and end the old process while the new one starts or already works."""
    if not members.is_up(fault.member):  # a `kill` fault restarts it
        return
    earlier = members.start_namesake(fault.member)
    if rng.random() < 0.7:
        await until(lambda: members.process(fault.member) not in members.lacking("opened"), _OPEN_S)
    await asyncio.sleep(fault.seconds)
    await members.end_namesake(earlier, kill=rng.random() < 0.5)


async def _stop(members: MemberProcesses, fault: Fault, _: Random) -> None:
    with members.stopped(fault.member):
        await asyncio.sleep(fault.seconds)


async def _block(members: MemberProcesses, fault: Fault, _: Random) -> None:
    members.send(fault.member, "block", fault.seconds)
    await asyncio.sleep(fault.seconds)


async def _slow_reader(members: MemberProcesses, fault: Fault, _: Random) -> None:
    members.send(fault.member, "pause_reading", fault.seconds)
    await asyncio.sleep(fault.seconds)


async def _reopen(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Replace a member's volatile readers several times, while samples are in flight to them."""
    for _ in range(round(fault.seconds) + 1):
        members.send(rng.choice(MEMBERS), "pace")
        await asyncio.sleep(rng.uniform(0, 0.1))
        pause_s = rng.choice((0, 0.01, 0.03, 0.1))
        members.send(fault.member, "reopen", pause_s)
        await asyncio.sleep(pause_s + 0.7)


async def _fork(members: MemberProcesses, fault: Fault, _: Random) -> None:
    parent = members.process(fault.member)
    members.send(fault.member, "fork", _CHILD_S)

    def over() -> bool:
        events = members.events()
        return any(e["kind"] in ("joined", "gone") and e["process"] == parent for e in events)

    if not await until(over, _CHILD_S, 0.2):
        members.journal.record("error", process=parent, text="its forked child does not exit")


async def _clock(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Step the wall clock either way, and the monotonic clock forward as a suspend does."""
    wall_s = rng.choice((-1, 1)) * rng.choice((0.3, 30, 86_400))
    members.wall_offsets_s[fault.member] = wall_s
    members.send(fault.member, "step", wall_s, rng.choice((0, 0.2, 1.0)))
    await asyncio.sleep(fault.seconds)


async def _cut(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Isolate one member's host, or cut up to three pairs of hosts, sometimes in one direction."""
    network = members.servers.network
    pairs = list(combinations(dict.fromkeys(map(members.plan.host_of, (SERVER, *MEMBERS))), 2))
    if rng.random() < 0.25:
        pairs = [pair for pair in pairs if members.plan.host_of(fault.member) in pair]
    else:
        pairs = rng.sample(pairs, min(len(pairs), rng.randint(1, 3)))
    with ExitStack() as stack:
        for one, other in pairs:
            directions = rng.sample([(one, other), (other, one)], 1 if rng.random() < 0.2 else 2)
            for source, target in directions:
                rule = f"ip saddr {network.addresses[source]} drop"
                stack.enter_context(network.dropping(target, [rule]))
                members.journal.record("cut", source=source, target=target)
        await asyncio.sleep(fault.seconds)


async def _loss(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    rule = f"numgen random mod 100 < {rng.choice((2, 10, 30))} drop"
    with ExitStack() as stack:
        for host in (SERVER, *MEMBERS):
            stack.enter_context(members.servers.network.dropping(host, [rule]))
        await asyncio.sleep(fault.seconds)


async def _rate(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    host = members.plan.host_of(fault.member)
    with members.servers.network.limited(host, rng.choice((200, 1_000, 5_000))):
        await asyncio.sleep(fault.seconds)


async def _kill_service(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Kill a broker, the discovery server or the relay. `orderwire up` restarts it."""
    relay = f"--group=r{members.plan.number}"
    wanted = rng.choice((f"--node-id={rng.randrange(BROKERS)}", "bootstrap", relay))
    for pid in members.servers.services(wanted):
        send_signal(signal.SIGKILL, pid)
        members.journal.record("killed", service=wanted)
    await asyncio.sleep(fault.seconds)


async def _restart_up(members: MemberProcesses, _: Fault, rng: Random) -> None:
    await members.servers.stop(rng.choice((signal.SIGTERM, signal.SIGKILL)))
    await members.servers.start()


async def _unclean_election(members: MemberProcesses, fault: Fault, _: Random) -> None:
    """Elect a replica that lacks acknowledged samples, while one member is stopped."""
    servers, topics = members.servers, kafka_topics(members.plan)
    await servers.admin("in-sync", topics)
    behind = await servers.hold_down([SURVIVOR])
    await servers.admin("out-of-sync", topics)
    await asyncio.sleep(2)
    with members.stopped(fault.member):
        ahead = await servers.hold_down([each for each in range(BROKERS) if each != SURVIVOR])
        send_signal(signal.SIGCONT, *behind)
        await servers.admin("elect", topics)
        members.journal.record("election")
        send_signal(signal.SIGCONT, *ahead)
        await servers.admin("in-sync", topics)
        for name in set(MEMBERS) - {fault.member}:
            members.send(name, "burst", [0] * _REGROWTH_SAMPLES)
        await asyncio.sleep(fault.seconds)


async def _refuse_append(members: MemberProcesses, fault: Fault, _: Random) -> None:
    """Lower the topics' size limit behind a writer, which then exceeds it within a burst."""
    topics = kafka_topics(members.plan)
    await members.servers.admin("lower-limit", topics)
    await asyncio.sleep(0.5)
    members.send(fault.member, "burst", [0, 0, REFUSED_BYTES, 0, 0])
    await asyncio.sleep(fault.seconds)
    await members.servers.admin("restore-limit", topics)


async def _add_partitions(members: MemberProcesses, fault: Fault, _: Random) -> None:
    await members.servers.admin("add-partitions", kafka_topics(members.plan))
    await asyncio.sleep(fault.seconds + PARTITIONS_S)


async def _stall_broker(members: MemberProcesses, fault: Fault, rng: Random) -> None:
    """Suspend one broker, so that its partitions lag, and kill a writer that is waiting for it."""
    with suspended(*members.servers.services(f"--node-id={rng.randrange(BROKERS)}")):
        await asyncio.sleep(fault.seconds)
        if members.is_up(fault.member):  # otherwise a `kill` fault restarts it
            members.kill(fault.member)
            members.start(fault.member)


async def _trim_partition(members: MemberProcesses, fault: Fault, _: Random) -> None:
    """Delete one partition's records, as retention would, while one member is stopped."""
    with members.stopped(fault.member):
        await asyncio.sleep(fault.seconds)
        await members.servers.admin("trim", kafka_topics(members.plan))
        members.journal.record("trimmed")
    await asyncio.sleep(1)


_FAULTS: dict[str, Callable[[MemberProcesses, Fault, Random], Awaitable[None]]] = {
    "kill": _kill,
    "stop": _stop,
    "block": _block,
    "slow-reader": _slow_reader,
    "fork": _fork,
    "clock": _clock,
    "reopen": _reopen,
    "overlap": _overlap,
    "hold": scenes.hold,
    "stop-viewer": scenes.stop_viewer,
    "urgent": scenes.urgent,
    "namesake": scenes.namesake,
    "first-write": scenes.first_write,
    "overtake": scenes.overtake,
    "cut": _cut,
    "loss": _loss,
    "rate": _rate,
    "kill-service": _kill_service,
    "restart-up": _restart_up,
    "unclean-election": _unclean_election,
    "refuse-append": _refuse_append,
    "add-partitions": _add_partitions,
    "stall-broker": _stall_broker,
    "trim-partition": _trim_partition,
}


async def inject(members: MemberProcesses, fault: Fault) -> None:
    """Wait for the fault's start, and run it."""
    await asyncio.sleep(fault.start_s)
    members.journal.record("fault", fault=fault.kind, member=fault.member)
    if fault.kind in SCENES:  # other writes would slow the transfer until it fills no buffer
        members.write()
    await _FAULTS[fault.kind](members, fault, Random(fault.seed))
    if fault.kind in SCENES:
        members.write(*DURABILITIES)
