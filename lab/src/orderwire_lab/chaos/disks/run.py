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
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import KafkaException

from orderwire.base import OrderwireError, stream
from orderwire.broker.replication.settings import Mode
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.disks.deployment import DiskCluster, DiskDeployment, Standalone
from orderwire_lab.chaos.disks.rounds import TRACED, TRANSACTIONAL, DiskRounds, Subject
from orderwire_lab.chaos.disks.syscalls import (
    strace_obstacle,
)
from orderwire_lab.chaos.pubsub.checker import PubsubViolation
from orderwire_lab.chaos.pubsub.plan import Fault
from orderwire_lab.chaos.rounds import Result, RoundResult, Settings, available
from orderwire_lab.chaos.status import ClusterStatus

STANDALONE = "standalone"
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


def run(
    settings: Settings, folder: Path, progress: Callable[[str], None], mode: str, session_ms: int
) -> Result:
    """Run the rounds. After an invalid one the files stay in `folder`, and new brokers continue."""
    kinds, skipped = available(settings.faults, lambda kind: _obstacle(kind, mode), progress)
    result = Result(rounds=[], skipped=skipped, odd=[])
    numbers = deque(settings.numbers)
    deadline = time.monotonic() + settings.seconds_max
    while numbers:
        own = folder.absolute() / f"from-round-{numbers[0]}"
        with _deployed(own, mode, session_ms, result.odd.append) as deployment:
            while numbers:
                outcome = _round(deployment, settings.seed, numbers.popleft(), kinds, mode)
                result.rounds.append(outcome)
                progress(_describe(outcome))
                if time.monotonic() > deadline:
                    return result
                if outcome.violations:
                    break
    return result


def _obstacle(kind: str, mode: str) -> str | None:
    if mode == STANDALONE and not kind.endswith("-one"):
        return "it needs several replicas"
    return strace_obstacle() if kind in TRACED else None


@contextmanager
def _deployed(
    folder: Path, mode: str, session_ms: int, report: Callable[[str], None]
) -> Iterator[DiskDeployment]:
    if mode == STANDALONE:
        standalone = Standalone(folder, _OPTIONS)
        try:
            yield standalone
        finally:
            standalone.halt([0], "killed")
    else:
        with ClusterProcess.start(
            folder, *_OPTIONS, mode=Mode(mode), session_ms=session_ms
        ) as cluster:
            yield DiskCluster(folder, cluster, ClusterStatus(cluster, None, "", report))


def _round(
    deployment: DiskDeployment, seed: int, number: int, kinds: Sequence[str], mode: str
) -> RoundResult:
    rng, began = stream(seed, f"chaos/disks/plan/{number}"), time.monotonic()
    (kind,) = rng.choices(kinds, [FAULTS[each] for each in kinds])
    subjects = list(_SUBJECTS)
    if kind in TRACED:
        subjects = ["plain"]
    elif mode not in (STANDALONE, Mode.ACTIVE_STANDBY.value):
        subjects = [each for each in subjects if each not in TRANSACTIONAL]
    (subject,) = rng.choices(subjects, [_SUBJECTS[each] for each in subjects])
    rounds, failures = DiskRounds(deployment, seed), []
    rounds.begin(number, kind)
    if isinstance(deployment, DiskCluster):
        deployment.status.exit_expected = kind == "no-space"
    try:
        rounds.inject(subject)
    except (OrderwireError, KafkaException, TimeoutError) as error:
        if not rounds.violations:
            failures.append(repr(error))
    violations = [PubsubViolation(each.rule, each.text) for each in rounds.violations]
    violations += [
        PubsubViolation("recovery", text) for text in (*failures, *deployment.tracebacks())
    ]
    del rounds.counts["longest_stall_ms"]  # The summary adds the counts up.
    seconds = time.monotonic() - began
    return RoundResult(
        number=number,
        encrypted=False,
        faults=[Fault(kind, subject, 0.0, seconds, seed)],
        seconds=seconds,
        counts={**rounds.counts, f"rounds_{subject}": 1},
        violations=violations,
    )


def _describe(outcome: RoundResult) -> str:
    (fault,) = outcome.faults
    line = f"round {outcome.number} ({fault.kind}, {fault.member}), {outcome.seconds:.0f} s"
    if not outcome.violations:
        return f"{line}: VALID"
    first = outcome.violations[0]
    return f"{line}: INVALID, {first.rule}: {first.text}"
