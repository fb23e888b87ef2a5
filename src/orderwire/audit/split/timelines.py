"""The checks along each process's timeline (W1, and the order of T5), in blocks of positions.

A task checks every event whose predecessor lies in the same block. It returns a few events of each
block, the landmarks, with which the driver checks the first events of the blocks.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.batch.total_audit import audit_part
from orderwire.audit.kernels.channel_order import places
from orderwire.audit.kernels.columns import (
    DELIVER,
    DISCARD,
    END,
    GONE,
    INSTALL,
    RECEIVE,
    SEND,
    START,
    Columns,
    columns_of,
    group_starts,
    order_of,
)
from orderwire.audit.kernels.lives import NO_LIVES, Lives, lined_up
from orderwire.audit.kernels.wellformed import drop_repeats, timelines
from orderwire.audit.split.tasks import (
    Parcel,
    Tables,
    UnsplittableError,
    hashed,
    parcels,
)
from orderwire.base.tabular.arrays import I64, Bools, integers
from orderwire.trace.events import EventKind, RunSettings

EVENTS = "events"
CHANNEL_NEEDED = (
    "process",
    "position",
    "kind",
    "time_ns",
    "source",
    "number",
    "destinations",
    "incarnation",
    "channel_number",
)
ON_CHANNEL = (pc.field("kind") == EventKind.RECEIVE.value) & pc.field("channel_number").is_valid()


@dataclass(frozen=True, slots=True)
class Timelines:
    """How a run's timelines are divided."""

    run_id: str
    settings: RunSettings
    lives: Lives
    tasks: int
    block_bits: int
    """A block spans `2**block_bits` positions."""

    def route(self, _: int, tables: Tables) -> Iterator[Parcel]:
        """Send events of the trace to the task of their block."""
        events = lined_up(tables[EVENTS], self.lives)
        return parcels(EVENTS, events, self._task(events))

    def check(self, events: pa.Table) -> tuple[pa.Table, pa.Table, list[int]]:
        """Return a task's violations, its landmarks, and its counts (`slices.COUNTS`)."""
        order = order_of(integers(events, "process"), integers(events, "position"))
        if order is not None:
            events = events.take(order)
        with_repeats = columns_of(events)
        columns, conflicts = drop_repeats(self.run_id, with_repeats)
        if len(conflicts):
            raise UnsplittableError("two different events have the same position")
        if len(columns) < len(with_repeats):
            events = events.filter(group_starts(with_repeats.process, with_repeats.position))

        delivered = len(columns.rows(DELIVER))
        discarded = len(columns.rows(DISCARD))
        violations = self._violations(columns, at_block_starts=False)
        landmarks = events.take(self._landmarks(events, columns))
        return violations, landmarks, [len(columns), delivered, delivered + discarded]

    def check_landmarks(self, landmarks: pa.Table) -> pa.Table:
        """Return the violations at the first events of all blocks."""
        columns = columns_of(landmarks)
        starts = np.flatnonzero((columns.kind == START) & (columns.position == 0))
        for row in starts:
            stop = np.searchsorted(columns.process, columns.process[row], side="right")
            if columns.time_ns[row:stop].min() < columns.time_ns[row]:
                raise UnsplittableError("a process has events that are earlier than its start")
        return self._violations(columns, at_block_starts=True)

    def channel_order(self, number: int, receipts: pa.Table, landmarks: pa.Table) -> pa.Table:
        """Return T5's violations at a task's receipts, except `other-pdu`."""
        landmark_receipts = landmarks.select(CHANNEL_NEEDED).filter(ON_CHANNEL)
        events = pa.concat_tables([receipts, landmark_receipts])
        violations = audit_part(self.run_id, "channel", events, self.settings, NO_LIVES).violations
        in_own_blocks = violations.filter(self._task(violations) == number)
        return in_own_blocks.filter(pc.field("kind") != "other-pdu")

    def _task(self, rows: pa.Table) -> I64:
        block = integers(rows, "position") >> self.block_bits
        return hashed(self.tasks, integers(rows, "process"), block)

    def _starts_block(self, columns: Columns, rows: I64) -> Bools:
        block = columns.position[rows] >> self.block_bits
        return group_starts(columns.process[rows], block)

    def _first_per_block(self, columns: Columns, rows: I64) -> I64:
        """Return the first of these rows in each block."""
        return rows[self._starts_block(columns, rows)]

    def _lowest_per_block(self, columns: Columns, rows: I64, value: I64) -> I64:
        """Return the first of these rows with the lowest value in each block."""
        if not len(rows):
            return rows
        starts_block = self._starts_block(columns, rows)
        block_minimum = np.minimum.reduceat(value, np.flatnonzero(starts_block))
        is_lowest = value == block_minimum[np.cumsum(starts_block) - 1]
        return self._first_per_block(columns, rows[is_lowest])

    def _landmarks(self, events: pa.Table, columns: Columns) -> I64:
        """Return the rows that the checks across blocks need.

        These are all lifecycle and membership events, and each block's first and last event,
        first and last send, earliest event, and receipt with the highest channel position.
        """
        all_rows = np.arange(len(columns))
        sends = columns.rows(SEND)
        landmarks = [
            self._first_per_block(columns, all_rows),
            self._first_per_block(columns, all_rows[::-1]),
            self._first_per_block(columns, sends),
            self._first_per_block(columns, sends[::-1]),
            self._lowest_per_block(columns, all_rows, columns.time_ns),
            np.flatnonzero(np.isin(columns.kind, (START, END, GONE, INSTALL))),
        ]
        on_channel = events["channel_number"].is_valid().to_numpy()
        receipts = np.flatnonzero(on_channel & (columns.kind == RECEIVE))
        if len(receipts):
            channel_position = _channel_positions(events, receipts)
            landmarks.append(self._lowest_per_block(columns, receipts, -channel_position))
        return np.unique(np.concatenate(landmarks))

    def _violations(self, columns: Columns, *, at_block_starts: bool) -> pa.Table:
        """Check timelines; keep the violations at the starts of blocks, or those elsewhere.

        For the numbering of sends, a block starts at its first send.
        """
        violations = timelines(self.run_id, columns, self.settings.members)
        if not len(violations):
            return violations
        first_events = self._first_per_block(columns, np.arange(len(columns)))
        first_sends = self._first_per_block(columns, columns.rows(SEND))
        rows = np.append(first_events, first_sends)
        keys = {
            "process": columns.process[rows].astype(np.int32),
            "position": columns.position[rows],
            "of_send": np.arange(len(rows)) >= len(first_events),
        }
        join_type = "left semi" if at_block_starts else "left anti"
        marked = violations.append_column("of_send", pc.equal(violations["kind"], "numbering"))
        marked = marked.join(pa.table(keys), list(keys), join_type=join_type, use_threads=False)
        for row in marked.filter(marked["of_send"]).to_pylist():
            expected = msgspec.json.decode(row["detail"])["expected_number"]
            if row["source"] != row["process"] or row["number"] < expected:
                raise UnsplittableError("the numbers of a process's sends do not increase")
        return marked.drop_columns("of_send").cast(violations.schema)


def _channel_positions(events: pa.Table, receipts: I64) -> I64:
    incarnation = events["incarnation"].fill_null(0).to_numpy()[receipts]
    channel_number = events["channel_number"].fill_null(0).to_numpy()[receipts]
    return places(incarnation, channel_number)
