"""Telegraf's JSON output, which gets the tags of its line protocol."""

from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import has_members, is_objects
from orderwire.pipeline.decoding.formats.tags.line_protocol import Point, add_point
from orderwire.pipeline.decoding.formats.tags.paths import is_name
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage

_KEYS = {"name", "tags", "fields", "timestamp"}


def matches(document: Any) -> bool:
    """Return whether a document is a metric, or a batch of them."""
    metrics = _metrics(document)
    return is_objects(metrics) and all(
        each.keys() == _KEYS and has_members(each["fields"]) for each in metrics
    )


def read(message: TagMessage, document: dict[str, Any]) -> None:
    """Add a reading per field, or the leaves if the values are not those of metrics."""
    metrics = _metrics(document)
    if not all(map(_is_valid, metrics)):
        message.add("", document)
        return
    for each in metrics:
        tags, fields = list(each["tags"].items()), list(each["fields"].items())
        add_point(message, Point(each["name"], tags, fields, each["timestamp"]))


def _metrics(document: Any) -> Any:
    is_batch = type(document) is dict and document.keys() == {"metrics"}
    return document["metrics"] if is_batch else [document]


def _is_valid(metric: dict[str, Any]) -> bool:
    tags = metric["tags"]
    return type(tags) is dict and all(
        map(is_name, (metric["name"], metric["timestamp"], *tags.values()))
    )
