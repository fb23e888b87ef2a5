"""Runs rounds: start the members, inject faults, let everything settle, and check the history."""

import asyncio
import math
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from orderwire_lab.chaos.pubsub import checker, network
from orderwire_lab.chaos.pubsub.checker import PubsubViolation, RoundHistory
from orderwire_lab.chaos.pubsub.faults import inject, kafka_topics
from orderwire_lab.chaos.pubsub.members import MemberProcesses
from orderwire_lab.chaos.pubsub.plan import (
    DURABILITIES,
    GROUPS,
    MEMBERS,
    NETWORK_FAULTS,
    SCENES,
    SERVER,
    PubsubPlan,
    draw,
)
from orderwire_lab.chaos.pubsub.servers import ChaosServers
from orderwire_lab.chaos.rounds import Result, RoundResult, Settings, available, describe
from orderwire_lab.chaos.waiting import ChaosFailed, until

SETTLE_S = 60.0
"""Time for the members to match, to reconnect after the faults, and to catch up."""
_POLL_S = 0.4
_RECONNECT_S = 2.0
"""Volatile topics keep their full load for this long. Then a busy machine needs to catch up."""
_LARGE_BYTES = 64_000


def run(settings: Settings, folder: Path, progress: Callable[[str], None]) -> Result:
    """Run the rounds. The histories and logs of invalid rounds stay in `folder`."""
    problem = network.obstacle()
    obstacles = dict.fromkeys(NETWORK_FAULTS, problem)
    kinds, skipped = available(settings.faults, obstacles.get, progress)
    result = Result(rounds=[], skipped=skipped, odd=[])
    deadline = time.monotonic() + settings.seconds_max

    async def deployment(plans: Sequence[PubsubPlan], *, encrypted: bool) -> None:
        own = folder.absolute() / ("encrypted" if encrypted else "plain")
        own.mkdir(parents=True)
        with ExitStack() as stack:
            hosts = network.HostNetwork((SERVER, *MEMBERS), stack, isolated=problem is None)
            servers = ChaosServers(own, hosts, encrypted=encrypted)
            try:
                await servers.start()
                for plan in plans:
                    kept = folder.absolute() / f"round-{plan.number}"
                    outcome = await _round(plan, servers, kept)
                    result.rounds.append(outcome)
                    progress(describe(outcome))
                    if time.monotonic() > deadline:
                        break
            except ChaosFailed as error:
                result.odd.append(f"the {own.name} deployment failed: {error}")
            finally:
                await servers.stop()

    async def both() -> None:
        plans: dict[bool, list[PubsubPlan]] = {}
        for number in settings.numbers:
            encrypted = {"on": True, "off": False, "both": number % 2 == 0}[settings.encryption]
            plan = draw(settings.seed, number, kinds)
            if sys.platform != "linux":  # Other systems have no local links.
                plan = msgspec.structs.replace(plan, local=[])
            plans.setdefault(encrypted, []).append(plan)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(deployment(own, encrypted=on)) for on, own in plans.items()]

            def interrupt() -> None:
                result.odd.append("the run was interrupted")
                for task in tasks:
                    task.cancel()

            for stop in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(stop, interrupt)

    asyncio.run(both())
    result.rounds.sort(key=lambda each: each.number)
    return result


async def _round(plan: PubsubPlan, servers: ChaosServers, folder: Path) -> RoundResult:
    began = time.monotonic()
    members = MemberProcesses(plan, servers, folder)
    (folder / "plan.json").write_bytes(msgspec.json.encode(plan))
    try:
        violations = await _exercise(members)
        await members.close()
    finally:
        members.destroy()
    # Closing reports further drops, which must not excuse a loss, but it may also break a rule.
    history = RoundHistory(members.events())
    final = [each for each in checker.check(history) if each.rule not in checker.EVENTUAL]
    violations = list(dict.fromkeys(violations + final))
    if not violations:
        shutil.rmtree(folder)
        await servers.admin("delete", kafka_topics(plan))
    return RoundResult(
        number=plan.number,
        encrypted=servers.encrypted,
        faults=plan.faults,
        seconds=round(time.monotonic() - began, 1),
        counts={
            "written": len(history.writes),
            "delivered": len(history.of["deliver"]),
            "replayed": sum(each["replayed"] for each in history.of["deliver"]),
            "reported_drops": sum(each["count"] for each in history.of["drop"]),
            "ended_endpoints": len(history.ended),
            "commits": len(history.of["committed"]),
            "resumed_readers": sum(map(bool, history.committed_before.values())),
            "replies": len(history.of["reply"]),
            **{f"{each}_rounds": int(each == plan.group) for each in GROUPS},
            "reopened_readers": sum(each["reason"] == "reopened" for each in history.of["ended"]),
            "holding_readers": sum(each.get("holds", False) for each in history.of["reader"]),
            "following_readers": sum(each.get("follows", False) for each in history.of["reader"]),
            "namesakes": len(history.of["namesake"]),
            "overtaking_samples": _overtaking(history),
            "transfers": len(history.of["transfer"]),
            "predicted_messages": sum(each["count"] for each in history.of["predicted"]),
            "local_links": len(history.local_links()),
            "large_deliveries": sum(each["size"] >= _LARGE_BYTES for each in history.of["deliver"]),
            "shared_memory_views": sum(each["shared"] for each in history.of["deliver"]),
        },
        violations=violations,
        group=plan.group,
    )


def _overtaking(history: RoundHistory) -> int:
    """Count the poses that arrived before the map that was written first."""
    map_at = min((each["at"] for each in history.in_transfer("taken", "map")), default=math.inf)
    return sum(each["at"] < map_at for each in history.in_transfer("taken", "poses"))


async def _exercise(members: MemberProcesses) -> list[PubsubViolation]:
    async def wait(problems: Callable[[], list[str]]) -> list[PubsubViolation]:
        texts: list[str] = []

        def solved() -> bool:
            members.revive()
            texts[:] = problems()
            return not texts

        await until(solved, SETTLE_S, _POLL_S)
        return [PubsubViolation("recovery", text) for text in texts]

    def unmatched() -> list[str]:
        for name in MEMBERS:
            if (process := members.process(name)) not in asked:
                asked.add(process)
                members.send(name, "match")
        return [f"{each} does not match its readers" for each in members.lacking("ready")]

    def unconnected() -> list[str]:
        closed = [f"{each} cannot join or get a reply" for each in members.lacking("reply")]
        return closed or list(checker.unconnected(RoundHistory(members.events())))

    def settled() -> bool:
        found[:] = checker.check(RoundHistory(members.events()))
        return not any(each.rule in checker.EVENTUAL for each in found)

    plan = members.plan
    asked: set[str] = set()
    found: list[PubsubViolation] = []
    for name in MEMBERS:
        members.start(name)
    if violations := await wait(unmatched):
        return violations
    members.write(*DURABILITIES)
    for fault in plan.faults:
        if fault.kind in SCENES:
            await inject(members, fault)
    overlapping = [each for each in plan.faults if each.kind not in SCENES]
    faults = [asyncio.create_task(inject(members, fault)) for fault in overlapping]
    try:
        await asyncio.gather(*faults)
    finally:
        for task in faults:
            task.cancel()
        await asyncio.gather(*faults, return_exceptions=True)
    members.journal.record("healed")
    await asyncio.sleep(plan.cooldown_s)
    members.write("volatile")
    await asyncio.sleep(_RECONNECT_S)
    members.probe()
    violations = await wait(unconnected)
    members.write()
    late = MEMBERS[plan.number % len(MEMBERS)]
    members.send(late, "read_late")
    await until(lambda: members.process(late) not in members.lacking("reading"), SETTLE_S)
    await until(settled, SETTLE_S, _POLL_S)
    return violations + found
