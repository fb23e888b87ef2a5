"""Which earlier row holds a value that a change event left out."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

from orderwire.pipeline.decoding.formats.debezium.marks import MOVED, OR_NULL, UNAVAILABLE


@dataclass(eq=False, slots=True)
class RowVersion:
    """A row at one time. A dead letter has no file, and counts as a delete."""

    file: str
    row: int
    marks: dict[str, str]
    partition: int = 0
    offset: int = 0
    timestamp_ms: int = 0
    deleted: bool = False
    previous: "RowVersion | None" = None
    """The key's row before this one, if it existed and is known."""
    last: bool = True

    def follows(self, other: "RowVersion") -> bool:
        """Return whether this is the other's record or a later one."""
        if self.partition == other.partition:
            return self.offset >= other.offset
        return self.timestamp_ms > other.timestamp_ms


class ValueOrigin(NamedTuple):
    """The version that holds a value, if any, and the mark that goes with the value."""

    holder: RowVersion | None
    mark: str


def link(versions: Iterable[RowVersion], stored: Collection[str]) -> None:
    """Chain the versions of a key: by offset in a partition, and by time between partitions.

    Rows of the `stored` files must be listed first. They outdate older dead letters.
    """
    first, partitions = [], defaultdict(list)
    for each in versions:
        if each.file in stored:
            first.append(each)
        elif each.file or not any(row.follows(each) for row in first):
            partitions[each.partition].append(each)
    timed: list[tuple[int, RowVersion]] = []
    for listed in partitions.values():
        listed.sort(key=lambda each: each.offset)
        timed += zip(accumulate((each.timestamp_ms for each in listed), max), listed, strict=True)
    timed.sort(key=lambda each: (each[0], each[1].partition))
    for earlier, later in pairwise([*first, *(each for _, each in timed)]):
        later.previous = None if earlier.deleted else earlier
        earlier.last = not later.file


@dataclass
class RowHistory:
    """Follows linked versions, also through key changes."""

    moves: dict[str, RowVersion] = field(default_factory=dict)
    """By the mark of a key change, its delete or the row that was saved for it."""
    _origins: dict[tuple[RowVersion, str], ValueOrigin] = field(default_factory=dict)

    def origin(self, version: RowVersion, column: str) -> ValueOrigin:
        """Follow a value back to the version that has it."""
        passed, found = set(), ValueOrigin(None, UNAVAILABLE)
        at: RowVersion | None = version
        while at and at not in passed:
            if (at, column) in self._origins:
                found = self._origins[at, column]
                break
            passed.add(at)
            mark = UNAVAILABLE if at.deleted else at.marks.get(column, "").removesuffix(OR_NULL)
            if mark == UNAVAILABLE:
                at = at.previous
            elif mark in self.moves:
                at = self.moves[mark]
            else:
                found = ValueOrigin(None if mark.startswith(MOVED) else at, mark)
                break
        self._origins.update(((each, column), found) for each in passed)
        return found
