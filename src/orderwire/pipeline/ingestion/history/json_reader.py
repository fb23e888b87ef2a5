"""The readings of a line of JSON: a payload, a topic with its payload, or a single reading."""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

from orderwire.pipeline.decoding.formats.tags import documents
from orderwire.pipeline.decoding.formats.tags.payloads import named_reader, read_payload
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.values import number_and_text, storable
from orderwire.pipeline.ingestion.history.entries import EntryContext
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.headers import HeaderColumns, time_columns
from orderwire.pipeline.ingestion.history.reader import Row
from orderwire.pipeline.ingestion.history.row_reader import RowReader, Value, text_of
from orderwire.pipeline.ingestion.history.split_times import check_time_is_whole
from orderwire.pipeline.ingestion.history.templates import Lookup

_NO_TOPIC = ""
_NO_RECEIPT_TIME = None
_KEY_SETS_MAX = 1_024
_ROW_KEYS = (
    {"topic", "payload"},
    {"entity_id", "state"},
    *({"tag", name} for name in ("value", "number", "text")),
)
"""An object with all keys of one of these sets is a row. Any other is a device's payload."""


class JsonReader(RowReader):
    """Reads JSON Lines, each line independently of the others."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._columns_of = lru_cache(_KEY_SETS_MAX)(self._find_columns)
        self._time_columns = lru_cache(_KEY_SETS_MAX)(time_columns)
        self._settings_for = lru_cache(_KEY_SETS_MAX)(self._find_settings)

    def read(self, context: EntryContext, text: str) -> list[Row]:
        """See `EntryReader.read`."""
        document = _parsed(text)
        members = document if isinstance(document, dict) else {}
        if not self.options.time_field:
            names = [storable(str(key)) for key in members]
            time = self._time_columns(tuple(names), ())
            check_time_is_whole(names, list(members.values()), time, range(len(names)))
        columns = self._columns_of(tuple(members))
        named = partial(_field, members)
        if columns is None or named_reader(document, _NO_TOPIC, self.settings):
            own = text_of(members.get("topic")) if "topic" not in self.placeholders else ""
            topic = self.topic_of(named, own)
            return self._read_payload(topic, text, document, named, has_topic="topic" in members)
        cells = list(members.values())
        if columns.payload is None or columns.time:
            return self.read_row(columns, cells)
        own = "" if columns.topic is None else text_of(cells[columns.topic])
        topic = self.topic_of(named, own)
        payload = storable(text_of(cells[columns.payload]))
        document = _parsed(payload) if payload.lstrip().startswith("{") else None
        return self._read_payload(topic, payload, document, named, has_topic=False)

    def value_of(self, cell: Any) -> Value:
        """See `RowReader.value_of`."""
        return number_and_text(cell, comma=self.settings.decimal_comma)

    def _read_payload(
        self, topic: str, text: str, document: Any, named: Lookup, *, has_topic: bool
    ) -> list[Row]:
        """Read a payload without a time of receipt, so it must state its own."""
        keys = tuple(document) if isinstance(document, dict) else ()
        settings = self._settings_for(keys, self.times_for(topic))
        if documents.is_objects(document) and not named_reader(document, topic, settings):
            raise LineError("it is an array; put each element on a line with: jq -c '.[]' FILE")
        message = read_payload(topic, text.strip().encode(), settings)
        if has_topic:
            message.readings = [each for each in message.readings if each.tag != "topic"]
        return self.payload_rows(message, topic, _NO_RECEIPT_TIME, named)

    def _find_columns(self, keys: tuple[str, ...]) -> HeaderColumns | None:
        lowered = {key.lower() for key in keys}
        if not any(each <= lowered for each in _ROW_KEYS):
            return None
        names = [storable(str(key)) for key in keys]
        time = time_columns(names, self.options.time_field)
        if not time and "payload" in lowered:  # the option names a field of the payloads
            time = time_columns(names, ())
        return self.assigned(names, time)

    def _find_settings(self, keys: tuple[str, ...], time_of: Callable[..., int]) -> TagSettings:
        fields = self.settings.time_fields
        if not self.options.time_field:
            fields += tuple(keys[at] for at in time_columns(keys, ())[-1:])
        return replace(self.settings, time_fields=fields, time_reader=time_of)


def _parsed(text: str) -> Any:
    try:
        return documents.parse(text)
    except ValueError:
        raise LineError("{} is not one JSON value; correct or remove it", text.strip()) from None


def _field(members: dict[str, Any], name: str) -> str:
    return text_of(documents.at(members, name.split(".")))
