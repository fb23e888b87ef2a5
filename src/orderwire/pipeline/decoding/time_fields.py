"""The time that a payload states in the fields that the user has named. Needs no Spark.

A value is read as text, whatever the type of its column, so the result does not depend on other
records. The text comes from the column, or from the payload where the column may not have the
value as it was sent. Times are arrays of microseconds since 1970.

`base.timestamps` has the rules. For speed, Arrow reads the common spellings of a whole array.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.parsing import UNREADABLE
from orderwire.base.timestamps import (
    UNIT_BY_DIGITS,
    UNIX_NUMBER,
    is_only_date,
    match_unix_number,
    offsets_us,
    parse_moment,
    unix_number_us,
    unix_us,
)
from orderwire.pipeline.decoding.kinds import (
    SCALARS,
    UNKNOWN,
    Kind,
    Notation,
    is_stored,
)
from orderwire.pipeline.decoding.local_times import to_utc
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark
from orderwire.pipeline.decoding.text_values import normalized
from orderwire.pipeline.decoding.values import UndecodableError, parse_leniently
from orderwire.pipeline.log.arrays import as_mask


class TimeForm(IntEnum):
    """How a time is written."""

    NUMBER = 0
    WITH_OFFSET = 1
    LOCAL = 2
    DAY = 3
    """A local date without a time of day."""


MISSING = -1
SECOND = 1_000_000
YEAR_2001 = 978_307_200 * SECOND
"""An earlier time counts from a simulation's start, or from a clock's reset to 1970 or 2000."""
YEAR_2020 = 1_577_836_800 * SECOND
"""A live clock that shows an earlier time is not set."""
YEAR_2262 = 9_214_646_400 * SECOND
"""Nanoseconds in 64 bits end in this year, so a later time is a placeholder or has a wrong unit."""
_MINUTE = 60 * SECOND
_AHEAD_MAX = 24 * 60 * _MINUTE
"""How far a payload's time may be after its record's. It leaves room for a mistaken zone."""
_SKEW_MAX = 15 * _MINUTE
"""How far a device's clock is assumed to be ahead at most, to decide a repeated local time."""
Zones = str | np.ndarray
"""The zone of all rows, or that of each. An empty one is UTC."""
_MICROSECOND_DIGITS = 16
_LOCAL = r"^[12]\d{3}-\d\d-\d\d[T ]\d\d:\d\d:[0-5]\d(\.\d+)?"
_COMMON = {
    TimeForm.WITH_OFFSET: ("timestamp", _LOCAL + r"(Z|[+-]\d\d:?\d\d)$"),
    TimeForm.LOCAL: ("timestamp_ntz", _LOCAL + "$"),
}
"""The spellings of ISO 8601 that Arrow reads, with and without an offset."""
_TIME_CHARACTERS_MAX = 128
_parse_json = msgspec.json.Decoder(float_hook=str).decode


class WrittenTime(NamedTuple):
    """The time in a text, or arrays for many texts. The methods work with both."""

    first: Any
    second: Any
    """With the offsets from before and after a change of the clocks, or `MISSING`.

    The second is later for a repeated local time, earlier for a skipped one, and otherwise equal.
    """
    form: Any

    def chosen(self, recorded: Any) -> Any:
        """Return the second occurrence if the record was made soon after it, or else the first."""
        step = self.second - self.first
        delay = recorded - self.second
        return self.first + step * ((step > 0) & (delay >= -_SKEW_MAX) & (delay < step))

    def is_ambiguous(self, recorded: Any, is_late: Any) -> Any:
        """Return whether the record's time leaves two instants open.

        It decides if it precedes the second occurrence. It also decides if it is close to the
        chosen one, unless the message is known to have arrived late.
        """
        is_too_early = (recorded >= YEAR_2020) & (recorded < self.second - _SKEW_MAX)
        is_close = abs(recorded - self.chosen(recorded)) <= _SKEW_MAX
        is_settled = (is_too_early & (self.first < self.second)) | (is_close & (is_late == 0))
        return (self.first != self.second) & (is_settled == 0)


def has_time_fields(record: Kind) -> bool:
    """Return whether the user has named time fields. An empty name replaces remembered ones."""
    return bool(record.notation and any(record.notation.time_fields))


def stated_times(
    payloads: pa.Array,
    fields: pa.Table,
    record: Kind,
    recorded: np.ndarray,
    notes: Notes,
    zones: np.ndarray | None,
) -> np.ndarray:
    """Return the first plausible time in each row's time fields, or `MISSING`.

    Missing, wrong and ambiguous times are counted in `notes`.

    Args:
        payloads: The value of each row's record.
        fields: Its decoded fields, and `_raw`.
        record: Their type, whose notation names the time fields.
        recorded: The time of each record.
        notes: The task's counts.
        zones: The zone that a pattern gives to each row's topic, or "".
    """
    notation = record.notation or Notation()
    chosen = np.full(len(payloads), MISSING, np.int64)
    left = np.flatnonzero(as_mask(payloads.is_valid()))
    wrong_in = np.full(len(payloads), MISSING)
    for index, name in enumerate(notation.time_fields):
        if not len(left):
            break
        texts, zone = _texts(name, payloads, fields, record, left)
        has_value = as_mask(pc.not_equal(texts, ""))
        rows = left[has_value]
        own = zone if zones is None else np.where(zones[rows] == "", zone, zones[rows])
        written = parse_times(texts.filter(has_value), own)
        times = written.chosen(recorded[rows])
        is_usable = are_plausible(times, recorded[rows])
        chosen[rows[is_usable]] = times[is_usable]
        wrong_in[rows[~is_usable]] = index
        count_note(
            notes, Remark(NoteKind.UNSURE_TIME, name), (written.first != written.second) & is_usable
        )
        left = left[chosen[left] == MISSING]
    for index, name in enumerate(notation.time_fields):
        count_note(notes, Remark(NoteKind.WRONG_TIME, name), wrong_in[left] == index)
    no_time = Remark(NoteKind.NO_TIME, " or ".join(notation.time_fields))
    count_note(notes, no_time, wrong_in[left] == MISSING)
    return chosen


def are_plausible(times: np.ndarray, recorded: np.ndarray) -> np.ndarray:
    """Return which times are from 2001 on, and not long after those of their records."""
    latest = np.where(recorded >= YEAR_2020, recorded + _AHEAD_MAX, YEAR_2262).clip(max=YEAR_2262)
    is_usable: np.ndarray = (times >= YEAR_2001) & (times < latest)
    return is_usable


def is_plausible(time: int, recorded: int) -> bool:
    """Like `are_plausible`, for one time."""
    return YEAR_2001 <= time < YEAR_2262 and (recorded < YEAR_2020 or time < recorded + _AHEAD_MAX)


@lru_cache(4_096)
def parse_time(text: str, zone: str, unit: str = "") -> WrittenTime:
    """Read the time in a text. Without a `unit`, a number's size gives it."""
    text = text.strip() if len(text) <= _TIME_CHARACTERS_MAX else ""
    if (number := match_unix_number(text)) and (time := unix_number_us(number, unit)) is not None:
        time = min(time, YEAR_2262)
        return WrittenTime(time, time, TimeForm.NUMBER)
    time, form = _moment(text)
    if not (form >= TimeForm.LOCAL and zone and 0 < time < YEAR_2262):
        return WrittenTime(time, time, form)
    before, after = offsets_us(time, zone)
    return WrittenTime(time - before, time - after, form)


def parse_times(texts: pa.Array, zones: Zones, unit: str = "") -> WrittenTime:
    """Like `parse_time`, for an array."""
    if unit:
        rows = zip(texts.to_pylist(), np.broadcast_to(zones, len(texts)).tolist(), strict=True)
        parsed = [parse_time(text, zone, unit) for text, zone in rows]
        return WrittenTime(*np.array(parsed, np.int64).reshape(-1, 3).T)
    first, forms = _without_zone(texts)
    second = first.copy()
    is_local = (forms >= TimeForm.LOCAL) & (first > 0) & (first < YEAR_2262)
    for zone in np.unique(zones).tolist():
        if zone and (chosen := is_local & (zones == zone)).any():
            first[chosen], second[chosen] = to_utc(first[chosen], zone)
    return WrittenTime(first, second, forms)


def count_note(notes: Notes, note: Remark, mask: np.ndarray) -> None:
    """Count a note once for each row that a mask selects."""
    if mask.any():
        notes[note] += int(mask.sum())


def _texts(
    name: str, payloads: pa.Array, fields: pa.Table, record: Kind, rows: np.ndarray
) -> tuple[pa.Array, str]:
    """Return a field's value in these rows as text, and the zone of its local times."""
    notation = record.notation or Notation()
    path = name.split(".")
    values, kind = _column(fields, record, path)
    texts = values.take(rows).cast(pa.string()).combine_chunks()
    if kind.name == "json":
        texts = pc.utf8_trim(texts, '"')
    zone = kind.zone or notation.time_zone
    in_other_zone = kind.name == "timestamp" and kind.declared and kind.zone != zone
    is_doubtful = (
        as_mask(texts.is_null()) | as_mask(fields["_raw"].is_valid())[rows] | in_other_zone
    )
    if is_doubtful.any():
        doubtful = payloads.take(rows[is_doubtful])
        if not notation.csv_fields:  # other devices' payloads need no parsing
            mention = rf"\W{re.escape(path[-1])}\W|\\u"
            is_mentioned = as_mask(pc.match_substring_regex(doubtful, mention))
            doubtful = doubtful.filter(is_mentioned)
            is_doubtful[is_doubtful] = is_mentioned
        sent = pa.array([_sent(each, path, notation) for each in doubtful.to_pylist()], pa.string())
        texts = pc.replace_with_mask(
            texts, is_doubtful, pc.coalesce(sent, texts.filter(is_doubtful))
        )
    return pc.utf8_trim_whitespace(texts), zone


def _step(names: Any, path: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the longest name that a path begins with, which may contain dots, and the rest."""
    for end in range(len(path), 1, -1):
        if (name := ".".join(path[:end])) in names:
            return name, path[end:]
    return path[0], path[1:]


def _column(fields: pa.Table, kind: Kind, path: Sequence[str]) -> tuple[pa.ChunkedArray, Kind]:
    """Return the values and the type of a field; nulls unless it has a column of scalars."""
    absent = (pa.chunked_array([pa.nulls(len(fields))]), UNKNOWN)
    values = None
    while path:
        name, path = _step(kind.fields, path)
        column, kind = kind.fields.get(name, ("", UNKNOWN))
        if not is_stored(kind):
            return absent
        values = fields[column] if values is None else pc.struct_field(values, [column])
    return absent if kind.fields or kind.element or kind.name == "binary" else (values, kind)


def _sent(payload: bytes, path: Sequence[str], notation: Notation) -> str | None:
    """Return a field of a JSON or CSV payload as text."""
    try:
        text = normalized(payload, notation)
        try:
            value = _parse_json(text)
        except UNREADABLE:
            value = parse_leniently(text)
    except (UndecodableError, ValueError):
        return None
    while path and isinstance(value, dict):
        name, path = _step(value, path)
        value = value.get(name)
    return None if path or value is None else str(value).encode(errors="replace").decode()


def _without_zone(texts: pa.Array) -> tuple[np.ndarray, np.ndarray]:
    """Return each text's time, taking a local one as UTC, and its `TimeForm`."""
    times = np.full(len(texts), MISSING, np.int64)
    forms = np.full(len(texts), TimeForm.NUMBER, np.int64)
    is_left = np.ones(len(texts), bool)
    for form, (name, pattern) in _COMMON.items():
        if (is_common := as_mask(pc.match_substring_regex(texts, pattern))).any():
            common = pc.replace_substring_regex(texts.filter(is_common), r"(\.\d{6})\d+", r"\1")
            with suppress(pa.ArrowInvalid):  # such as 30 February
                times[is_common] = common.cast(SCALARS[name]).cast(pa.int64())
                forms[is_common] = form
                is_left[is_common] = False
        if not is_left.any():
            return times, forms
    times[is_left] = _since_epoch(texts.filter(is_left))
    is_left &= times == MISSING
    if is_left.any():
        others = texts.filter(is_left).dictionary_encode()
        read = np.array([_moment(each) for each in others.dictionary.to_pylist()], np.int64)
        times[is_left], forms[is_left] = read[others.indices.to_numpy()].T
    return times, forms


def _since_epoch(texts: pa.Array) -> np.ndarray:
    """Read numbers. In every unit, the first 16 digits of a time are its microseconds."""
    whole, fraction, exponent = pc.extract_regex(texts, UNIX_NUMBER).flatten()
    length = pc.add(pc.binary_length(whole), pc.utf8_lpad(exponent, 1, "0").cast(pa.int32()))
    digits = pc.binary_join_element_wise(whole, fraction, "0" * _MICROSECOND_DIGITS, "")
    times = pc.utf8_slice_codeunits(digits, 0, _MICROSECOND_DIGITS).cast(pa.int64())
    is_time = np.isin(length.fill_null(0), list(UNIT_BY_DIGITS))
    microseconds: np.ndarray = np.where(is_time, times.fill_null(MISSING), MISSING)
    return microseconds.clip(max=YEAR_2262)


def _moment(text: str) -> tuple[int, TimeForm]:
    """Read any other spelling of a time."""
    try:
        value = parse_moment(text).value
    except ValueError:
        return MISSING, TimeForm.NUMBER
    local = TimeForm.DAY if is_only_date(text) else TimeForm.LOCAL
    return unix_us(value), TimeForm.WITH_OFFSET if value.tzinfo else local
