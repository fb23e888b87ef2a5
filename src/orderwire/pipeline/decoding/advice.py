"""Turns the notes of a batch's tasks, and its dead letters, into the driver's warnings."""

import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.names import NAME_BYTES_MAX
from orderwire.base.tabular.locations import Location, parquet_dataset
from orderwire.pipeline.decoding.kinds import VALUE_TEXT, Kind, is_stored, split_key
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark, of_kind

_LOG = logging.getLogger(__name__)
INVALID_JSON = "invalid JSON: "
"""Begins the stored reason of a dead letter that is not JSON."""
REPEAT_S = 600
"""The least time between two warnings of one kind for a table."""
_NAMES_MAX = 10
_NUMBER = r"(?i)^\s*[-+]?((0|[1-9]\d{0,17})([.,]\d+(e[-+]?\d+)?)?|nan|inf|infinity)\s*$"
"""Digits with a leading zero, or too many for a `long`, are probably an identifier."""
_WARNINGS = {
    NoteKind.UNREADABLE: (
        "{count} values of {names} are unreadable, and are stored as null. Their rows have the "
        "other fields, and the record in _raw"
    ),
    NoteKind.AMBIGUOUS: (
        "{count} local times in {names} were repeated or skipped by a change of the clocks. They "
        "have the offset from before the change, and their rows have the record in _raw"
    ),
    NoteKind.OVERSIZED: (
        "{count} records have more fields than the table has room for, or names or arrays that are "
        "too long, and are kept in _raw. Their topics are {names}. Declare the fields that you "
        "need with --schema, or store each reading as a row, in a new table with --format tags"
    ),
    NoteKind.STRAY: (
        "{count} values are placeholders, or have another type than their field's column, and are "
        "stored beside it in {names}. If a column has the wrong type, declare it with --schema and "
        "--bad-fields null. If devices use one name for different types, ingest them into a new "
        "table with --format tags instead"
    ),
    NoteKind.LONE_HEADER: (
        "{count} records are a CSV header that differs from --schema: {names}. A header applies "
        "only within its record, so the values of later records may be in the wrong columns. "
        "Ingest into a new table with --schema in the header's order, or import the file with "
        "--file"
    ),
    NoteKind.NO_TIME: "{count} rows have no time in {names}, so their _time is the record's time",
    NoteKind.WRONG_TIME: (
        "{count} times in {names} are unreadable, before 2001 or more than a day after their "
        "record's time, so their rows' _time is the record's time. Check the devices' clocks"
    ),
    NoteKind.UNSURE_TIME: (
        "{count} local times in {names} were repeated or skipped by a change of the clocks. The "
        "record's time decided each repeated one; a skipped one has the offset from before the "
        "change"
    ),
    NoteKind.MARKED_TIME: (
        "{count} local times in {names} fit more than one instant, so their rows have the quality "
        "ambiguous_time. Let the devices send an offset. If their clocks are right and in the zone "
        "of --time-zone, name the fields with --time-field"
    ),
}
NO_KEY = (
    "the event has no key. Give the source table a primary key, or set the connector's "
    "message.key.columns, and then take a new snapshot; or keep every event in another table, with "
    "--format json or avro and without --upsert"
)
"""The reason of a change event's dead letter that no retry can decode."""


def oversized(topic: bytes) -> Remark:
    """Return the note for a record of which some fields get no column."""
    return Remark(NoteKind.OVERSIZED, topic[:NAME_BYTES_MAX].decode(errors="replace") or "unknown")


def note_text_columns(rows: pa.Table, record: Kind, notes: Notes) -> None:
    """Note for each inferred text column whether it has only numbers."""
    if not len(rows):
        return
    for name, texts in _text_columns(rows.columns[:-1], record, prefix=""):
        if Remark(NoteKind.WORDS, name) in notes or texts.null_count == len(texts):
            continue
        only_numbers = _are_numbers(texts[:16]) and _are_numbers(texts)
        notes[Remark(NoteKind.NUMBERS if only_numbers else NoteKind.WORDS, name)] += 1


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
    _totals: Counter[NoteKind] = field(default_factory=Counter)
    _warned_at: dict[NoteKind, float] = field(default_factory=dict)

    def report(self, table: str, of_tasks: Iterable[Notes]) -> None:
        """Log the warnings that are due, given the notes of a batch's tasks."""
        notes = Notes()
        for each in of_tasks:
            notes.update(each)
        self._text_columns.update(of_kind(notes, NoteKind.WORDS))
        if numeric := of_kind(notes, NoteKind.NUMBERS).keys() - self._text_columns:
            self._text_columns |= numeric
            _LOG.warning(
                "table %s: the text in %s has only numbers, but it is compared as text, in which "
                "9.5 is more than 34.9. Cast it in queries, or convert it by declaring it as "
                "double with --table and --schema (and --decimal-comma for 9,5)",
                *(table, _listed(numeric)),
            )
        now = time.monotonic()
        for kind, warning in _WARNINGS.items():
            counts = of_kind(notes, kind)
            self._totals[kind] += sum(counts.values())
            is_due = kind not in self._warned_at or now - self._warned_at[kind] >= REPEAT_S
            if counts and is_due:
                self._warned_at[kind] = now
                text = warning.format(count=self._totals[kind], names=_listed(counts))
                _LOG.warning("table %s: so far, %s", table, text)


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
