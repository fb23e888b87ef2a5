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

from orderwire.pipeline.decoding.formats.tags import documents, samples
from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.decoding.formats.tags.payloads import named_reader
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage
from orderwire.pipeline.decoding.formats.tags.sensors import labels_of, naming_keys
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.usual_times import has_related_times, judge_usual
from orderwire.pipeline.decoding.formats.tags.values import (
    EXACT_CHARACTERS_MAX,
    NUMERAL,
    number_and_text,
    storable,
)
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark
from orderwire.pipeline.decoding.time_fields import (
    MISSING,
    Zones,
    are_plausible,
    count_note,
    parse_times,
)
from orderwire.pipeline.log.arrays import as_mask, by_row, distinct_rows

PAYLOAD_BYTES_MAX = 8_192
_LAYOUTS_MAX = 1_024
_SENSORS_MAX = 16_384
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
_UNTRIMMED = r'\\|^"[^!-~]|[^!-~]"$'
"""Strings that may have an escape, or white space around them."""
_SHORT_NUMBER = r"^-?\d{1,9}(\.\d*)?$"
"""It is no time since 1970 in any unit. Leaving it out spares parsing each value of a counter."""
_END = b"\0"
_MARKS = bytes(byte in b'"[]{}:,' + _END for byte in range(256))


class BulkRecords(NamedTuple):
    """The records of a batch, as columns."""

    payloads: pa.Array
    topics: pa.DictionaryArray
    recorded_us: np.ndarray
    waits_us: np.ndarray
    zones: Zones


class Leaves(NamedTuple):
    """Readings as columns."""

    records: np.ndarray
    """The row of each reading's record in its batch."""
    tags: pa.Array
    numbers: pa.Array
    texts: pa.Array
    times_us: np.ndarray
    """`MISSING` where the payload states no usable time."""
    is_ambiguous: np.ndarray


class _Tokens(NamedTuple):
    """Values as JSON spells them."""

    records: np.ndarray
    tags: pa.Array
    tokens: pa.Array

    def where(self, is_kept: np.ndarray) -> "_Tokens":
        if is_kept.all():
            return self
        return _Tokens(self.records[is_kept], *(each.filter(is_kept) for each in self[1:]))


class _Layout(NamedTuple):
    """What the payloads of one layout have in common."""

    tags: list[str] | None = None
    """None if they cannot be read in bulk."""
    usual_times: tuple[str, ...] = ()
    naming: tuple[str, ...] = ()
    """The keys that may name a sensor."""


class TagBulkReader:
    """Reads ordinary JSON payloads in bulk, and caches the tags of recent layouts."""

    def __init__(self, settings: TagSettings) -> None:
        self._settings = settings
        self._layout_of = lru_cache(_LAYOUTS_MAX)(self._parse_layout)

    def read(self, given: BulkRecords, wanted: np.ndarray, notes: Notes) -> Leaves | None:
        """Return the readings of the ordinary payloads among those that a mask selects."""
        payloads = given.payloads
        is_small = pc.less_equal(pc.binary_length(payloads), PAYLOAD_BYTES_MAX)
        chosen = np.flatnonzero(wanted & as_mask(is_small))
        chosen = chosen[as_mask(pc.match_substring_regex(_some(payloads, chosen), _TOKENS))]
        if not len(chosen):
            return None
        layouts, tokens, counts = _cut(_some(payloads, chosen))
        layouts = layouts.dictionary_encode()
        known = list(map(self._layout_of, layouts.dictionary.to_pylist()))
        distinct = pa.array([each.tags for each in known], pa.list_(pa.string()))
        tag_lists = distinct.take(layouts.indices)
        records = chosen.repeat(counts)
        if tag_lists.null_count:
            is_kept = as_mask(tag_lists.is_valid()).repeat(counts)
            tokens = tokens.filter(is_kept)
            records = records[is_kept]
        if not len(records):
            return None
        values = _Tokens(records, tag_lists.flatten(), tokens)

        labels = None
        for keys in {each.naming for each in known} - {()}:
            has_keys = np.array([each.naming == keys for each in known])
            own = chosen[has_keys[layouts.indices.to_numpy()]]
            values, found = _without_names(values, own, keys, given.topics)
            labels = found if labels is None else pc.coalesce(labels, found)
        present = self._settings.time_tags.keys() & distinct.values.to_pylist()
        fields = [*filter(present.__contains__, self._settings.time_tags)]
        fields += self._settings.usual_times({tag for each in known for tag in each.usual_times})
        (records, tags, tokens), times_us, is_ambiguous = self._dated(values, fields, given, notes)
        if labels is not None and labels.null_count < len(labels):
            tags = pc.binary_join_element_wise(tags, labels.fill_null("").take(records), "")
        numbers, texts = self._values(tokens)
        return Leaves(records, tags, numbers, texts, times_us[records], is_ambiguous[records])

    def _parse_layout(self, layout: str) -> _Layout:
        message = TagMessage(self._settings)
        try:
            document = documents.parse(layout)
            if named_reader(document, topic="", settings=self._settings):
                return _Layout()
            if samples.lists_in(document, self._settings):
                return _Layout()
            message.add("", document)
            message.check_expansion(layout)
        except (ValueError, LimitError):
            return _Layout()
        tags = [each.tag for each in message.readings if each.text is None]
        if len(set(tags)) < len(message.readings) or has_related_times(tags):
            return _Layout()
        naming = naming_keys(document.keys() & tags) if type(document) is dict else []
        has_readings = len(naming) < len(tags)
        usual = self._settings.usual_times(tags)
        return _Layout(tags, tuple(usual), tuple(naming) if has_readings else ())

    def _dated(
        self, values: _Tokens, fields: list[str], given: BulkRecords, notes: Notes
    ) -> tuple[_Tokens, np.ndarray, np.ndarray]:
        """Remove the field that dates each record. Return its time, and if that is ambiguous."""
        times_us = np.full(len(given.payloads), MISSING)
        is_ambiguous = np.zeros(len(times_us), bool)
        if not fields:
            return values, times_us, is_ambiguous
        ranks = pc.index_in(values.tags, pa.array(fields))
        candidates = np.flatnonzero(as_mask(ranks.is_valid()))
        ranks = ranks.drop_null().to_numpy()
        is_kept = np.ones(len(values.records), bool)
        counts = np.bincount(values.records)
        for rank, tag in enumerate(fields):
            rows = candidates[ranks == rank]
            rows = rows[times_us[values.records[rows]] == MISSING]
            if tag not in self._settings.time_tags and not self._settings.unit_of(tag):
                is_short = pc.match_substring_regex(values.tokens.take(rows), _SHORT_NUMBER)
                rows = rows[~as_mask(is_short)]
            own = values.records[rows]
            times_us[own], is_open = self._times(tag, values.tokens.take(rows), given, own, notes)
            is_unused = times_us[own] == MISSING
            is_ambiguous[own] = is_open | (is_unused & is_ambiguous[own])
            is_kept[rows] = is_unused | (counts[own] == 1)
        return values.where(is_kept), times_us, is_ambiguous

    def _times(
        self, tag: str, tokens: pa.Array, given: BulkRecords, records: np.ndarray, notes: Notes
    ) -> tuple[np.ndarray, np.ndarray]:
        """Like `TagMessage.time_of` and `usual_time_of`. Also return which times are ambiguous."""
        name = self._settings.time_tags.get(tag, tag)
        texts = pc.ascii_trim(tokens, '"')
        if (is_untrimmed := pc.match_substring_regex(tokens, _UNTRIMMED)).true_count:
            parsed = map(documents.parse, tokens.filter(is_untrimmed).to_pylist())
            trimmed = pa.array([storable(each).strip() for each in parsed], pa.string())
            texts = pc.replace_with_mask(texts, is_untrimmed, trimmed)
        zones = given.zones if isinstance(given.zones, str) else given.zones[records]
        recorded_us = given.recorded_us[records]
        waits_us = given.waits_us[records]
        written = parse_times(texts, zones, self._settings.unit_of(name))
        times_us = written.chosen(recorded_us)
        if tag in self._settings.time_tags:
            counts = are_plausible(times_us, recorded_us)
            is_ambiguous = counts & written.is_ambiguous(recorded_us, waits_us > 0)
            is_stated = ~as_mask(pc.is_in(tokens, pa.array(["null", '""'])))
            count_note(notes, Remark(NoteKind.WRONG_TIME, name), is_stated & ~counts)
        else:
            counts, is_ambiguous = judge_usual(written, recorded_us, waits_us)
        count_note(notes, Remark(NoteKind.MARKED_TIME, name), is_ambiguous)
        return np.where(counts, times_us, MISSING), is_ambiguous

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


def _without_names(
    values: _Tokens, records: np.ndarray, keys: tuple[str, ...], topics: pa.DictionaryArray
) -> tuple[_Tokens, pa.Array]:
    """Remove the values that name the sensors of some records, all of which have these keys.

    Also return the labels of every record in the batch, or null.
    """
    is_own = np.zeros(len(topics), bool)
    is_own[records] = True
    is_candidate = is_own[values.records]
    rows = [np.flatnonzero(is_candidate & as_mask(pc.equal(values.tags, key))) for key in keys]
    columns = [values.tokens.take(each) for each in rows]
    examples, indexes = distinct_rows([topics.indices.take(records), *columns])
    shown = [topics.take(records[examples]).dictionary_decode()]
    shown += [each.take(examples) for each in columns]
    distinct = [
        _labels(topic, keys, *tokens) or None
        for topic, *tokens in zip(*(each.to_pylist() for each in shown), strict=True)
    ]
    labels = pa.array(distinct, pa.string()).take(indexes)
    is_kept = np.ones(len(values.records), bool)
    is_kept[np.array(rows)[:, as_mask(labels.is_valid())]] = False
    return values.where(is_kept), by_row(len(topics), pa.array(records), labels)


@lru_cache(_SENSORS_MAX)
def _labels(topic: str, keys: tuple[str, ...], *tokens: str) -> str:
    return labels_of(topic, dict(zip(keys, map(documents.parse, tokens), strict=True)))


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
