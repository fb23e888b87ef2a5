"""What the workloads that check each round share: their settings, faults and results."""

from collections.abc import Callable, Iterable

import msgspec

from orderwire_lab.chaos.pubsub.checker import PubsubViolation
from orderwire_lab.chaos.pubsub.plan import Fault
from orderwire_lab.chaos.waiting import ChaosFailed


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What to run."""

    rounds: int = 20
    first_round: int = 1
    seed: int = 1
    faults: tuple[str, ...]
    """In the order of the workload's table, on which the draws of a seed depend."""
    encryption: str = "both"
    """`on`, `off`, or `both`: even rounds are encrypted, and run alongside the odd ones."""
    seconds_max: float = 3_600.0

    @property
    def numbers(self) -> range:
        """The numbers of the rounds."""
        return range(self.first_round, self.first_round + self.rounds)


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one round."""

    number: int
    encrypted: bool
    faults: list[Fault]
    seconds: float
    counts: dict[str, int]
    violations: list[PubsubViolation]
    group: str = ""
    """One of `GROUPS`, for the pubsub workload."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a run."""

    rounds: list[RoundResult]
    skipped: dict[str, str]
    """Why each unavailable fault was left out."""
    odd: list[str]
    """Failures of the run itself, such as servers that did not start."""


def describe(outcome: RoundResult) -> str:
    """Return one line about a round."""
    rules = ", ".join(dict.fromkeys(each.rule for each in outcome.violations))
    faults = ", ".join(f"{each.kind} {each.member} {each.seconds:g} s" for each in outcome.faults)
    verdict = f"INVALID ({rules})" if rules else "VALID"
    group = f" ({outcome.group})" if outcome.group else ""
    return f"round {outcome.number}{group}: {verdict} after {outcome.seconds:.0f} s; {faults}"


def available(
    faults: Iterable[str], obstacle: Callable[[str], str | None], progress: Callable[[str], None]
) -> tuple[list[str], dict[str, str]]:
    """Return the faults that this machine can inject, and why it cannot inject the others.

    Raises ChaosFailed if none remains.
    """
    kinds, skipped = [], {}
    for kind in faults:
        if why := obstacle(kind):
            skipped[kind] = why
            progress(f"skipping the fault {kind}: {why}")
        else:
            kinds.append(kind)
    if not kinds:
        raise ChaosFailed("none of the requested faults is available")
    return kinds, skipped
