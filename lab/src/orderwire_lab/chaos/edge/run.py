"""Runs rounds against one deployment. A round waits for its tables while the next ones run."""

import asyncio
import importlib.util
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from orderwire_lab.chaos.edge import checker, reference_checker, window_checker
from orderwire_lab.chaos.edge.closing import ClosingChecks
from orderwire_lab.chaos.edge.deployment import EdgeDeployment
from orderwire_lab.chaos.edge.plan import TOPICS, EdgePlan, draw
from orderwire_lab.chaos.edge.rounds import EdgeRound
from orderwire_lab.chaos.namespaces import program
from orderwire_lab.chaos.pubsub import network
from orderwire_lab.chaos.pubsub.plan import SERVER
from orderwire_lab.chaos.pubsub.servers import ChaosServers
from orderwire_lab.chaos.rounds import Result, Settings, describe
from orderwire_lab.chaos.waiting import ChaosFailed

RULES = (*checker.RULES, *window_checker.RULES, *reference_checker.RULES, "recovery")
_UP_OPTIONS = ["--broker-option=--topic-config=segment.ms=3000"]
"""Retention deletes whole segments, so in a long one a right timestamp would hide wrong ones."""


def run(
    settings: Settings, folder: Path, progress: Callable[[str], None], parallel: int = 1
) -> Result:
    """Run the rounds. The histories and logs of invalid rounds stay in `folder`."""
    for module, extra in ("cyclonedds", "ros2"), ("paho", "mqtt"):
        if importlib.util.find_spec(module) is None:
            raise ChaosFailed(f"the edge workload needs {module}; install orderwire[{extra}]")
    if program("mosquitto") is None:
        raise ChaosFailed("the edge workload needs Mosquitto; install the package mosquitto")
    if problem := network.obstacle():
        raise ChaosFailed(f"the edge workload keeps DDS off the network, but {problem}")
    plans = [draw(settings.seed, number, settings.faults) for number in settings.numbers]
    with ExitStack() as stack:
        folder.mkdir(parents=True, exist_ok=True)
        names = [f"{site}{slot}" for slot in range(parallel) for site in TOPICS]
        hosts = network.HostNetwork((SERVER, *names), stack, isolated=True)
        hosts.stop_multicast()  # or one robot's DDS traffic would count on the others' uplinks
        servers = ChaosServers(
            folder.absolute(), hosts, encrypted=False, brokers=1, options=_UP_OPTIONS
        )
        # A batch costs seconds of processor time. Only the last round's wait prolongs a run.
        deployment = EdgeDeployment(servers, min(2 * len(plans), 10))
        rounds = _Run(deployment, parallel, settings.seconds_max, progress)
        asyncio.run(rounds.run(plans))
    rounds.result.rounds.sort(key=lambda each: each.number)
    return rounds.result


class _Run:
    def __init__(
        self,
        deployment: EdgeDeployment,
        parallel: int,
        seconds: float,
        progress: Callable[[str], None],
    ) -> None:
        self.result = Result(rounds=[], skipped={}, odd=[])
        self._deployment, self._parallel, self._progress = deployment, parallel, progress
        self._deadline = time.monotonic() + seconds
        self._closing = ClosingChecks(deployment, progress)

    async def run(self, plans: list[EdgePlan]) -> None:
        task = asyncio.current_task()
        assert task is not None
        for stop in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(stop, task.cancel)
        try:
            await self._deployment.servers.start()
            self._deployment.start_ingest()
            restores = [plan for plan in plans if plan.having("restore-log")]
            await self._schedule([plan for plan in plans if plan not in restores])
            for plan in restores:
                if time.monotonic() < self._deadline or not self.result.rounds:
                    await self._schedule([plan])
            await self._closing.check()
        except* ChaosFailed as errors:
            self.result.odd.append(f"the deployment failed: {errors.exceptions[0]}")
        except* asyncio.CancelledError:
            self.result.odd.append("the run was interrupted")
        finally:
            await self._deployment.stop()

    async def _schedule(self, waiting: list[EdgePlan]) -> None:
        """Start the first round that fits beside the running ones, whenever a slot is free."""
        running: dict[int, EdgePlan] = {}
        freed = asyncio.Event()

        async def play(plan: EdgePlan, slot: int) -> None:
            with closing(EdgeRound(plan, self._deployment, slot)) as current:
                await current.exercise()
                del running[slot]
                freed.set()
                outcome = await current.check()
            self._closing.add(plan, outcome, current.checked_rows)
            self.result.rounds.append(outcome)
            self._progress(describe(outcome))
            if outcome.violations:
                self._progress(current.diagnosis)

        async with asyncio.TaskGroup() as group:
            while waiting:
                free = set(range(self._parallel)) - running.keys()
                plan = next(
                    (p for p in waiting if all(map(p.may_run_with, running.values()))), None
                )
                if free and plan:
                    waiting.remove(plan)
                    running[min(free)] = plan
                    group.create_task(play(plan, min(free)))
                    continue
                await freed.wait()
                freed.clear()
                if time.monotonic() > self._deadline:
                    break
