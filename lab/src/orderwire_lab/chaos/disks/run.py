"""The disks workload: only disk faults, also in internal topics, and with `log repair`.

No other clients run, so a round may destroy records of any topic. Each round that damages files
chooses one kind of partition, and fills it as follows:

- Plain: Records without keys.
- Compacted: Unique and overwritten keys, after a run of the cleaner.
- Transactional, sometimes compacted: Plain records between two producers' overlapping transactions:
  committed, aborted and open. Over half of the faults hit a marker.
- `__consumer_offsets`: Commits of five groups, some in transactions that commit or abort.
- `__transaction_state`: The state of the transactional producers above.

An internal topic is sometimes filled until the broker trims it, so that only a snapshot has the
earlier state. After an invalid round the brokers' files are kept, and new brokers continue.
"""

import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import KafkaException

from orderwire.base import OrderwireError, stream
from orderwire.broker.replication.settings import Mode
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.disks.deployment import DiskCluster, DiskDeployment
from orderwire_lab.chaos.disks.rounds import TRACED, TRANSACTIONAL, DiskRounds, Subject
from orderwire_lab.chaos.disks.syscalls import strace_obstacle
from orderwire_lab.chaos.rounds import (
    ChaosSettings,
    Fault,
    RoundResult,
    WorkloadRun,
    weighted,
)
from orderwire_lab.chaos.status import ClusterStatus

FAULTS = {
    "corrupt-one": 6,
    "corrupt-apart": 2,
    "corrupt-same": 4,
    "shorten-one": 2,
    "shorten-apart": 1,
    "shorten-same": 1,
    "no-space": 1,
    "hung-sync": 1,
    "lag-no-space": 2,
}
"""With their weights."""
RULES = (
    "needless-loss",
    "silent-loss",
    "false-report",
    "needless-error",
    "aborted-read",
    "false-end",
    "offset-reuse",
    "integrity",
    "order",
    "read-error",
    "group-error",
    "group-reset",
    "group-offset",
    "write-stall",
    "recovery",
)
_SUBJECTS: dict[Subject, int] = {
    "plain": 2,
    "compacted": 2,
    "groups": 3,
    "transactions": 6,
    "compacted-transactions": 2,
    "transaction-state": 2,
}
_OPTIONS = ("--cleaner-interval-ms=500",)


def play(run: WorkloadRun[RoundResult]) -> None:
    """Run the rounds. After an invalid one the files stay, and new brokers continue."""
    settings = run.settings
    kinds = run.available(lambda kind: _obstacle(kind, settings))
    numbers = deque(settings.numbers)
    while numbers:
        with _deployed(run, run.folder / f"from-round-{numbers[0]}") as deployment:
            while numbers:
                outcome = _round(deployment, settings, numbers.popleft(), kinds)
                run.rounds.append(outcome)
                run.progress(_describe(outcome))
                if run.is_late:
                    return
                if outcome.violations:
                    break


def _obstacle(kind: str, settings: ChaosSettings) -> str | None:
    if settings.is_standalone and not kind.endswith("-one"):
        return "it needs several replicas"
    return strace_obstacle() if kind in TRACED else None


@contextmanager
def _deployed(run: WorkloadRun[RoundResult], folder: Path) -> Iterator[DiskDeployment]:
    settings = run.settings
    if settings.is_standalone:
        processes = ClusterProcess(folder, "", None, _OPTIONS)
        processes.brokers.append(processes.launch(0))
        try:
            yield DiskDeployment(processes)
        finally:
            processes.brokers[0].kill()
    else:
        with ClusterProcess.start(
            folder, *_OPTIONS, mode=settings.mode, session_ms=settings.session_ms
        ) as processes:
            yield DiskCluster(processes, ClusterStatus(processes, None, "", run.odd.append))


def _round(
    deployment: DiskDeployment, settings: ChaosSettings, number: int, kinds: Sequence[str]
) -> RoundResult:
    rng, began = stream(settings.seed, f"chaos/disks/plan/{number}"), time.monotonic()
    kind = weighted(rng, {each: FAULTS[each] for each in kinds})
    subjects = list(_SUBJECTS)
    if kind in TRACED:
        subjects = ["plain"]
    elif not (settings.is_standalone or settings.mode is Mode.ACTIVE_STANDBY):
        subjects = [each for each in subjects if each not in TRANSACTIONAL]
    subject = weighted(rng, {each: _SUBJECTS[each] for each in subjects})
    rounds, failures = DiskRounds(deployment, settings.seed), []
    rounds.begin(number, kind)
    if isinstance(deployment, DiskCluster):
        deployment.status.exit_expected = kind == "no-space"
    try:
        rounds.inject(subject)
    except (OrderwireError, KafkaException, TimeoutError) as error:
        if not rounds.violations:
            failures.append(repr(error))
    violations = [(each.rule, each.text) for each in rounds.violations]
    violations += [("recovery", text) for text in (*failures, *deployment.tracebacks())]
    del rounds.counts["longest_stall_ms"]  # The summary adds the counts up.
    seconds = time.monotonic() - began
    return RoundResult(
        number=number,
        faults=[Fault(kind, subject, 0.0, seconds, settings.seed)],
        seconds=seconds,
        counts={**rounds.counts, f"rounds_{subject}": 1},
        violations=violations,
    )


def _describe(outcome: RoundResult) -> str:
    (fault,) = outcome.faults
    line = f"round {outcome.number} ({fault.kind}, {fault.member}), {outcome.seconds:.0f} s"
    if not outcome.violations:
        return f"{line}: VALID"
    rule, text = outcome.violations[0]
    return f"{line}: INVALID, {rule}: {text}"
