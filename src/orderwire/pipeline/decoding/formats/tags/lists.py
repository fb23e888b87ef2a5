"""Lists of readings that paths describe: those of `--tag-list`, and Kepware's IoT Gateway."""

from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import at, has_members
from orderwire.pipeline.decoding.formats.tags.paths import element, is_name
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage
from orderwire.pipeline.decoding.formats.tags.settings import Keys, TagList
from orderwire.pipeline.decoding.formats.tags.values import GOOD, quality_of

KEPWARE = TagList(
    path=("values",), name=("id",), value=("v",), time=("t",), quality=("q",), good=(*GOOD, "192")
)
"""The standard template. 192 is OPC's code for a good value."""
_ABSENT = object()


def matches(shape: TagList, document: Any) -> bool:
    """Return whether a document has this list, with at least one reading."""
    return any(
        at(item, shape.name, _ABSENT) is not _ABSENT
        and at(item, shape.value, _ABSENT) is not _ABSENT
        for item in _items(at(document, shape.path))
    )


def read(shapes: list[TagList], message: TagMessage, document: Any) -> None:
    """Add the readings of the lists, and the rest of the document by its paths."""
    is_kepware = KEPWARE in shapes
    sent_us = message.time_of("timestamp", document.get("timestamp")) if is_kepware else None
    for shape in shapes:
        if matches(shape, document):  # an earlier one may have taken its list
            _read_list(shape, message, document, sent_us)
            if not shape.path:
                return
    if sent_us is not None and any(each.time_us == sent_us for each in message.readings):
        del document["timestamp"]
    message.add_members("", document, sent_us)


def _read_list(shape: TagList, message: TagMessage, document: Any, sent_us: int | None) -> None:
    time_name = ".".join(shape.time)
    unit = "" if shape is KEPWARE else message.settings.unit_of(time_name)
    items = _items(_take(document, shape.path) if shape.path else document)
    for index, item in enumerate(items):
        if not is_name(at(item, shape.name)):
            message.add(element(".".join(shape.path), index), item, sent_us)
            continue
        name = str(_take(item, shape.name))
        own_us = message.time_of(time_name, at(item, shape.time), unit) if shape.time else None
        if own_us is not None:
            _take(item, shape.time)
        quality = quality_of(_take(item, shape.quality), shape.good) if shape.quality else None
        message.add(name, _take(item, shape.value), own_us or sent_us, quality)
        message.add_members(name, item, own_us or sent_us)


def _items(listed: Any) -> list[Any]:
    """Return the items of a list of readings.

    Some gateways send a single reading without an array around it.
    """
    return listed if type(listed) is list else [listed]


def _take(holder: dict[str, Any], keys: Keys) -> Any:
    """Remove and return a value, and also remove the objects that held nothing else."""
    if len(keys) == 1:
        return holder.pop(keys[0], None)
    if not has_members(holder.get(keys[0])):
        return None
    inner = holder[keys[0]]
    value = _take(inner, keys[1:])
    if not inner:
        del holder[keys[0]]
    return value
