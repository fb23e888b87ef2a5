"""Counts the problems that tasks notice while they decode, and logs them as driver warnings.

A task counts notes. Each is one of the prefixes below, followed by the name of a field or topic.
"""

import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.kernel.names import NAME_BYTES_MAX
from orderwire.pipeline.decoding.kinds import VALUE_TEXT, Kind, is_stored, split_key
from orderwire.tabular.locations import Location, parquet_dataset

_LOG = logging.getLogger(__name__)
UNREADABLE = "unreadable "
AMBIGUOUS = "ambiguous "
OVERSIZED = "oversized "
STRAY = "stray "
LONE_HEADER = "lone header "
INVALID_JSON = "invalid JSON: "
"""Begins the stored reason of a dead letter that is not JSON."""
NO_TIME = "no time "
WRONG_TIME = "wrong time "
UNSURE_TIME = "unsure time "
_NUMBERS = "numbers "
_WORDS = "words "
REPEAT_S = 600
"""The least time between two warnings of one kind for a table."""
_NAMES_MAX = 10
_NUMBER = r"(?i)^\s*[-+]?((0|[1-9]\d{0,17})([.,]\d+(e[-+]?\d+)?)?|nan|inf|infinity)\s*$"
"""Digits with a leading zero, or too many for a `long`, are probably an identifier."""
_WARNINGS = {
    UNREADABLE: "{count} values of {names} are unreadable, and are stored as null. Their rows have "
    "the other fields, and the record in _raw",
    AMBIGUOUS: "{count} local times in {names} were repeated or skipped by a change of the clocks. "
    "They have the offset from before the change, and their rows have the record in _raw",
    OVERSIZED: "{count} records have more fields than the table has room for, or names or arrays "
    "that are too long, and are kept in _raw. Their topics are {names}. Declare the fields that "
    "you need with --schema, or store each reading as a row, in a new table with --format tags",
    STRAY: "{count} values are placeholders, or have another type than their field's column, and "
    "are stored beside it in {names}. If a column has the wrong type, declare it with --schema and "
    "--bad-fields null. If devices use one name for different types, ingest them into a new table "
    "with --format tags instead",
    LONE_HEADER: "{count} records are a CSV header that differs from --schema: {names}. A header "
    "applies only within its record, so the values of later records may be in the wrong columns. "
    "Ingest into a new table with --schema in the header's order, or import the file with --file",
    NO_TIME: "{count} rows have no time in {names}, so their _time is the record's time",
    WRONG_TIME: "{count} times in {names} are unreadable, before 2001 or more than a day after "
    "their record's time, so their rows' _time is the record's time. Check the devices' clocks",
    UNSURE_TIME: "{count} local times in {names} were repeated or skipped by a change of the "
    "clocks. The record's time decided each repeated one; a skipped one has the offset from before "
    "the change",
}
NO_KEY = (
    "the event has no key. Give the source table a primary key, or set the connector's "
    "message.key.columns, and then take a new snapshot; or keep every event in another table, with "
    "--format json or avro and without --upsert"
)
"""The reason of a change event's dead letter that no retry can decode."""


def oversized(topic: bytes) -> str:
    """Return the note for a record of which some fields get no column."""
    return OVERSIZED + (topic[:NAME_BYTES_MAX].decode(errors="replace") or "unknown")


def note_text_columns(rows: pa.Table, record: Kind, notes: Counter[str]) -> None:
    """Note for each inferred text column whether it has only numbers."""
    if not len(rows):
        return
    for name, texts in _text_columns(rows.columns[:-1], record, prefix=""):
        if _WORDS + name in notes or texts.null_count == len(texts):
            continue
        only_numbers = _are_numbers(texts[:16]) and _are_numbers(texts)
        notes[(_NUMBERS if only_numbers else _WORDS) + name] += 1


def _are_numbers(texts: pa.ChunkedArray) -> bool:
    return pc.all(pc.match_substring_regex(texts, _NUMBER)).as_py() is not False


def _text_columns(
    columns: Sequence[pa.ChunkedArray], struct: Kind, prefix: str
) -> Iterator[tuple[str, pa.ChunkedArray]]:
    stored = [(key, *field) for key, field in struct.fields.items() if is_stored(field[1])]
    for values, (key, name, kind) in zip(columns, stored, strict=True):
        if kind.written or split_key(key)[1] or prefix + key == VALUE_TEXT:
            continue
        while kind.name == "array" and kind.element:
            values = pc.list_flatten(values)
            kind = kind.element
        if kind.name == "struct":
            yield from _text_columns(values.flatten(), kind, f"{prefix}{name}.")
        elif kind.name == "string" and kind.widens:
            yield prefix + name, values


@dataclass
class Advice:
    """Warns about the batches of one table, without flooding the log of a long run."""

    _text_columns: set[str] = field(default_factory=set)
    """Those that were reported, or that have held other text than numbers."""
    _totals: Counter[str] = field(default_factory=Counter)
    _warned_at: dict[str, float] = field(default_factory=dict)

    def report(self, table: str, of_tasks: Iterable[Counter[str]]) -> None:
        """Log the warnings that are due, given the notes of a batch's tasks."""
        notes = Counter[str]()
        for each in of_tasks:
            notes.update(each)
        self._text_columns.update(with_prefix(notes, _WORDS))
        if numeric := with_prefix(notes, _NUMBERS).keys() - self._text_columns:
            self._text_columns |= numeric
            _LOG.warning(
                "table %s: the text in %s has only numbers, but it is compared as text, in which "
                "9.5 is more than 34.9. Cast it in queries, or convert it by declaring it as "
                "double with --table and --schema (and --decimal-comma for 9,5)",
                *(table, _listed(numeric)),
            )
        now = time.monotonic()
        for prefix, warning in _WARNINGS.items():
            counts = with_prefix(notes, prefix)
            self._totals[prefix] += sum(counts.values())
            is_due = prefix not in self._warned_at or now - self._warned_at[prefix] >= REPEAT_S
            if counts and is_due:
                self._warned_at[prefix] = now
                text = warning.format(count=self._totals[prefix], names=_listed(counts))
                _LOG.warning("table %s: so far, %s", table, text)


def with_prefix(notes: Counter[str], prefix: str) -> dict[str, int]:
    """Return the counts of the notes that have this prefix, by the rest of each note."""
    return {note.removeprefix(prefix): n for note, n in notes.items() if note.startswith(prefix)}


def _listed(fields: Iterable[str]) -> str:
    names = sorted(fields)
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return ", ".join(map(repr, names[:_NAMES_MAX])) + more


def warn_of_dead_letters(
    count: int, origin: str, dead_table: str, files: Iterable[Location | str]
) -> None:
    """Report the dead letters of a batch, with the first one's reason, which names its remedy."""
    reasons = parquet_dataset([str(each) for each in files], pa.schema([("reason", pa.string())]))
    first = reasons.head(1)["reason"][0].as_py()
    retry = " After correcting the options, decode them again with --retry-dead-letters."
    if first.startswith("$."):
        retry += " --bad-fields null keeps the other fields if a declared one does not fit."
    elif first.startswith(INVALID_JSON):
        retry += " A new table with --format tags takes any payload, also Sparkplug B and images."
    _LOG.warning(
        "%d records of %s are undecodable; see column reason of table %s.%s The first: %s",
        *(count, origin, dead_table, "" if first == NO_KEY else retry),
        first if first.isprintable() else repr(first),
    )
