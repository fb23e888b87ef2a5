"""The membership history of a totally ordered group, and the deliveries that it requires.

A *stay* is an uninterrupted period of membership. It begins with the first view that includes the
process after a start or an exclusion. Views are few, so this code is not vectorised. It produces
small tables by view and process.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from orderwire.audit.kernels.columns import END, INSTALL, START
from orderwire.audit.kernels.total_columns import GroupColumns
from orderwire.base import members_of
from orderwire.base.tabular.arrays import I64, Bools

NO_VIEW = -1


@dataclass
class Stay:
    """One uninterrupted period of a process's membership."""

    process: int
    rows: list[int] = field(default_factory=list)
    """The rows of its INSTALL events."""
    numbers: list[int] = field(default_factory=list)
    masks: list[int] = field(default_factory=list)
    excluded: bool = False
    ended: bool = False

    def __post_init__(self) -> None:
        self._first: dict[int, int] = {}

    def add(self, row: int, number: int, mask: int) -> None:
        """Install a view."""
        self._first.setdefault(number, len(self.numbers))
        self.rows.append(row)
        self.numbers.append(number)
        self.masks.append(mask)

    def place(self, number: int) -> int | None:
        """Return the index of this view in `numbers`, or None if the stay lacks it."""
        return self._first.get(number)

    def after(self, number: int) -> int | None:
        """Return the view that follows this installed view, or None if it is the last."""
        at = self._first[number] + 1
        return self.numbers[at] if at < len(self.numbers) else None


@dataclass(frozen=True)
class Views:
    """All stays of a run, and look-up tables derived from them."""

    stays: list[Stay]
    numbers: I64
    """The view numbers, ascending. The tables identify a view by its index here."""
    obliged: Bools
    """(views × members): whether the member survives the view, and must deliver its messages."""
    settled: I64
    """(views × members): the last view, if the process was a member from this one to the end."""
    passages: list[tuple[int, int]]
    """The view changes, as (old number, new number)."""
    passed: Bools
    """(passages × members): whether the member made this view change."""
    marks: I64
    """The rows of START and INSTALL events, at which a process's view changes, ascending."""
    view: I64
    """The view that begins at each mark, or NO_VIEW if the process is not a member."""
    passage: I64
    """For each mark, the index of the view change that ends its view, or −1 if none does."""
    departed: list[int]
    """The processes that are not in the last view. Their traces need no END."""

    def mark_of(self, rows: I64, columns: GroupColumns) -> I64:
        """Return, for each row, the last preceding mark of the same process, or −1."""
        at = np.searchsorted(self.marks, rows) - 1
        same = columns.process[self.marks[np.maximum(at, 0)]] == columns.process[rows]
        return np.where((at >= 0) & same, at, -1)


def views_of(columns: GroupColumns) -> Views:
    """Read the stays out of a run."""
    rows = columns.rows(START, INSTALL, END)
    masks = [int.from_bytes(mask, "little") for mask in columns.destinations.take(rows).to_pylist()]
    stays: list[Stay] = []
    marks: list[tuple[int, Stay | None, int]] = []
    """(row, stay, index of the view within the stay)."""
    stay: Stay | None = None
    last = -1
    for row, mask in zip(rows.tolist(), masks, strict=True):
        process, kind = int(columns.process[row]), int(columns.kind[row])
        if process != last:
            stay, last = None, process
        if kind == END:
            if stay is not None:
                stay.ended = True
            continue
        if kind == START:
            stay = None
        else:
            number = int(columns.number[row])
            if not mask >> process & 1:
                if stay is not None:
                    stay.excluded = True
                stay = None
            else:
                if stay is None:
                    stay = Stay(process)
                    stays.append(stay)
                stay.add(row, number, mask)
        marks.append((row, stay, 0 if stay is None else len(stay.numbers) - 1))
    return _view_tables(columns, stays, marks)


def _view_tables(
    columns: GroupColumns,
    stays: list[Stay],
    marks: Sequence[tuple[int, Stay | None, int]],
) -> Views:
    numbers = sorted({number for stay in stays for number in stay.numbers})
    index = {number: at for at, number in enumerate(numbers)}
    left = {
        number
        for stay in stays
        for number in stay.numbers
        if stay.excluded or stay.after(number) is not None
    }
    shape = (len(numbers), columns.members)
    obliged = np.zeros(shape, np.bool_)
    settled = np.full(shape, NO_VIEW, np.int64)
    passages: dict[tuple[int, int], int] = {}
    transitions: list[tuple[int, int]] = []
    for stay in stays:
        final = stay.numbers[-1]
        stays_on = stay.ended and not stay.excluded and final not in left
        for number in stay.numbers:
            following = stay.after(number)
            at = index[number], stay.process
            obliged[at] |= following is not None or stays_on
            if stays_on:
                settled[at] = index[final]
            if following is not None:
                change = passages.setdefault((number, following), len(passages))
                transitions.append((change, stay.process))
    passed = np.zeros((len(passages), columns.members), np.bool_)
    for change, process in transitions:
        passed[change, process] = True
    view, passage = [], []
    for _, stay_of, place in marks:
        if stay_of is None:
            view.append(NO_VIEW)
            passage.append(-1)
            continue
        number = stay_of.numbers[place]
        following = stay_of.after(number)
        view.append(index[number])
        passage.append(-1 if following is None else passages[number, following])
    return Views(
        stays=stays,
        numbers=np.array(numbers, np.int64),
        obliged=obliged,
        settled=settled,
        passages=list(passages),
        passed=passed,
        marks=np.array([row for row, _, _ in marks], np.int64),
        view=np.array(view, np.int64),
        passage=np.array(passage, np.int64),
        departed=_departed(stays, np.unique(columns.process).tolist()),
    )


def _departed(stays: Sequence[Stay], present: Sequence[int]) -> list[int]:
    """Return the processes that were excluded, are not in the last view, or never joined."""
    last_view: dict[int, int] = {}
    """Process → the highest view that it is in."""
    installed = {
        (number, mask)
        for stay in stays
        for number, mask in zip(stay.numbers, stay.masks, strict=True)
    }
    for number, mask in installed:
        for process in members_of(mask):
            last_view[process] = max(number, last_view.get(process, number))
    last = max((number for number, _ in installed), default=0)
    latest = {stay.process: stay for stay in stays}
    excluded = {process for process, stay in latest.items() if stay.excluded}
    past = {process for process, number in last_view.items() if number < last}
    never = set(present) - set(last_view) if stays else set()
    return sorted(excluded | past | never)


def wrong_views(views: Views) -> list[tuple[str, int, int, dict[str, list[int]]]]:
    """Return (kind, row, witness row, detail) for each inconsistency among the views."""
    found: list[tuple[str, int, int, dict[str, list[int]]]] = []
    first: dict[int, tuple[int, int]] = {}
    for stay in views.stays:
        for row, number, mask in zip(stay.rows, stay.numbers, stay.masks, strict=True):
            known, at = first.setdefault(number, (mask, row))
            if known != mask:
                found.append(("members", row, at, {}))
    before: dict[int, set[int]] = {}
    """View → the views that directly precede it at some member."""
    grow = True
    for stay in views.stays:
        for (_, was), (row, number) in pairwise(zip(stay.rows, stay.numbers, strict=True)):
            before.setdefault(number, set()).add(was)
            if number <= was:
                grow = False
                at = stay.rows[stay.rows.index(row) - 1]
                found.append(("backwards", row, at, {}))
    for stay in views.stays:
        pairs = pairwise(zip(stay.rows, stay.numbers, strict=True))
        for (_, was), (row, number) in pairs:
            if grow and len(before[number]) == 1:
                continue  # All members entered this view from the same view.
            for other in views.stays:
                start, end = other.place(was), other.place(number)
                if start is not None and end is not None and end - start > 1:
                    skipped = other.numbers[end - 1]
                    found.append(("skipped", row, other.rows[end - 1], {"view": [skipped]}))
                    break
    return found
