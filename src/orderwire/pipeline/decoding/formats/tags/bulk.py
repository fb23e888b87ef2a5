"""Reads many ordinary JSON payloads at once, with the same result as `read_payload`.

Array operations cut each payload into its values and its *layout*, which is the rest, as in
`{"a":0,"b":[0,0]}`. Devices repeat their layouts, so each distinct one is parsed only once, by the
code that reads whole payloads. A payload is left to that code unless each of its values is exactly
one reading with a tag of its own.
"""

from functools import lru_cache
from typing import NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.tags import documents
from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.decoding.formats.tags.payloads import named_reader
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.values import (
    EXACT_CHARACTERS_MAX,
    NUMERAL,
    number_and_text,
)
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark
from orderwire.pipeline.decoding.time_fields import (
    MISSING,
    Zones,
    are_plausible,
    read_time,
    read_times,
)
from orderwire.pipeline.log.arrays import as_mask

PAYLOAD_BYTES_MAX = 8_192
_LAYOUTS_MAX = 1_024
_CHARACTER = (
    r"[ !#-\[\]-~]|[\xC2-\xDF]T|\xE0[\xA0-\xBF]T|[\xE1-\xEC\xEE\xEF]TT|\xED[\x80-\x9F]T"
    r"|\\[/bfnrt]|\\u[0-9a-fA-F]{4}"
).replace("T", r"[\x80-\xBF]")
"""Valid UTF-8 of up to three bytes, and the escapes that hide no quote."""
_STRING = f'"(?:{_CHARACTER})*"'
_SPACE = " \t\r\n"
_LEAF = rf"{_STRING}|{NUMERAL}|true|false|null|\[\]|\{{\}}"
_ITEM = rf"[\[{{{_SPACE}]*(?:{_LEAF})[\]}}{_SPACE}]*"
_TOKENS = rf"^{_ITEM}(?:[,:]{_ITEM})*$"
"""Valid keys and values with punctuation between them. Parsing the layout checks the nesting."""
_NEEDS_PARSING = r'(?i)^" *([-+]?[0-9., ]+(e[-+]?[0-9]+)?|true|false) *"$|[^ -~]|\\'
"""Strings that may be a number, or that have an escape."""
_END = b"\0"
_MARKS = bytes(byte in b'"[]{}:,' + _END for byte in range(256))


class Leaves(NamedTuple):
    """Readings as columns."""

    records: np.ndarray
    """The row of each reading's record in its batch."""
    tags: pa.Array
    numbers: pa.Array
    texts: pa.Array
    times_us: np.ndarray
    """`MISSING` where the payload states no usable time."""


class TagBulkReader:
    """Reads ordinary JSON payloads in bulk, and caches the tags of recent layouts."""

    def __init__(self, settings: TagSettings) -> None:
        self._settings = settings
        self._tags_of = lru_cache(_LAYOUTS_MAX)(self._parse_layout)

    def read(
        self,
        payloads: pa.Array,
        wanted: np.ndarray,
        recorded_us: np.ndarray,
        notes: Notes,
        zones: np.ndarray | None = None,
    ) -> Leaves | None:
        """Return the readings of the ordinary payloads among those that a mask selects.

        `zones` has the time zone of each payload, if that depends on its topic.
        """
        is_small = pc.less_equal(pc.binary_length(payloads), PAYLOAD_BYTES_MAX)
        chosen = np.flatnonzero(wanted & as_mask(is_small))
        chosen = chosen[as_mask(pc.match_substring_regex(_some(payloads, chosen), _TOKENS))]
        if not len(chosen):
            return None
        layouts, tokens, counts = _cut(_some(payloads, chosen))
        layouts = layouts.dictionary_encode()
        known = pa.array(map(self._tags_of, layouts.dictionary.to_pylist()), pa.list_(pa.string()))
        tag_lists = known.take(layouts.indices)
        records = chosen.repeat(counts)
        if tag_lists.null_count:
            is_kept = as_mask(tag_lists.is_valid()).repeat(counts)
            tokens = tokens.filter(is_kept)
            records = records[is_kept]
        if not len(records):
            return None
        tags = tag_lists.flatten()
        times_us = np.full(len(payloads), MISSING)
        if present := self._settings.time_tags.keys() & known.values.to_pylist():
            is_kept = np.ones(len(records), bool)
            for tag in filter(present.__contains__, self._settings.time_tags):
                rows = np.flatnonzero(as_mask(pc.equal(tags, tag)) & (times_us[records] == MISSING))
                own = records[rows]
                zone = self._settings.time_zone if zones is None else zones[own]
                times_us[own] = self._times(tag, tokens.take(rows), zone, recorded_us[own], notes)
                is_kept[rows] = (times_us[own] == MISSING) | (np.bincount(records)[own] == 1)
            tags = tags.filter(is_kept)
            tokens = tokens.filter(is_kept)
            records = records[is_kept]
        return Leaves(records, tags, *self._values(tokens), times_us[records])

    def _parse_layout(self, layout: str) -> list[str] | None:
        message = TagMessage(self._settings)
        try:
            document = documents.parse(layout)
            if named_reader(document, topic="", settings=self._settings):
                return None
            message.add("", document)
            message.check_expansion(layout)
        except (ValueError, LimitError):
            return None
        tags = [each.tag for each in message.readings if each.text is None]
        return tags if len(set(tags)) == len(message.readings) else None

    def _times(
        self, tag: str, tokens: pa.Array, zones: Zones, recorded_us: np.ndarray, notes: Notes
    ) -> np.ndarray:
        name = self._settings.time_tags[tag]
        texts = pc.ascii_trim(tokens, '"')
        unit = self._settings.unit_of(name)
        times_us = read_times(texts, zones, unit, recorded_us)
        is_stated = ~as_mask(pc.is_in(tokens, pa.array(["null", '""'])))
        for row in np.flatnonzero(is_stated & (times_us == MISSING)).tolist():
            text = str(documents.parse(tokens[row].as_py()))
            zone = zones if isinstance(zones, str) else str(zones[row])
            times_us[row] = read_time(text, zone, unit, int(recorded_us[row]))
        is_usable = are_plausible(times_us, recorded_us)
        if wrong := int((is_stated & ~is_usable).sum()):
            notes[Remark(NoteKind.WRONG_TIME, name)] += wrong
        return np.where(is_usable, times_us, MISSING)

    def _values(self, tokens: pa.Array) -> tuple[pa.Array, pa.Array]:
        """Return `number` and `text`. Each distinct token that is not evident is parsed once."""
        initials = np.frombuffer(tokens.buffers()[2], np.uint8)[_offsets(tokens)[:-1]]
        rows = np.flatnonzero((initials > ord('"')) & (initials <= ord("9")))
        numbers = np.full(len(tokens), np.nan)
        numbers[rows] = _exact_numbers(tokens.take(rows))
        is_other = np.isnan(numbers)
        others = tokens.filter(is_other).dictionary_encode()
        distinct = others.dictionary
        needs_parsing = ~as_mask(pc.starts_with(distinct, '"'))
        needs_parsing |= as_mask(pc.match_substring_regex(distinct, _NEEDS_PARSING))
        parsed = [
            number_and_text(documents.parse(each), comma=self._settings.decimal_comma)
            for each in distinct.filter(needs_parsing).to_pylist()
        ]
        other_numbers = np.full(len(distinct), np.nan)
        other_numbers[needs_parsing] = [number for number, _ in parsed]
        parsed_texts = pa.array([text for _, text in parsed], pa.string())
        texts = pc.replace_with_mask(pc.ascii_trim(distinct, '"'), needs_parsing, parsed_texts)
        indexes = np.zeros(len(tokens), np.int32)
        indexes[is_other] = others.indices.to_numpy()
        numbers[is_other] = other_numbers[indexes[is_other]]
        return (
            pa.array(numbers, mask=np.isnan(numbers)),
            texts.take(pa.array(indexes, mask=~is_other)),
        )


def _cut(payloads: pa.Array) -> tuple[pa.Array, pa.Array, np.ndarray]:
    """Return each payload's layout, all values in order, and each payload's number of values."""
    ended = pc.binary_join_element_wise(payloads, b"", _END)
    content = ended.buffers()[2][: _offsets(ended)[-1]].to_pybytes()
    ends, marks = _punctuation(content)
    starts = np.concatenate([[0], ends[:-1] + 1], dtype=np.int32)
    # What lies between two marks is a key if a colon follows it, and otherwise a value or blank.
    spans = np.flatnonzero((marks != ord(":")) & (ends > starts))
    tokens = _slices(content, starts[spans], ends[spans])
    if any(each in content for each in _SPACE.encode()):
        tokens = pc.ascii_trim(tokens, _SPACE)
    if not (is_value := np.diff(_offsets(tokens)) > 0).all():
        tokens = tokens.filter(is_value)
        spans = spans[is_value]
    last_spans = np.flatnonzero(marks == _END[0])
    counts = np.diff(spans.searchsorted(last_spans, "right"), prepend=0)
    # A layout's pieces lie between its payload's start, its values and its end.
    piece_starts = np.sort(np.concatenate([_offsets(ended)[:-1], ends[spans]]), kind="stable")
    piece_ends = np.sort(np.concatenate([starts[spans], ends[last_spans]]), kind="stable")
    firsts = np.concatenate([[0], np.cumsum(counts + 1)])
    pieces = pa.ListArray.from_arrays(firsts, _slices(content, piece_starts, piece_ends))
    return pc.binary_join(pieces, "0"), tokens, counts


def _punctuation(content: bytes) -> tuple[np.ndarray, np.ndarray]:
    """Return the positions and the bytes of the marks outside strings and empty containers."""
    positions = np.flatnonzero(np.frombuffer(content.translate(_MARKS), bool))
    marks = np.frombuffer(content, np.uint8).take(positions)
    is_quote = marks == ord('"')
    is_inside = np.logical_xor.accumulate(is_quote) | is_quote
    for opening, closing in (b"[]", b"{}"):
        pairs = np.flatnonzero((marks[:-1] == opening) & (marks[1:] == closing))
        empty = pairs[positions[pairs] + 1 == positions[pairs + 1]]
        is_inside[empty] = is_inside[empty + 1] = True
    outside = np.flatnonzero(~is_inside)
    return positions.take(outside).astype(np.int32), marks.take(outside)


def _slices(content: bytes, starts: np.ndarray, ends: np.ndarray) -> pa.Array:
    """Return parts of UTF-8 text, which are in order and do not overlap."""
    offsets = np.zeros(2 * len(starts) + 1, np.int32)
    offsets[1::2] = starts
    offsets[2::2] = ends
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(content)]
    with_gaps = pa.Array.from_buffers(pa.string(), len(offsets) - 1, buffers)
    return with_gaps.take(np.arange(1, len(with_gaps), 2))


def _exact_numbers(numerals: pa.Array) -> np.ndarray:
    """Return the numbers that a double evidently holds exactly, and NaN for the others."""
    numbers = numerals.cast(pa.float64()).to_numpy()
    sizes = np.abs(numbers)
    is_exact = (sizes > 1e-300) & (sizes < 2.0**53)
    long = np.flatnonzero(is_exact & (np.diff(_offsets(numerals)) > EXACT_CHARACTERS_MAX))
    if len(long):
        printed = msgspec.json.encode(numbers[long].tolist())[1:-1].decode()
        shortest = pc.split_pattern(pa.array([printed]), ",").values
        # Both spell the same double, so trimming cannot make different numbers equal.
        trimmed = (pc.ascii_rtrim(each, "0.") for each in (shortest, numerals.take(long)))
        is_exact[long] = as_mask(pc.equal(*trimmed))
    exact: np.ndarray = np.where(is_exact, numbers, np.nan)
    return exact


def _some(values: pa.Array, rows: np.ndarray) -> pa.Array:
    return values if len(rows) == len(values) else values.take(rows)


def _offsets(texts: pa.Array) -> np.ndarray:
    return np.frombuffer(texts.buffers()[1], np.int32, len(texts) + 1, 4 * texts.offset)
