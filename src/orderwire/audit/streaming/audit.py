"""The streaming audit of one run. Its state is bounded by Δ, not by the run's length.

Events arrive in arbitrary batches, in order for each process. The *horizon* is the time up to which
the events of all processes have arrived. The time before it is *closed*: its events are audited as
a slice and then evicted, except for one window that the next slice needs. The run is finished when
all members have ended.

A run with discovery waits only for the members that have appeared. Its horizon stays at least
`AuditOptions.newcomer_ns` behind the most advanced member, so that a new member's first events can
arrive. `discovery` checks discovery itself, with provisional results until the run is finished. If
the run guarantees a total order, `total` checks that, one window behind.

The audit waits for an unresponsive (`silent`) member for up to `AuditOptions.silence_ns` of the
others' trace time, and then continues without it. The member's trace counts as incomplete until its
END. If it resumes, its events after the horizon are audited normally, and earlier ones are *late*.
With late events, its timeline is still checked, but no unmatched message to or from it counts as a
violation, and the run is never VALID. When only unresponsive members remain, trace time no longer
advances, so the caller must end the wait with `conclude`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.batch.audit import AuditOptions, contradictions
from orderwire.audit.batch.source import STARTS, settings_of
from orderwire.audit.kernels.columns import (
    DISCARD,
    END,
    NEEDED,
    TIME_MAX,
    TIME_MIN,
    Columns,
    columns_of,
    rows_of,
)
from orderwire.audit.kernels.copies import DROP_OF, MISSING, STRAY, TALLIES
from orderwire.audit.kernels.lives import (
    Lives,
    lined_up,
    lives_from,
    opens_life,
)
from orderwire.audit.kernels.slices import (
    COUNTS,
    EDGES,
    TALLY,
    Slice,
    audit_columns,
)
from orderwire.audit.kernels.violations import merge, no_violations
from orderwire.audit.kernels.wellformed import Head, drop_repeats, timelines
from orderwire.audit.report import (
    EXAMPLES_MAX,
    TOTAL_ORDER_CHECKS,
    Found,
    RunReport,
    conclude,
    example_rows,
    promised,
    tally_found,
)
from orderwire.audit.settle import SettledRun, restarts, settle
from orderwire.audit.streaming.discovery import DiscoveryViewsState, LiveDiscovery
from orderwire.audit.streaming.heads import move_heads, stretches_of
from orderwire.audit.streaming.parts import ClosingRange, pack, unpack
from orderwire.audit.streaming.total import LiveTotal, TotalState
from orderwire.audit.truncation import mixes_incarnations, proven, truncated_report
from orderwire.base import members_of
from orderwire.trace.events import NO_ORDER, RunSettings
from orderwire.trace.schema import arrow_schema

WINDOW_NS = 10_000_000_000
"""The window of a run without a message lifetime. Slower deliveries are not checked for order."""
HELD_EVENTS_MAX = 2_000_000
"""If more events wait for an unresponsive process, they are audited at once without it."""
EXCUSED_MAX = 20_000
"""How many of the newest messages reported lost are kept, since one may still arrive late."""
OPEN_MAX = 20_000
"""The most unmatched messages kept to unresponsive members, and likewise from them. The oldest are
evicted."""
STEP_WINDOWS = 2
"""The minimum slice length in windows until the run ends. Events are then read 1.5 times."""
_NAMES = (*NEEDED, "incarnation", "channel_number")
_HELD = pa.schema([arrow_schema().field(name) for name in _NAMES])
_NOTHING = arrow_schema().empty_table()
_STARTS = pa.schema([arrow_schema().field(name) for name in STARTS])
_Copy = tuple[int, int, int]
"""(source, number, destination)."""
_ACCUMULATED = {
    "tallies": TALLY,
    "missing": MISSING,
    "excused": MISSING,
    "stray": STRAY,
    "edges": EDGES,
    "counts": COUNTS,
}


class LiveState(msgspec.Struct, kw_only=True):
    """A run's state between two batches of events, apart from its tables."""

    settings: RunSettings | None = None
    first_ns: int = TIME_MIN
    """The time of the first event. The wait for a member that has not started begins then."""
    closed_ns: int = TIME_MIN
    begun: list[tuple[int, int]] = []
    """(process, time) of STARTs at position 0."""
    seen: list[int] = []
    """The processes that have appeared, if the run is open."""
    heads: dict[int, Head] = {}
    past: dict[str, Head] = {}
    """The heads of earlier incarnations, by "process,incarnation"."""
    spent: dict[str, int] = {}
    """The reported losses already matched with missing messages, by "source,process"."""
    counts: dict[str, int] = {}
    """Violations so far, by check."""
    examples: dict[str, list[dict[str, Any]]] = {}
    contradicted: list[int] = []
    open: list[int] = []
    """Members that have not ended."""
    silent: list[int] = []
    """The members in `open` that lagged too far behind the others at the last batch."""
    late: dict[int, int] = {}
    """The number of events that arrived after their time was closed, by process."""
    forgotten: int = 0
    """The number of unmatched messages to unresponsive members that were evicted."""
    dropped: int = 0
    """Events that were discarded because no START has specified the run's settings."""
    uncertain: bool = False
    finished: bool = False
    truncated: dict[int, int] = {}
    """Time of the earliest event of each process that does not begin with a START."""
    mixed: bool = False
    """A missing START makes incarnations indistinguishable, so that nothing can be proven."""


class LiveRun:
    """Audits one run as its events arrive."""

    def __init__(self, run_id: str, options: AuditOptions | None = None) -> None:
        self.run_id = run_id
        self.state = LiveState()
        self._options = options or AuditOptions()
        self._held = _HELD.empty_table()
        self._views = LiveDiscovery(run_id)
        self._total = LiveTotal()
        self._parts = {name: schema.empty_table() for name, schema in _ACCUMULATED.items()}

    @property
    def held(self) -> int:
        """The number of buffered events."""
        return int(self._held.num_rows) + self._total.held + self._views.held

    @property
    def unchecked(self) -> int:
        """Events that arrived after their time was closed, or that lack the run's settings."""
        waiting = self._held.num_rows if self.state.settings is None else 0
        return int(sum(self.state.late.values()) + self.state.dropped + waiting)

    @property
    def idle_ns(self) -> int:
        """How long no event must have arrived before `close_idle` may be called."""
        settings = self.state.settings
        return self._options.silence_ns + self.window_ns + (settings.epsilon_ns if settings else 0)

    @property
    def finished(self) -> bool:
        """Whether the run has ended or was concluded, and all checks have run."""
        return self.state.finished

    @property
    def left_behind(self) -> bool:
        """Whether only unresponsive members have not ended, so that finishing needs `conclude`."""
        return not self.finished and bool(self.state.open) and self.state.open == self.state.silent

    @property
    def certain(self) -> bool:
        """Whether all events so far could be checked: none exceeded the window or came late."""
        settings = self.state.settings
        return not self.state.uncertain and (
            settings is None or self._settle(settings).slices_suffice
        )

    def feed(self, table: pa.Table) -> pa.Table:
        """Add events, audit up to the new horizon, and return the new violations.

        Events that were already audited are ignored, since at-least-once delivery may repeat them.
        """
        found = self._read_settings(table)
        if not self.finished:
            self._find_truncated(table)
        settings = self.state.settings
        if not self._discovers:
            # Drop the events buffered before the settings were known.
            self._views = LiveDiscovery(self.run_id)
        elif not self.finished:
            wrong = self._views.feed(table, settings)
            found = merge([found, self._count(wrong)])
        if self._discovery_only:
            return merge([found, self._feed_discovery_only(table)])
        fresh = table.select(list(_NAMES)).cast(_HELD)
        self._held = pa.concat_tables([self._held, fresh]).combine_chunks()
        if self.finished:
            self._count_late(columns_of(lined_up(fresh, self._incarnations)))
            self._held = _HELD.empty_table()
            return no_violations()
        if settings is None:
            if self.held > HELD_EVENTS_MAX:
                self.state.dropped += self._held.num_rows
                self.state.uncertain = True
                self._held, self._views = _HELD.empty_table(), LiveDiscovery(self.run_id)
            return found
        columns, _ = drop_repeats(self.run_id, columns_of(lined_up(self._held, self._incarnations)))
        if self.state.closed_ns == TIME_MIN:
            self.state.first_ns = _first(columns)
        started = max(self.state.closed_ns, self.state.first_ns)
        horizon = self._horizon(columns, settings)
        ended = horizon == TIME_MAX
        high = TIME_MAX if ended else horizon - settings.epsilon_ns
        if self.held - self._total.held > HELD_EVENTS_MAX and not ended:
            high = int(columns.time_ns.max())
            self.state.uncertain = True
        if not ended and high - started < STEP_WINDOWS * self.window_ns:
            return found
        closed = self._finish(settings) if ended else self._close(high, settings)
        return merge([found, self._count(closed)])

    def close_idle(self) -> pa.Table:
        """Audit the events that wait for later ones, which an idle run does not produce."""
        settings = self.state.settings
        if settings is None or not self._held.num_rows:
            return no_violations()
        last_ns = pc.max(self._held.column("time_ns")).as_py()
        high = last_ns + self.window_ns + settings.epsilon_ns + 1
        return self._count(self._close(max(high, self.state.closed_ns), settings))

    def conclude(self) -> pa.Table:
        """Stop waiting for members, finish the run, and return the remaining violations."""
        settings = self.state.settings
        if settings is None or self.finished:
            return no_violations()
        return self._count(self._finish(settings))

    @property
    def _discovers(self) -> bool:
        """Whether the run may have discovery events to check."""
        settings = self.state.settings
        return settings is None or self._discovery_only or settings.discovery is not msgspec.UNSET

    @property
    def _discovery_only(self) -> bool:
        """Whether the run has only discovery, and no order."""
        settings = self.state.settings
        return settings is not None and settings.algorithm == NO_ORDER

    @property
    def _incarnations(self) -> Lives:
        return lives_from(self.state.begun)

    def _feed_discovery_only(self, table: pa.Table) -> pa.Table:
        """Track the members of a discovery-only run, and finish it when all have ended."""
        settings = self.state.settings
        assert settings is not None
        self._held = _HELD.empty_table()
        if self.finished:
            self._count_late(columns_of(lined_up(table.select(list(NEEDED)), self._incarnations)))
            return no_violations()
        reached = self._views.waited_for(settings)
        self._update_open(reached, self._views.state.until_ns, settings)
        if reached or not self._views.state.heads:
            return no_violations()
        return self._count(self._finish(settings))

    def _update_open(self, reached: Mapping[int, int], lead: int, settings: RunSettings) -> int:
        """Update `open` and `silent`; return the time that responsive members have reached."""
        least = lead - self._options.silence_ns - self.window_ns - settings.epsilon_ns
        self.state.open = list(reached)
        self.state.silent = [process for process, time_ns in reached.items() if time_ns < least]
        return least

    def _finish(self, settings: RunSettings) -> pa.Table:
        tables = []
        if self._discovers:
            remaining = self._views.feed(_NOTHING, settings, last=True)
            tables += [remaining, self._views.judged(settings, TIME_MAX).violations]
        if self._discovery_only:
            self.state.heads = self._views.state.heads
            self.state.closed_ns = TIME_MAX
        else:
            tables += [self._close(TIME_MAX, settings), self._settle(settings).violations]
        self.state.finished = True
        return merge(tables)

    def report(self) -> RunReport:
        """Return the report of the events audited so far, without changing any state.

        Events beyond the horizon are not checked, because the sends of their messages may still
        arrive.
        """
        found = {
            check: Found(count, self.state.examples[check])
            for check, count in self.state.counts.items()
        }
        report = self._report(dict(found))
        if self.state.truncated:
            return truncated_report(report, [*self.state.truncated], found, self._options.expect)
        return report

    def _report(self, found: dict[str, Found]) -> RunReport:
        settings = self.state.settings
        base = None if self._discovery_only else self._order_report(settings, found)
        if settings is None or not self._discovers or not self._views.state.heads:
            return base if base is not None else self._order_report(settings, found)
        horizon = TIME_MAX
        if not self.finished:
            reached = self._views.waited_for(settings)
            going = [ns for process, ns in reached.items() if process not in self.state.silent]
            horizon = min(going, default=self._views.state.until_ns + 1)
        judged = self._views.judged(settings, horizon)
        sure = self.finished and not self.state.uncertain
        return self._views.report(
            judged, found, self._options.expect, base, finished=self.finished, sure=sure
        )

    def _order_report(self, settings: RunSettings | None, found: dict[str, Found]) -> RunReport:
        settled = self._settle(settings or RunSettings(algorithm="", members=1))
        if not self.finished:
            for check, more in tally_found(settled.violations).items():
                seen = found.get(check, Found(0, []))
                shown = [*seen.examples, *more.examples]
                found[check] = Found(seen.count + more.count, shown[:EXAMPLES_MAX])
        return conclude(
            self.run_id,
            settings,
            settled,
            found,
            expect=self._options.expect,
            uncertain=self.state.uncertain or not settled.slices_suffice or not self.finished,
            extra_checked=self._total.checked(
                settled.deliveries, promised="T1" in self._required_total_checks
            ),
            departed=self._total.departed(settings.members, self._incarnations) if settings else (),
        )

    @property
    def _required_total_checks(self) -> frozenset[str]:
        """The total order checks that the run must pass."""
        promises = promised(self.state.settings, self._options.expect)
        return promises & frozenset(TOTAL_ORDER_CHECKS)

    @property
    def window_ns(self) -> int:
        """W: the longest latency of a timely delivery, if timestamps lead by at most Δ/4 + ε."""
        settings = self.state.settings
        if self._discovery_only:
            return 0
        if settings is None or settings.lifetime_ns is None:
            return WINDOW_NS
        lead = settings.lifetime_ns // 4 + settings.epsilon_ns
        return settings.lifetime_ns + settings.timer_slack_ns + lead

    def dump(self) -> bytes:
        """Serialise the whole state. The same events give the same bytes on any machine."""
        tables = {"held": self._held, **self._parts, **self._views.tables()}
        packed = {name: pack(table) for name, table in (tables | self._total.tables()).items()}
        return msgspec.msgpack.encode((self.state, self._views.state, self._total.state, packed))

    @classmethod
    def load(cls, run_id: str, data: bytes, options: AuditOptions | None = None) -> "LiveRun":
        """Restore a run from the result of `dump`."""
        run = cls(run_id, options)
        run.state, views, total, packed = msgspec.msgpack.decode(
            data,
            type=tuple[LiveState, DiscoveryViewsState, TotalState, dict[str, bytes]],
            strict=False,
        )
        tables = {name: unpack(content) for name, content in packed.items()}
        run._views.restore(views, tables)
        run._held = tables.pop("held")
        run._total.restore(total, tables)
        if "overdue" not in tables["tallies"].column_names:  # State written by 0.1.0.
            tables["tallies"] = _tally_rows(tables["tallies"].to_pylist())
        run._parts = tables
        return run

    def _read_settings(self, table: pa.Table) -> pa.Table:
        """Read the settings in new START events; report those that contradict them."""
        starts = table.filter(pc.equal(table.column("kind"), "start")).select(_STARTS.names)
        if starts.num_rows == 0 or self.finished:
            return no_violations()
        state = self.state
        candidates = starts.cast(_STARTS)
        first = candidates.filter(pc.field("position") == 0)
        state.begun = sorted({*state.begun, *rows_of(first, "process", "time_ns")})
        if state.settings is not None:
            known = msgspec.json.encode(state.settings).decode()
            first = pa.table([[self.run_id], [-1], [-1], [TIME_MIN], [known]], schema=_STARTS)
            candidates = pa.concat_tables([first, candidates])
        settings, conflicting = settings_of(candidates, self.run_id)
        state.settings = settings
        fresh = [p not in state.contradicted for p in conflicting.column("process").to_pylist()]
        conflicting = conflicting.filter(pa.array(fresh, pa.bool_()))
        state.contradicted = sorted(
            {*state.contradicted, *conflicting.column("process").to_pylist()}
        )
        found = contradictions(self.run_id, conflicting)
        return self._count(found)

    def _find_truncated(self, table: pa.Table) -> None:
        earliest, begun = self.state.truncated, dict(reversed(self.state.begun))
        for row in table.group_by("process").aggregate([("time_ns", "min")]).to_pylist():
            process = row["process"]
            earliest[process] = min(row["time_ns_min"], earliest.get(process, TIME_MAX))
        self.state.truncated = {
            process: ns
            for process, ns in sorted(earliest.items())
            if ns < begun.get(process, TIME_MAX)
        }
        self.state.mixed |= any(process in begun for process in self.state.truncated)

    def _horizon(self, columns: Columns, settings: RunSettings) -> int:
        """Return the time up to which all events have arrived, except from unresponsive members.

        Also updates which members have not ended, and which of them are unresponsive.
        """
        reached: dict[int, int] = {}
        lead = self.state.first_ns
        bounds = np.searchsorted(columns.process, np.arange(settings.members + 1))
        for process in self._expected(columns, settings):
            head = self.state.heads.get(process, Head())
            rows = slice(int(bounds[process]), int(bounds[process + 1]))
            position = columns.position[rows]
            start = int(np.searchsorted(position, head.position))
            ahead = position[start:]
            expected = np.append(head.position, ahead[:-1] + 1)[: len(ahead)]
            holes = np.flatnonzero((ahead != expected) & ~opens_life(ahead))
            whole = int(holes[0]) if len(holes) else len(ahead)
            last = rows.start + start + whole - 1
            time_ns = int(columns.time_ns[last]) if whole else head.time_ns
            lead = max(lead, time_ns)
            if not (columns.kind[last] == END if whole else head.ended):
                reached[process] = max(time_ns, self.state.first_ns)
        least = self._update_open(reached, lead, settings)
        if not reached:
            return TIME_MAX
        horizon = max(least, min(reached.values()))
        return min(horizon, lead - self._options.newcomer_ns) if settings.is_open else horizon

    def _expected(self, columns: Columns, settings: RunSettings) -> Sequence[int]:
        """Return the processes whose events the audit waits for."""
        if not settings.is_open:
            return range(settings.members)
        seen = {*self.state.seen, *np.unique(columns.process).tolist()}
        seen.update(np.unique(columns.source[columns.source >= 0]).tolist())
        for mask in pc.unique(columns.destinations).to_pylist():
            seen.update(members_of(int.from_bytes(mask, "little")))
        self.state.seen = sorted(each for each in seen if 0 <= each < settings.members)
        return self.state.seen

    def _close(self, high: int, settings: RunSettings) -> pa.Table:
        """Audit the events before `high`, update the counts, and evict those no longer needed."""
        state = self.state
        piece = Slice(
            run_id=self.run_id,
            low=state.closed_ns,
            high=high,
            window_ns=self.window_ns,
            epsilon_ns=settings.epsilon_ns,
        )
        columns = columns_of(lined_up(self._held, self._incarnations))
        found = audit_columns(columns, piece, settings)
        columns, _ = drop_repeats(self.run_id, columns)
        position = self._of_heads(columns, "position")
        new = columns.take((columns.position >= position) & (columns.time_ns < high))
        self._count_late(new)
        wrong = [] if piece.whole else [timelines(self.run_id, new, settings.members, state.heads)]
        if self._required_total_checks:
            wrong.append(self._total.close(self._held, self._closing(high, settings)))
            state.uncertain |= self._total.uncertain
        move_heads(state.heads, state.past, new)
        parts = found.parts()
        self._parts = {
            name: pa.concat_tables([kept, parts[name]]) if name in parts else kept
            for name, kept in self._parts.items()
        }
        self._compact()
        keep_from = self._settled_before(high, settings)
        self._held = self._held.filter(pc.field("time_ns") >= keep_from).combine_chunks()
        state.closed_ns = high
        return merge([found.violations, *wrong])

    def _settled_before(self, high: int, settings: RunSettings) -> int:
        """Return the timestamp before which no message is in flight at time `high`."""
        return TIME_MAX if high == TIME_MAX else high - self.window_ns - settings.epsilon_ns

    def _closing(self, high: int, settings: RunSettings) -> ClosingRange:
        return ClosingRange(
            run_id=self.run_id,
            low=self.state.closed_ns,
            high=high,
            window_ns=self.window_ns,
            settled_ns=self._settled_before(high, settings),
            members=settings.members,
            lives=self._incarnations,
            late=frozenset(self.state.late),
        )

    def _count_late(self, columns: Columns) -> None:
        """Count the new events whose time is already closed."""
        fresh = columns.position >= self._of_heads(columns, "position")
        if self.finished:  # a restarted member counts from 0 again
            fresh |= columns.time_ns > self._of_heads(columns, "time_ns")
        tardy = columns.process[fresh & (columns.time_ns < self.state.closed_ns)]
        processes, counts = np.unique(tardy, return_counts=True)
        for process, count in zip(processes.tolist(), counts.tolist(), strict=True):
            self.state.late[process] = self.state.late.get(process, 0) + count
            self.state.uncertain = True

    def _of_heads(self, columns: Columns, field: str) -> "np.ndarray[Any, np.dtype[np.int64]]":
        """Return for each row this field of its process's head."""
        processes, of = np.unique(columns.process, return_inverse=True)
        heads = [getattr(self.state.heads.get(p, Head()), field) for p in processes.tolist()]
        return np.array(heads, np.int64)[of] if len(heads) else np.zeros(0, np.int64)

    def _compact(self) -> None:
        """Sum the tallies, and evict the messages that are accounted for."""
        parts, spent = self._parts, self.state.spent
        missing, excused = _by_copy(parts["missing"]), _by_copy(parts["excused"])
        kept = []
        moved = []
        for stray in parts["stray"].to_pylist():
            copy = (stray["source"], stray["number"], stray["process"])
            if stray["kind"] != DISCARD:
                kept.append(stray)
            elif stray["reason"] in DROP_OF and (copy in missing or copy in excused):
                if missing.pop(copy, None) is None:
                    del excused[copy]  # It arrived, so the loss report was for another message.
                    spent[_pair(copy)] -= 1
                name = DROP_OF[stray["reason"]]
                moved.append({"source": copy[0], "process": copy[2], name: 1, "missing": -1})
        tallies = _add_up(pa.concat_tables([parts["tallies"], _tally_rows(moved)]))
        reports = {
            f"{row['source']},{row['process']}": row["reported_lost"]
            for row in tallies.select(["source", "process", "reported_lost"]).to_pylist()
            if row["reported_lost"]
        }
        again = restarts(parts["edges"])
        for copy, row in sorted(missing.items()):
            pair = _pair(copy)
            if row["time_ns"] < again.get(copy[2], TIME_MIN):
                continue  # Its destination restarted, so it uses up no loss report.
            if row["received_ns"] < 0 and reports.get(pair, 0) > spent.get(pair, 0):
                spent[pair] = spent.get(pair, 0) + 1
                excused[copy] = missing.pop(copy)
        kept = self._bound_open(missing, kept)
        recent = sorted(excused.values(), key=lambda row: row["time_ns"])[-EXCUSED_MAX:]
        counts = parts["counts"]
        totals = [[int(np.sum(counts.column(name).to_numpy()))] for name in COUNTS.names]
        self._parts = {
            "tallies": tallies,
            "missing": pa.Table.from_pylist(list(missing.values()), MISSING),
            "excused": pa.Table.from_pylist(recent, MISSING),
            "stray": pa.Table.from_pylist(kept, STRAY),
            "edges": parts["edges"],
            "counts": pa.table(totals, schema=COUNTS),
        }

    def _bound_open(
        self, missing: dict[_Copy, dict[str, int]], stray: list[dict[str, int]]
    ) -> list[dict[str, int]]:
        """Apply `OPEN_MAX` to `missing` in place, and return `stray` limited likewise."""
        silent = frozenset(self.state.silent)
        to_them = [copy for copy in missing if copy[2] in silent]
        for copy in sorted(to_them, key=lambda copy: missing[copy]["time_ns"])[:-OPEN_MAX]:
            del missing[copy]
            self.state.forgotten += 1
        from_them = sorted(row["time_ns"] for row in stray if row["source"] in silent)
        if len(from_them) <= OPEN_MAX:
            return stray
        self.state.uncertain = True
        oldest = from_them[-OPEN_MAX]
        return [row for row in stray if row["source"] not in silent or row["time_ns"] >= oldest]

    def _settle(self, settings: RunSettings) -> SettledRun:
        stretches = stretches_of(self.state.heads, self.state.past)
        spent = {
            (int(source), int(process)): count
            for pair, count in self.state.spent.items()
            for source, process in [pair.split(",")]
        }
        missing, stray = self._parts["missing"], self._parts["stray"]
        late = pa.array(sorted(self.state.late), pa.int32())
        judged = missing.filter(pc.invert(pc.is_in(missing.column("process"), late)))
        seen = stray.filter(pc.invert(pc.is_in(stray.column("source"), late)))
        parts = {**self._parts, "missing": judged, "stray": seen, "timelines": stretches}
        settled = settle(self.run_id, settings, parts, whole=False, spent=spent)
        open_copies = self.state.forgotten + missing.num_rows - judged.num_rows
        accounting = dict(settled.accounting)
        accounting["unfinished"] += open_copies
        return replace(settled, accounting=accounting)

    def _count(self, found: pa.Table) -> pa.Table:
        """Count and return those findings that the trace proves."""
        if self.state.truncated:
            self.state.mixed |= mixes_incarnations(found)
            found = no_violations() if self.state.mixed else proven(found, self.state.settings)
        counts, examples = self.state.counts, self.state.examples
        for entry in pc.value_counts(found.column("check")).to_pylist() if found.num_rows else []:
            check = entry["values"]
            counts[check] = counts.get(check, 0) + entry["counts"]
            shown = examples.setdefault(check, [])
            rows = found.filter(pc.equal(found.column("check"), check))
            shown += example_rows(rows.slice(0, EXAMPLES_MAX - len(shown)))
        return found


def _by_copy(table: pa.Table) -> dict[_Copy, dict[str, int]]:
    return {(row["source"], row["number"], row["process"]): row for row in table.to_pylist()}


def _pair(copy: _Copy) -> str:
    return f"{copy[0]},{copy[2]}"


def _first(columns: Columns) -> int:
    return int(columns.time_ns.min()) if len(columns) else 0


def _tally_rows(rows: list[dict[str, int]]) -> pa.Table:
    whole = [{name: row.get(name, 0) for name in TALLY.names} for row in rows]
    return pa.Table.from_pylist(whole, TALLY)


def _add_up(tallies: pa.Table) -> pa.Table:
    sums = tallies.group_by(["source", "process"]).aggregate([(name, "sum") for name in TALLIES])
    renamed = sums.select(["source", "process", *(f"{name}_sum" for name in TALLIES)])
    added: pa.Table = renamed.rename_columns(TALLY.names).cast(TALLY)
    return added.sort_by([("source", "ascending"), ("process", "ascending")])
