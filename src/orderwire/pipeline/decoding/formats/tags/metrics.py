"""The readings of a Sparkplug B message, from the rows of the format `sparkplug`."""

from typing import Any

from orderwire.pipeline.decoding.formats.sparkplug.rows import MetricRows
from orderwire.pipeline.decoding.formats.tags import documents
from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.decoding.formats.tags.paths import WHOLE, is_name
from orderwire.pipeline.decoding.formats.tags.readings import (
    NAMED_READINGS_MAX,
    REPLAYED,
    TagMessage,
)
from orderwire.pipeline.decoding.formats.tags.typed import UNDECODED, as_document
from orderwire.pipeline.decoding.formats.tags.values import quality_of

_VALUES = [
    f"{kind}_value"
    for kind in ("double", "long", "uint64", "boolean", "string", "timestamp", "bytes")
]
_QUALITIES = {"0": "BAD", "500": "STALE"}
"""The specification's words for the property `Quality`, in which 192 is good."""
_COMMAND = "command"
"""The quality of a value that was sent to a device, and is therefore none of its readings."""


def read_metrics(message: TagMessage, decoder: MetricRows, record: dict[str, Any]) -> None:
    """Add a reading per metric.

    Raises:
        ForeignPayloadError: The payload is not Sparkplug's.
        UndecodableError: The message needs a birth that is missing.
    """
    rows, is_complete = decoder.rows_of(record)
    message.readings_max = NAMED_READINGS_MAX
    try:
        for row in rows:
            _add_metric(message, row)
        if not is_complete:
            message.add_whole(UNDECODED, record["value"])
    except LimitError:
        message.readings.clear()
        message.add_whole("", record["value"])
    message.finish()


def _add_metric(message: TagMessage, row: dict[str, Any]) -> None:
    if not is_name(tag := row.get("name", WHOLE)):
        raise LimitError
    others: dict[str, Any] = {
        key: documents.parse(row[key]) for key in ("properties", "metadata") if key in row
    }
    code = quality_of(others.get("properties", {}).pop("Quality", None), ("192", "good"))
    mark = REPLAYED if row.get("is_historical") else None
    quality = _QUALITIES.get(code, code) if code else mark
    if row["message_type"].endswith("CMD"):
        quality = mark = _COMMAND
    time_us = None
    if not _is_will(row):
        stated = as_document(row.get("timestamp"))
        if (time_us := message.time_of("timestamp", stated)) is None:
            others["timestamp"] = stated
            if mark != REPLAYED:  # a historical value is older than its message
                time_us = message.time_of("timestamp", as_document(row.get("payload_timestamp")))
    if "json_value" in row:
        value = documents.parse(row["json_value"])
    else:
        value = as_document(next((row[key] for key in _VALUES if row.get(key) is not None), None))
    message.add_whole(tag, value, time_us, quality)
    message.readings[-1].binary = row.get("bytes_value")  # an array may have both
    message.add_members(tag, {key: each for key, each in others.items() if each}, time_us, mark)


def _is_will(row: dict[str, Any]) -> bool:
    """Return whether a row is from an MQTT will, whose timestamp is the start of its session."""
    kind: str = row["message_type"]
    return kind == "NDEATH" or (kind == "STATE" and not row["boolean_value"])
