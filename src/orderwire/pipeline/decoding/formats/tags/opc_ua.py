"""OPC UA PubSub's JSON mapping (Part 14), in the encodings of versions 1.04 and 1.05.

A network message holds data set messages, whose `Payload` has the fields. A publisher may leave
out either header. A field is a plain value, a variant with its type, or a data value with a time
and a status. Writers often share a topic and the names of their fields, so a tag names the writer.
A writer's name and id are unique only within its publisher, which either header may state.

Azure's OPC Publisher sends *samples* by default, each with one `Value` of one server's node.
"""

from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import Numeral, has_members, is_objects
from orderwire.pipeline.decoding.formats.tags.paths import is_name
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage
from orderwire.pipeline.decoding.formats.tags.values import quality_of

_WRITERS = ("DataSetWriterName", "DataSetWriterId")
_PUBLISHER = "PublisherId"
_BEFORE_PUBLISHER = "/json/data/"
"""In the specification's topic tree, the next level is the id of the topic's only publisher."""
_STATUSES = ("Status", "StatusCode")
_TIMES = ("SourceTimestamp", "ServerTimestamp")
_DISTINCTIVE = (*_TIMES, "UaType")
"""The members that identify a field without a header."""
_DATA_VALUE = {
    *("Value", "UaType", "Dimensions", "SourcePicoseconds", "ServerPicoseconds"),
    *_STATUSES,
    *_TIMES,
}
_SEVERITIES = ("Good", "Uncertain", "Bad", "Bad")
"""By the two highest bits of a status code."""
_NO_PUBLISHER = ""
_NO_TIME = None
_NO_STATUS = None


def matches(document: Any) -> bool:
    """Return whether a document is a message of either kind, or an array of them."""
    return any(
        _is_network_message(each)
        or _is_data_set(each)
        or _is_sample(each)
        or _is_bare_payload(each)
        for each in _objects(document)
    )


def _objects(value: Any) -> list[dict[str, Any]]:
    if has_members(value):
        return [value]
    return value if is_objects(value) else []


def _is_network_message(members: dict[str, Any]) -> bool:
    if "Messages" not in members or not (listed := _objects(members["Messages"])):
        return False
    has_header = _PUBLISHER in members or {"MessageId", "MessageType"} <= members.keys()
    return has_header or any(map(_is_data_set, listed))


def _is_data_set(members: dict[str, Any]) -> bool:
    has_origin = not members.keys().isdisjoint((*_WRITERS, _PUBLISHER))
    if not has_members(members.get("Payload")):  # a keep-alive has none
        return has_origin and {"MessageType", "SequenceNumber"} <= members.keys()
    return has_origin or _is_bare_payload(members["Payload"])


def _is_sample(members: dict[str, Any]) -> bool:
    if "NodeId" not in members or "Value" not in members:
        return False
    return "EndpointUrl" in members or _is_bare_payload(members)


def _is_bare_payload(members: dict[str, Any]) -> bool:
    return any(
        not each.keys().isdisjoint(_DISTINCTIVE) and each.keys() <= _DATA_VALUE
        for each in members.values()
        if type(each) is dict
    )


def read(topic: str, message: TagMessage, document: Any) -> None:
    """Add each field as `PUBLISHER.WRITER.FIELD`, and the headers' other members by their names."""
    for each in _objects(document):
        publisher = _publisher_of(each, topic)
        if _is_network_message(each):
            for data_set in _objects(each.pop("Messages")):
                _read_data_set(message, publisher or _publisher_of(data_set, topic), data_set)
            message.add_members(publisher, each)
        elif _is_sample(each) and is_name(each["NodeId"]):
            _read_sample(message, each)
        else:
            _read_data_set(message, publisher, each)


def _publisher_of(header: dict[str, Any], topic: str) -> str:
    """Return the id of a header's publisher, unless the topic belongs to that publisher."""
    stated = header.get(_PUBLISHER)
    owner = f"/{topic}".partition(_BEFORE_PUBLISHER)[2].partition("/")[0]
    return str(stated) if is_name(stated) and stated != owner else _NO_PUBLISHER


def _read_sample(message: TagMessage, sample: dict[str, Any]) -> None:
    """Add the readings of a sample from Azure's OPC Publisher.

    Servers of one model have the same node ids, so a tag names the server.
    """
    server = str(sample.pop("EndpointUrl")) if is_name(sample.get("EndpointUrl")) else ""
    node = str(sample.pop("NodeId"))
    sent_us = message.time_of("Timestamp", sample.get("Timestamp"))
    _read_fields(message, server, {node: sample.pop("Value")}, sent_us, _NO_STATUS)
    message.add_members(_tag_of(server, node), sample, sent_us)


def _read_data_set(message: TagMessage, publisher: str, header: dict[str, Any]) -> None:
    has_payload = type(header.get("Payload")) is dict
    if not has_payload and header.keys().isdisjoint(_WRITERS):
        _read_fields(message, publisher, header, _NO_TIME, _NO_STATUS)
        return
    own = next((str(header.pop(key)) for key in _WRITERS if is_name(header.get(key))), "")
    writer = _tag_of(publisher, own) if own else publisher
    sent_us = message.time_of("Timestamp", header.get("Timestamp"))
    if has_payload and header["Payload"]:
        start = len(message.readings)
        _read_fields(message, writer, header.pop("Payload"), sent_us, _take_quality(header))
        if sent_us and any(each.time_us == sent_us for each in message.readings[start:]):
            del header["Timestamp"]
    # A field may have the name of a header's member.
    message.add_members(f"Messages.{writer}" if writer else "Messages", header, sent_us)


def _read_fields(
    message: TagMessage,
    writer: str,
    fields: dict[str, Any],
    sent_us: int | None,
    status: str | None,
) -> None:
    """Add the readings of a writer's fields.

    A bad `status` concerns all fields, unless a bad field explains it.
    """
    is_failure = _is_bad(status) and not any(
        _is_bad(_quality_in(each)) for each in fields.values() if _is_data_value(each)
    )
    failure = status if is_failure else None
    for name, field in fields.items():
        tag = _tag_of(writer, name)
        if not is_name(tag):
            message.add_members(writer, {name: field}, sent_us, status)
        elif _is_data_value(field):
            times = (message.take_time(field, key) for key in _TIMES)
            is_variant = field.keys().isdisjoint((*_TIMES, *_STATUSES))
            quality = status if is_variant else _take_quality(field) or failure
            time_us = next(filter(None, times), sent_us)
            field.pop("UaType", None)
            message.add(tag, _without_type(field.pop("Value", None)), time_us, quality)
            message.add_members(tag, field, time_us)
        else:
            message.add(tag, _without_type(field), sent_us, status)


def _tag_of(writer: str, name: str) -> str:
    return f"{writer}.{name}" if writer else str(name)


def _is_data_value(field: Any) -> bool:
    return has_members(field) and field.keys() <= _DATA_VALUE


def _without_type(value: Any) -> Any:
    return value["Body"] if type(value) is dict and value.keys() == {"Type", "Body"} else value


def _take_quality(holder: dict[str, Any]) -> str | None:
    """Return an object's quality, and remove its status members.

    A good status that has details, such as `GoodClamped`, stays, and so becomes a tag.
    """
    quality = _quality_in(holder)
    for key in holder.keys() & _STATUSES:
        if quality or not _word_of(holder[key]):
            del holder[key]
    return quality


def _quality_in(holder: dict[str, Any]) -> str | None:
    word = next((_word_of(holder[key]) for key in _STATUSES if key in holder), None)
    return None if word is None or word.startswith("Good") else word


def _word_of(status: Any) -> str | None:
    if type(status) is dict and status.keys() <= {"Symbol", "Code"}:
        status = status.get("Symbol") or status.get("Code")
    if type(status) is Numeral and status.isdigit() and float(status) < 2**32:
        code = int(status)
        return f"{_SEVERITIES[code >> 30]} (0x{code:08X})" if code else None
    return quality_of(status)


def _is_bad(quality: str | None) -> bool:
    return quality is not None and quality.startswith("Bad")
