"""The readings of a row whose columns have roles. It is a line of CSV, or a flat JSON object."""

import re
from abc import abstractmethod
from base64 import b64decode
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import as_json
from orderwire.pipeline.decoding.formats.tags.paths import WHOLE, member
from orderwire.pipeline.decoding.formats.tags.payloads import read_payload
from orderwire.pipeline.decoding.formats.tags.values import quality_of, storable
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.headers import HeaderColumns, columns_of
from orderwire.pipeline.ingestion.history.reader import EntryReader, Row, checked_name
from orderwire.pipeline.ingestion.history.times import has_date

Value = tuple[float | None, str | None]
"""The columns `number` and `text`."""
_MIDNIGHT = re.compile(r"[T ]0?0:00(:00)?$")
_NEXT_TAG = re.compile(r"(?<!\\),(?=[^,=]++=)")
_EQUALS = re.compile(r"(?<!\\)=|\Z")
_ESCAPE = re.compile(r"\\(?=[ ,=])")
_SINCE_1970 = re.compile(r"\d{10}")


class RowReader(EntryReader):
    """Reads rows, whose columns and cells a subclass finds. An empty cell is None."""

    @abstractmethod
    def value_of(self, cell: Any) -> Value:
        """Convert a cell."""

    def read_row(self, columns: HeaderColumns, cells: Sequence[Any]) -> list[Row]:
        """Return the readings of a row that has a cell for each column."""

        def text(at: int | None) -> str:
            return "" if at is None else text_of(cells[at])

        tag_set = [] if columns.tag_set is None else _tag_set(text(columns.tag_set))
        of_series = dict([("measurement", text(columns.measurement)), *tag_set])

        def named(name: str) -> str:
            own = text(columns.names.index(name)) if name in columns.names else ""
            return own or of_series.get(name, "")

        topic = self.topic_of(named, text(columns.topic), text(columns.device))
        time_of = self.times_for(topic, columns.is_in_utc)
        time_us = time_of(_time_text([text(at) for at in columns.time]))
        if columns.payload is not None:
            is_replayed = named("retain").lower() in ("1", "true")
            payload = text(columns.payload).encode(errors="surrogatepass")
            settings = self.settings
            if self.options.time_field and not settings.zone_for(topic):  # it would assume UTC
                settings = replace(settings, time_reader=self.times_for(topic))
            message = read_payload(topic, payload, settings, time_us, is_replayed=is_replayed)
            return self.payload_rows(message, topic, None if is_replayed else time_us, named)

        tag = WHOLE if columns.tag is None else checked_name(text(columns.tag))
        value_of = self.value_of
        others = [(columns.names[at], cells[at]) for at in columns.others if cells[at] is not None]
        if columns.measurement is not None:
            tags = (*((columns.names[at], text(at)) for at in columns.series if text(at)), *tag_set)
            others += [] if columns.value is None else [(tag, cells[columns.value])]
            fields = [(name, *value_of(cell)) for name, cell in others]
            return self.point_rows((time_us, topic, text(columns.measurement), tags), fields, named)

        names = [name for name, _ in others]
        if columns.tag is not None:
            others = [(member(tag, name), cell) for name, cell in others]
        rows: list[Row] = [
            (time_us, topic, name, *value_of(it), None, None, None) for name, it in others
        ]
        quality = None if columns.quality is None else cells[columns.quality]
        if columns.stored:
            stored = self._stored({name: cells[at] for name, at in columns.stored.items()})
            word = quality_of(quality, ())
            if word and self.options.good_quality:
                word = self._word(quality)
            rows.append((time_us, topic, tag, *stored, word, None))
        elif columns.value is not None:
            if columns.quality is None:
                self.qualities.check_unused((WHOLE, *names))
            value = value_of(cells[columns.value])
            rows.append((time_us, topic, tag, *value, None, self._word(quality), None))
        else:
            return self.completed(rows, names, named)
        return [self.renamed(row, row[2], named) for row in rows] if self.options.tag else rows

    def _word(self, quality: Any) -> str | None:
        word = self.qualities.word_of(text_of(quality))
        return "bad" if word and isinstance(quality, bool) else word

    def assigned(
        self, names: Sequence[str], time: list[int], grouped: Sequence[str] = ()
    ) -> HeaderColumns:
        """Return the roles of the columns according to the header and the options."""
        columns = columns_of(names, time, self.placeholders, grouped)
        in_names = {*self.placeholders, *self.tags.placeholders}
        columns.others = [at for at in columns.others if names[at] not in in_names]
        has_one_value = columns.value is not None or columns.stored
        if self.options.quality_field and has_one_value and columns.measurement is None:
            free = [*columns.others, *([] if columns.quality is None else [columns.quality])]
            columns.quality = next((at for at in free if self.qualities.is_field(names[at])), None)
            columns.others = [at for at in free if at != columns.quality]
        return columns

    def _stored(self, cells: dict[str, Any]) -> tuple[float | None, str | None, bytes | None]:
        """Read the columns `number`, `text` and `bytes` of an exported tag table."""
        number, other = self.value_of(cells.get("number"))
        text = cells.get("text")
        encoded = cells.get("bytes")
        if text is None and number is None:
            text = other
        try:
            binary = None if encoded is None else b64decode(text_of(encoded), validate=True)
        except ValueError:
            raise LineError("the bytes {} are not Base64; correct them", encoded) from None
        return number, None if text is None else storable(text_of(text)), binary


def text_of(cell: Any) -> str:
    """Return a string as it is, and any other value as JSON."""
    if cell is None:
        return ""
    return str(cell) if isinstance(cell, str) else as_json(cell)


def _tag_set(text: str) -> list[tuple[str, str]]:
    """Parse a set of InfluxDB tags, such as `a=1,b=2`, into names and values.

    InfluxDB 1's server escapes it. Its command line does not, and lists absent tags.
    """
    pairs = (_EQUALS.split(each, 1) for each in _NEXT_TAG.split(text))
    return [(_ESCAPE.sub("", key), _ESCAPE.sub("", value)) for key, value in pairs if value]


def _time_text(cells: list[str]) -> str:
    """Join a date and a time of day, unless the latter is complete."""
    if len(cells) < 2:
        return "".join(cells)
    date, clock = cells
    if has_date(clock) or _SINCE_1970.match(clock) or not clock:
        return clock
    return f"{_MIDNIGHT.sub('', date)} {clock}"
