"""What a task notices while it decodes. It counts each note, and returns the counts."""

from collections import Counter
from enum import Enum, auto
from typing import NamedTuple, TypeAlias


class NoteKind(Enum):
    """The subject of a note is a field, unless its kind states otherwise."""

    UNREADABLE = auto()
    """A value is stored as null."""
    AMBIGUOUS = auto()
    """A change of the clocks repeated or skipped a local time."""
    OVERSIZED = auto()
    """Some fields of a record get no column. The subject is its topic."""
    STRAY = auto()
    """A value is stored beside its field's column. The subject is the column that has it."""
    LONE_HEADER = auto()
    """A record is only a CSV header, which is the subject."""
    NO_TIME = auto()
    """A row lacks its time field."""
    WRONG_TIME = auto()
    """A row's time is unreadable or implausible."""
    UNSURE_TIME = auto()
    """A change of the clocks repeated or skipped a row's time."""
    MARKED_TIME = auto()
    """A local time has given a message's readings the quality `ambiguous_time`."""
    NUMBERS = auto()
    """An inferred text column has only numbers."""
    WORDS = auto()
    """An inferred text column has other text than numbers."""
    NO_CONTEXT = auto()
    """The task must run again with contexts; see `PayloadFormat.expects_context`. No subject."""
    INCOMPLETE = auto()
    """A mirror must complete a change event's row. No subject."""
    SCHEMALESS = auto()
    """A change event has no schema. No subject."""
    ALTERED = auto()
    """A change event has a value that its column cannot hold. No subject."""
    KEYLESS = auto()
    """A change event has no key. No subject."""
    ABSENT = auto()
    """Some change events lack a column, which is the subject."""
    KEYED_BY = auto()
    """The subject lists the columns of some change events' keys, as a sorted JSON array."""


class Remark(NamedTuple):
    """One observation, and what it concerns."""

    kind: NoteKind
    subject: str = ""


Notes: TypeAlias = Counter[Remark]


def of_kind(notes: Notes, kind: NoteKind) -> dict[str, int]:
    """Return the counts of one kind of note, by subject."""
    return {note.subject: count for note, count in notes.items() if note.kind is kind}
