"""Runs rounds against one deployment. A round waits for its tables while the next ones run."""

import asyncio
import importlib.util
from contextlib import ExitStack, closing

from orderwire_lab.chaos import network
from orderwire_lab.chaos.edge import checker, reference_checker, window_checker
from orderwire_lab.chaos.edge.closing import ClosingChecks
from orderwire_lab.chaos.edge.deployment import EdgeDeployment
from orderwire_lab.chaos.edge.plan import TOPICS, EdgePlan, draw
from orderwire_lab.chaos.edge.rounds import EdgeRound
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.namespaces import program
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.rounds import RoundResult, WorkloadRun, describe
from orderwire_lab.chaos.servers import ChaosServers

RULES = (*checker.RULES, *window_checker.RULES, *reference_checker.RULES, "recovery")
_UP_OPTIONS = ["--broker-option=--topic-config=segment.ms=3000"]
"""Retention deletes whole segments, so in a long one a right timestamp would hide wrong ones."""


def play(run: WorkloadRun[RoundResult]) -> None:
    """Run the rounds. The histories and logs of invalid rounds stay in the run's folder."""
    for module, extra in ("cyclonedds", "ros2"), ("paho", "mqtt"):
        if importlib.util.find_spec(module) is None:
            raise ChaosFailed(f"the edge workload needs {module}; install orderwire[{extra}]")
    if program("mosquitto") is None:
        raise ChaosFailed("the edge workload needs Mosquitto; install the package mosquitto")
    if problem := network.obstacle():
        raise ChaosFailed(f"the edge workload keeps DDS off the network, but {problem}")
    settings = run.settings
    plans = [draw(settings.seed, number, settings.faults) for number in settings.numbers]
    with ExitStack() as stack:
        run.folder.mkdir(parents=True, exist_ok=True)
        names = [f"{site}{slot}" for slot in range(settings.parallel) for site in TOPICS]
        hosts = network.HostNetwork((SERVER, *names), stack, isolated=True)
        hosts.stop_multicast()  # or one robot's DDS traffic would count on the others' uplinks
        servers = ChaosServers(run.folder, hosts, encrypted=False, brokers=1, options=_UP_OPTIONS)
        # A batch costs seconds of processor time. Only the last round's wait prolongs a run.
        run.play(_play(run, EdgeDeployment(servers, min(2 * len(plans), 10)), plans))


async def _play(
    run: WorkloadRun[RoundResult], deployment: EdgeDeployment, plans: list[EdgePlan]
) -> None:
    checks = ClosingChecks(deployment, run.progress)
    try:
        await deployment.servers.start()
        deployment.start_ingest()
        restores = [plan for plan in plans if plan.having("restore-log")]
        await _schedule(run, deployment, checks, [plan for plan in plans if plan not in restores])
        for plan in restores:
            if not (run.is_late and run.rounds):
                await _schedule(run, deployment, checks, [plan])
        await checks.check()
    except* ChaosFailed as errors:
        run.odd.append(f"the deployment failed: {errors.exceptions[0]}")
    finally:
        await deployment.stop()


async def _schedule(
    run: WorkloadRun[RoundResult],
    deployment: EdgeDeployment,
    checks: ClosingChecks,
    waiting: list[EdgePlan],
) -> None:
    """Start the first round that fits beside the running ones, whenever a slot is free."""
    running: dict[int, EdgePlan] = {}
    freed = asyncio.Event()

    async def play_round(plan: EdgePlan, slot: int) -> None:
        with closing(EdgeRound(plan, deployment, slot)) as current:
            await current.exercise()
            del running[slot]
            freed.set()
            outcome = await current.check()
        checks.add(plan, outcome, current.checked_rows)
        run.rounds.append(outcome)
        run.progress(describe(outcome))
        if outcome.violations:
            run.progress(current.diagnosis)

    async with asyncio.TaskGroup() as group:
        while waiting:
            free = set(range(run.settings.parallel)) - running.keys()
            plan = next((p for p in waiting if all(map(p.may_run_with, running.values()))), None)
            if free and plan:
                waiting.remove(plan)
                running[min(free)] = plan
                group.create_task(play_round(plan, min(free)))
                continue
            await freed.wait()
            freed.clear()
            if run.is_late:
                break
