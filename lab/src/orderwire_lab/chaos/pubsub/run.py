"""Runs rounds: start the members, inject faults, let everything settle, and check the history."""

import asyncio
import math
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from orderwire_lab.chaos import network
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.pubsub import checker
from orderwire_lab.chaos.pubsub.checker import RoundHistory
from orderwire_lab.chaos.pubsub.faults import inject, kafka_topics
from orderwire_lab.chaos.pubsub.members import MemberProcesses
from orderwire_lab.chaos.pubsub.plan import (
    DURABILITIES,
    GROUPS,
    MEMBERS,
    NETWORK_FAULTS,
    SCENES,
    PubsubPlan,
    draw,
)
from orderwire_lab.chaos.rounds import (
    RoundResult,
    Violation,
    WorkloadRun,
    describe,
)
from orderwire_lab.chaos.servers import ChaosServers
from orderwire_lab.chaos.waiting import until

SETTLE_S = 60.0
"""Time for the members to match, to reconnect after the faults, and to catch up."""
_POLL_S = 0.4
_RECONNECT_S = 2.0
"""Volatile topics keep their full load for this long. Then a busy machine needs to catch up."""
_LARGE_BYTES = 64_000


def play(run: WorkloadRun[RoundResult]) -> None:
    """Run the rounds. The histories and logs of invalid rounds stay in the run's folder."""
    settings, problem = run.settings, network.obstacle()
    kinds = run.available(dict.fromkeys(NETWORK_FAULTS, problem).get)

    async def deployment(plans: Sequence[PubsubPlan], *, encrypted: bool) -> None:
        own = run.folder / ("encrypted" if encrypted else "plain")
        own.mkdir(parents=True)
        with ExitStack() as stack:
            hosts = network.HostNetwork((SERVER, *MEMBERS), stack, isolated=problem is None)
            servers = ChaosServers(own, hosts, encrypted=encrypted)
            try:
                await servers.start()
                for plan in plans:
                    outcome = await _round(plan, servers, run.folder / f"round-{plan.number}")
                    run.rounds.append(outcome)
                    run.progress(describe(outcome))
                    if run.is_late:
                        break
            except ChaosFailed as error:
                run.odd.append(f"the {own.name} deployment failed: {error}")
            finally:
                await servers.stop()

    plans: dict[bool, list[PubsubPlan]] = {}
    for number in settings.numbers:
        encrypted = {"on": True, "off": False, "both": number % 2 == 0}[settings.encryption]
        plan = draw(settings.seed, number, kinds)
        if sys.platform != "linux":  # Other systems have no local links.
            plan = msgspec.structs.replace(plan, local=[])
        plans.setdefault(encrypted, []).append(plan)
    run.play(*(deployment(own, encrypted=on) for on, own in plans.items()))


async def _round(plan: PubsubPlan, servers: ChaosServers, folder: Path) -> RoundResult:
    began = time.monotonic()
    members = MemberProcesses(plan, servers, folder)
    try:
        violations = await _exercise(members)
        await members.close()
    finally:
        members.destroy()
    # Closing reports further drops, which must not excuse a loss, but it may also break a rule.
    history = RoundHistory(members.events())
    final = [(rule, text) for rule, text in checker.check(history) if rule not in checker.EVENTUAL]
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


async def _exercise(members: MemberProcesses) -> list[Violation]:
    async def wait(problems: Callable[[], list[str]]) -> list[Violation]:
        texts: list[str] = []

        def solved() -> bool:
            members.revive()
            texts[:] = problems()
            return not texts

        await until(solved, SETTLE_S, _POLL_S)
        return [("recovery", text) for text in texts]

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
        return not any(rule in checker.EVENTUAL for rule, _ in found)

    plan = members.plan
    asked: set[str] = set()
    found: list[Violation] = []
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
