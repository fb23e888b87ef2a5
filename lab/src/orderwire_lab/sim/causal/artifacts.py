"""The output files of a run, in `runs/<scenario>/<seed>/`."""

from pathlib import Path

import msgspec

from orderwire.audit.verdict import Verdict, Violation
from orderwire.trace import Event, EventKind, write_trace
from orderwire_lab.sim.causal.diagram import explain, space_time
from orderwire_lab.sim.causal.run import CausalRun

DIAGRAM_EVENTS = 120
"""The number of events in the diagram of a run without an order violation."""


class CausalOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """A machine-readable summary of a run."""

    scenario: str
    seed: int
    algorithm: str
    verdict: Verdict
    why: str
    digest: str
    events: int
    """The number of trace events."""
    world_events: int
    end_ns: int
    members: int
    messages: int
    """Multicasts."""
    copies: int
    """Per-destination messages sent."""
    lost: int
    cut: int
    duplicated: int
    violations: dict[str, int]
    """Violations of each guaranteed property."""
    control: dict[str, int]
    """Violations of each order that the algorithm does not guarantee."""
    probes: dict[str, int]
    replay: str


def outcome(run: CausalRun) -> CausalOutcome:
    """Return the run's summary."""
    counts = run.counts
    sends = [event for event in run.events if event.kind is EventKind.SEND]
    return CausalOutcome(
        scenario=run.scenario.name,
        seed=run.seed,
        algorithm=run.scenario.algorithm,
        verdict=run.verdict,
        why=run.judgement.why(),
        digest=run.digest,
        events=len(run.events),
        world_events=run.world_events,
        end_ns=run.end_ns,
        members=run.scenario.settings.members,
        messages=len(sends),
        copies=sum(_copies(event) for event in sends),
        lost=counts.lost,
        cut=counts.cut,
        duplicated=counts.duplicated,
        violations={check.id: len(check.violations) for check in run.judgement.checks},
        control={check.id: len(check.violations) for check in run.judgement.control},
        probes=dict(sorted(run.probes.items())),
        replay=run.replay_line,
    )


def _copies(send: Event) -> int:
    """Return the number of the multicast's destinations other than its sender."""
    mask = int.from_bytes(send.destinations, "little")
    return (mask & ~(1 << send.process)).bit_count()


def diagram(run: CausalRun) -> str:
    """Draw the first violation of any order, guaranteed or not, or else the start of the run."""
    violation = first_ordered_pair(run)
    if violation is None:
        window = run.events[:DIAGRAM_EVENTS]
        return space_time(run.events, last_ns=window[-1].time_ns if window else 0)
    first = (violation.source, violation.number)
    second = (violation.other_source, violation.other_number)
    return f"{violation.check}: {violation.why}\n\n{explain(run.events, first, second)}"


def first_ordered_pair(run: CausalRun) -> Violation | None:
    """Return the first violation between two messages, preferring those of different senders."""
    pairs = [
        violation
        for check in (*run.judgement.checks, *run.judgement.control)
        for violation in check.violations
        if violation.other_source >= 0
    ]
    for violation in pairs:
        if violation.source != violation.other_source:
            return violation
    return pairs[0] if pairs else None


def write_run(run: CausalRun, root: Path) -> Path:
    """Write settings, trace, verdict, digest and diagram; return the folder."""
    folder = root / run.scenario.name / str(run.seed)
    folder.mkdir(parents=True, exist_ok=True)
    _write_json(folder / "settings.json", run.scenario)
    write_trace(folder / "trace.arrow", run.events)
    _write_json(folder / "verdict.json", run.judgement)
    _write_json(folder / "outcome.json", outcome(run))
    (folder / "digest").write_text(f"{run.digest}\n")
    (folder / "diagram.txt").write_text(diagram(run), encoding="utf-8")
    (folder / "replay").write_text(f"{run.replay_line}\n")
    return folder


def _write_json(path: Path, value: msgspec.Struct) -> None:
    path.write_bytes(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")
