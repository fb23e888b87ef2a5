"""What all workloads share: their settings, their faults, and the course of a run."""

import asyncio
import signal
import time
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from random import Random
from typing import Any, Generic, TypeVar

import msgspec

from orderwire.broker.replication.settings import Mode
from orderwire_lab.chaos.errors import ChaosFailed

_T = TypeVar("_T")
Violation = tuple[str, str]
"""A broken rule, and its description."""


class ChaosSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What to run. The help of `orderwire chaos` describes each option, and its workloads."""

    rounds: int = 20
    first_round: int = 1
    seed: int = 1
    faults: tuple[str, ...]
    """The draws of a seed depend on their order."""
    seconds_max: float = 3_600.0
    """No round begins after this many seconds."""
    mode: Mode = Mode.ACTIVE_ACTIVE
    is_standalone: bool = False
    """Whether one broker runs, without ZooKeeper."""
    session_ms: int = 1_500
    partitions: int = 3
    pause_ms: int = 30
    history: bool = False
    compaction: bool = True
    transactions: bool = True
    """Only the mode active-standby has them."""
    encryption: str = "both"
    parallel: int = 1

    @property
    def numbers(self) -> range:
        """The numbers of the rounds."""
        return range(self.first_round, self.first_round + self.rounds)


class Fault(msgspec.Struct, frozen=True):
    """One fault. `seed` decides its details."""

    kind: str
    member: str
    start_s: float
    seconds: float
    seed: int


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one round, in a workload that checks each."""

    number: int
    faults: list[Fault]
    seconds: float
    counts: dict[str, int]
    violations: list[Violation]
    encrypted: bool = False
    group: str = ""
    """One of `GROUPS`, for the pubsub workload."""


class WorkloadRun(Generic[_T]):
    """One run, and its outcome so far."""

    def __init__(
        self, settings: ChaosSettings, folder: Path, progress: Callable[[str], None] = print
    ) -> None:
        self.settings = settings
        self.folder = folder.absolute()
        self.progress = progress
        self.rounds: list[_T] = []
        self.skipped: dict[str, str] = {}
        """Why each unavailable fault was left out."""
        self.odd: list[str] = []
        """Failures that break no rule, such as servers that did not start."""
        self._deadline = time.monotonic() + settings.seconds_max

    @property
    def is_late(self) -> bool:
        """Whether no further round may begin."""
        return time.monotonic() > self._deadline

    def available(self, obstacle: Callable[[str], str | None]) -> list[str]:
        """Return the faults that this machine can inject. Raises ChaosFailed if none remains."""
        for kind in self.settings.faults:
            if why := obstacle(kind):
                self.skipped[kind] = why
                self.progress(f"skipping the fault {kind}: {why}")
        if kinds := [kind for kind in self.settings.faults if kind not in self.skipped]:
            return kinds
        raise ChaosFailed("none of the requested faults is available")

    def play(self, *deployments: Coroutine[Any, Any, None]) -> None:
        """Run these at the same time. SIGINT and SIGTERM cancel them. Raises OSError."""

        async def play_all() -> None:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(each) for each in deployments]

                def interrupt() -> None:
                    self.odd.append("the run was interrupted")
                    for task in tasks:
                        task.cancel()

                for stop in (signal.SIGINT, signal.SIGTERM):
                    asyncio.get_running_loop().add_signal_handler(stop, interrupt)

        try:
            asyncio.run(play_all())
        except* OSError as errors:
            raise errors.exceptions[0] from None


def weighted(rng: Random, weights: Mapping[_T, int]) -> _T:
    """Choose a key by its weight."""
    return rng.choices(list(weights), list(weights.values()))[0]


def describe(outcome: RoundResult) -> str:
    """Return one line about a round."""
    rules = ", ".join(dict(outcome.violations))
    faults = ", ".join(f"{each.kind} {each.member} {each.seconds:g} s" for each in outcome.faults)
    verdict = f"INVALID ({rules})" if rules else "VALID"
    group = f" ({outcome.group})" if outcome.group else ""
    return f"round {outcome.number}{group}: {verdict} after {outcome.seconds:.0f} s; {faults}"
