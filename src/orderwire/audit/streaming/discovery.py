"""The streaming audit of discovery.

All changes to participants and their peer lists are retained, because an entry may date from the
start of the run. Message events, which are the bulk of the trace, are only counted. Memory
therefore grows with the number of changes, not with time.

A finding about an instant depends only on earlier events, so the time before the horizon is checked
as in a complete trace. A participant that has not appeared yet can still change the result. Reports
are therefore provisional, and violations are emitted only when the run is finished.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.batch.discovery_audit import DiscoveryInput, conclude_discovery
from orderwire.audit.kernels.columns import (
    END,
    EXPIRE,
    KINDS,
    LEARN,
    TIME_MAX,
    TIME_MIN,
    columns_of,
    group_starts,
    rows_of,
)
from orderwire.audit.kernels.discovery_columns import DISCOVERY_NEEDED, discovery_columns_of
from orderwire.audit.kernels.discovery_cuts import TOLD_KINDS, cuts_of
from orderwire.audit.kernels.discovery_ids import judge_ids
from orderwire.audit.kernels.discovery_measures import TRAFFIC, traffic_of
from orderwire.audit.kernels.discovery_share import (
    ALL_NEEDED,
    DISCOVERY_PARTS,
    ProcessShare,
    audit_share,
    join_shares,
)
from orderwire.audit.kernels.lives import Lives, life_in, lined_up, lives_from, opens_life
from orderwire.audit.kernels.survey import OF_DISCOVERY
from orderwire.audit.kernels.violations import merge, no_violations
from orderwire.audit.kernels.wellformed import Head, drop_repeats, timelines
from orderwire.audit.report import (
    UNSETTLED,
    CheckReport,
    Found,
    RunReport,
    judge,
    tally_found,
    worst,
)
from orderwire.base.tabular.arrays import I64, Bools, integers
from orderwire.trace.events import NO_ORDER, EventKind, RunSettings
from orderwire.trace.schema import arrow_schema

NEWS_MAX = 1_000_000
"""The most state changes retained per run. With more, no verdict is VALID."""
WAITING_MAX = 1_000_000
"""Events that wait for a gap in their timelines to fill; with more, the gap is final."""
_CHANGE_KINDS = (*TOLD_KINDS, KINDS[LEARN], KINDS[EXPIRE])
_HELD = pa.schema([arrow_schema().field(name) for name in ALL_NEEDED])
_CHANGES = pa.schema([arrow_schema().field(name) for name in DISCOVERY_NEEDED])


class DiscoveryViewsState(msgspec.Struct, kw_only=True):
    """The state between two batches of events, apart from the tables."""

    heads: dict[int, Head] = {}
    begun: list[tuple[int, int]] = []
    """(process, time) of STARTs at position 0, each once."""
    last_ns: dict[str, int] = {}
    """The time of each timeline's last event, by "process,incarnation"."""
    seen: list[int] = []
    """Ids that were adopted or listed."""
    first_ns: int = TIME_MAX
    until_ns: int = TIME_MIN
    """The time of the last event."""
    events: int = 0
    discovery: int = 0
    overfull: bool = False


@dataclass(frozen=True, slots=True)
class JudgedDiscovery:
    """The findings of a run's discovery audit up to some instant."""

    domain: DiscoveryInput
    joined: Mapping[str, pa.Table]
    violations: pa.Table


class LiveDiscovery:
    """Checks one run's discovery as events arrive, in any batches but in order per process."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self.state = DiscoveryViewsState()
        self._held = _HELD.empty_table()
        """The events that cannot be processed yet, not renumbered."""
        self._changes = _CHANGES.empty_table()
        self._traffic = TRAFFIC.empty_table()

    @property
    def held(self) -> int:
        """The number of events that wait for earlier ones."""
        return int(self._held.num_rows)

    @property
    def lives(self) -> Lives:
        """The start times of the incarnations of restarted processes."""
        return lives_from(self.state.begun)

    def tables(self) -> dict[str, pa.Table]:
        """Return the tables to checkpoint with `state`."""
        return {"views": self._held, "news": self._changes, "traffic": self._traffic}

    def restore(self, state: DiscoveryViewsState, tables: dict[str, pa.Table]) -> None:
        """Restore a checkpoint, and remove this object's entries from `tables`."""
        self.state = state
        self._held, self._changes = tables.pop("views"), tables.pop("news")
        self._traffic = tables.pop("traffic")

    def feed(
        self, table: pa.Table, settings: RunSettings | None, *, last: bool = False
    ) -> pa.Table:
        """Process the events that continue their timelines, or all with `last`; buffer the rest.

        Returns the W1 violations if the run has no order.
        """
        self._held = pa.concat_tables(
            [self._held, table.select(list(ALL_NEEDED)).cast(_HELD)]
        ).combine_chunks()
        if settings is None:
            return no_violations()
        self._record_starts()
        lined = lined_up(self._held, self.lives)
        process, position = integers(lined, "process"), integers(lined, "position")
        follows, passed = self._following(process, position, last=last)
        if np.count_nonzero(~(follows | passed)) > WAITING_MAX:
            follows, self.state.overfull = ~passed, True
        self._held = self._held.filter(pa.array(~(follows | passed)))
        taken = lined.filter(pa.array(follows))
        if not taken.num_rows:
            return no_violations()
        return self._take(taken, settings)

    def waited_for(self, settings: RunSettings) -> dict[int, int]:
        """Return the processes that have not ended, each with the time that its events reach."""
        state = self.state
        expected: set[int] = set(state.heads)
        expected.update(state.seen if settings.is_open else range(settings.members))
        first_ns = state.first_ns if state.heads else 0
        return {
            process: max(head.time_ns, first_ns)
            for process in sorted(expected)
            for head in [state.heads.get(process, Head())]
            if not head.ended
        }

    def judged(self, settings: RunSettings, horizon: int) -> JudgedDiscovery:
        """Check the events before `horizon`. TIME_MAX means that the run has ended."""
        state, lives = self.state, self.lives
        changes, until_ns = self._changes, state.until_ns
        if horizon < TIME_MAX:
            changes = changes.filter(pc.field("time_ns") < horizon)
            until_ns = min(until_ns, horizon - 1)
        kinds = pa.array(TOLD_KINDS, pa.string())
        truth = changes.filter(pc.is_in(changes.column("kind"), value_set=kinds))
        cuts = cuts_of(truth, self._times_of)
        if horizon < TIME_MAX:  # A process's current timeline may continue, so it is not truncated.
            begun = lives.starts_ns
            cuts = tuple(cut for cut in cuts if cut[1] < begun.get(cut[0], (TIME_MIN,))[-1])
        domain = DiscoveryInput(
            run_id=self.run_id,
            settings=settings,
            assumed=settings,
            truth=truth,
            first_ns=min(state.first_ns, until_ns),
            last_ns=until_ns,
            events=state.events,
            discovery=state.discovery,
            participant=max(state.heads, default=0),
            lives=lives,
            cuts=cuts,
        )
        everyone = ProcessShare(run_id=self.run_id, low=0, high=domain.participant + 1)
        # Setting an algorithm skips W1, which was checked on arrival. Traffic is also already
        # counted.
        without_w1 = msgspec.structs.replace(settings, algorithm="")
        part = audit_share(changes, everyone, domain.facts, without_w1)
        joined = join_shares([{**part, "traffic": self._traffic}])
        joined["sums"] = _with_events(joined["sums"], state.events)
        return JudgedDiscovery(domain, joined, merge([judge_ids(domain.facts), part["violations"]]))

    def report(
        self,
        judged: JudgedDiscovery,
        found: Mapping[str, Found],
        expect: str | None,
        base: RunReport | None,
        *,
        finished: bool,
        sure: bool,
    ) -> RunReport:
        """Return the report. No verdict is VALID before the run ends, or after an overflow."""
        findings = dict(found)
        if not finished:
            findings |= tally_found(judged.violations)
        report = conclude_discovery(judged.domain, judged.joined, findings, expect, base)
        if sure and not self.state.overfull:
            return report
        checks = [_as_unsettled(check) for check in report.checks]
        verdict = worst([check.verdict for check in checks if check.promised])
        return msgspec.structs.replace(report, checks=checks, verdict=verdict)

    # -- processing events -------------------------------------------------------------------

    def _record_starts(self) -> None:
        kind, position = self._held.column("kind"), self._held.column("position")
        first = self._held.filter(
            pc.and_(pc.equal(kind, EventKind.START.value), pc.equal(position, 0))
        )
        self.state.begun = sorted({*self.state.begun, *rows_of(first, "process", "time_ns")})

    def _following(self, process: I64, position: I64, *, last: bool) -> tuple[Bools, Bools]:
        """Mark the rows that continue their timelines, and those already processed."""
        order = np.lexsort((position, process))
        process, position = process[order], position[order]
        opens = group_starts(process)
        heads = self.state.heads
        expected = np.array([heads.get(p, Head()).position for p in process.tolist()], np.int64)
        passed = position < expected
        before = np.zeros(len(order), np.int64)
        before[1:] = position[:-1]
        again = ~opens & (position == before)
        sound = passed | again | opens_life(position) | (position == expected)
        sound |= ~opens & (position == before + 1)
        if last:
            sound[:] = True
        wrong = np.cumsum(~sound)
        start = np.maximum.accumulate(np.where(opens, np.arange(len(order)), 0))
        base = (wrong - ~sound)[start] if len(order) else wrong
        follows = np.zeros(len(order), np.bool_)
        follows[order] = (wrong == base) & ~passed
        gone = np.zeros(len(order), np.bool_)
        gone[order] = passed
        return follows, gone

    def _take(self, taken: pa.Table, settings: RunSettings) -> pa.Table:
        state = self.state
        columns, conflicts = drop_repeats(self.run_id, columns_of(taken))
        found = no_violations()
        if settings.algorithm == NO_ORDER:
            found = merge(
                [conflicts, timelines(self.run_id, columns, settings.members, state.heads)]
            )
        for process, rows in _by_process(columns.process):
            final = rows.stop - 1
            life = life_in(columns.position[rows])
            for one in np.unique(life).tolist():
                at = rows.start + int(np.flatnonzero(life == one)[-1])
                state.last_ns[f"{process},{one}"] = int(columns.time_ns[at])
            state.heads[process] = Head(
                position=int(columns.position[final]) + 1,
                time_ns=int(columns.time_ns[final]),
                ended=bool(columns.kind[final] == END),
            )
        state.first_ns = min(state.first_ns, int(columns.time_ns.min()))
        state.until_ns = max(state.until_ns, int(columns.time_ns.max()))
        state.events += len(columns)
        of_discovery = discovery_columns_of(taken.select(list(DISCOVERY_NEEDED)))
        codes = [KINDS.index(kind) for kind in OF_DISCOVERY]
        state.discovery += int(np.count_nonzero(np.isin(of_discovery.kind, codes)))
        self._traffic = _added(self._traffic, traffic_of(of_discovery))
        self._keep(taken)
        return found

    def _keep(self, taken: pa.Table) -> None:
        kinds = pa.array(_CHANGE_KINDS, pa.string())
        changes = taken.filter(pc.is_in(taken.column("kind"), value_set=kinds))
        ids = pc.unique(pc.drop_null(changes.column("peer_id"))).to_pylist()
        self.state.seen = sorted({*self.state.seen, *(each for each in ids if each >= 0)})
        room = NEWS_MAX - self._changes.num_rows
        if changes.num_rows > room:
            self.state.overfull = True
            changes = changes.slice(0, max(0, room))
        self._changes = pa.concat_tables(
            [self._changes, changes.select(_CHANGES.names)]
        ).combine_chunks()

    def _times_of(self, process: int) -> I64:
        prefix = f"{process},"
        times = [ns for life, ns in self.state.last_ns.items() if life.startswith(prefix)]
        return np.array(times, np.int64)


def _by_process(process: I64) -> Iterator[tuple[int, slice]]:
    """Yield each process and where its rows are."""
    processes, start = np.unique(process, return_index=True)
    stops = np.append(start[1:], len(process))
    for one, first, stop in zip(processes.tolist(), start.tolist(), stops.tolist(), strict=True):
        yield one, slice(first, stop)


def _added(*traffic: pa.Table) -> pa.Table:
    nothing = {name: schema.empty_table() for name, schema in DISCOVERY_PARTS.items()}
    return join_shares([nothing | {"traffic": table} for table in traffic])["traffic"]


def _with_events(sums: pa.Table, events: int) -> pa.Table:
    counts = dict(zip(*sums.to_pydict().values(), strict=True)) | {"events": events}
    return pa.table([list(counts), list(counts.values())], schema=sums.schema)


def _as_unsettled(check: CheckReport) -> CheckReport:
    reason = "" if check.violations else check.reason or UNSETTLED
    return msgspec.structs.replace(
        check, verdict=judge(check.violations, unsure=True), reason=reason
    )
