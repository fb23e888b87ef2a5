"""Divides one payload into its readings. The result depends on nothing but the arguments."""

import codecs
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any

from orderwire.pipeline.decoding.formats.tags import (
    documents,
    line_protocol,
    lists,
    opc_ua,
    samples,
    senml,
    telegraf,
    thingsboard,
)
from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.decoding.formats.tags.readings import NAMED_READINGS_MAX, TagMessage
from orderwire.pipeline.decoding.formats.tags.sensors import sensor_in
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.usual_times import LONG_WAIT_US
from orderwire.pipeline.decoding.formats.tags.values import bare_value
from orderwire.pipeline.decoding.time_fields import MISSING

DIVIDED_CHARACTERS_MAX = 8_000_000
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f]")
"""Text has no control characters but tabs, line ends, and the escapes of a coloured log."""
_UTF16_OBJECTS = (codecs.BOM_UTF16_LE + b"{\0", codecs.BOM_UTF16_BE + b"\0{")


def read_payload(
    topic: str,
    payload: bytes | None,
    settings: TagSettings,
    recorded_us: int = MISSING,
    *,
    is_replayed: bool = False,
    wait_us: int = 0,
) -> TagMessage:
    """Return at least one reading, whatever the payload. Sparkplug needs `metrics` instead.

    Args:
        topic: As its publisher spelt it.
        payload: None is read like an empty one.
        settings: The user's settings.
        recorded_us: The record's time. It bounds the plausible times, decides a repeated local
            time, and is the origin of SenML's relative times.
        is_replayed: Whether it is a retained value that a server has replayed.
        wait_us: How long it may have waited in a server's queue.
    """
    settings = settings.for_topic(topic)
    wait_us = LONG_WAIT_US if is_replayed else wait_us
    message = TagMessage(settings, recorded_us, wait_us, is_replayed)
    text = _text_of(payload or b"", settings.charset)
    if text is None:
        message.add_whole("", payload)
    else:
        try:
            _read_structure(message, topic, text)
        except (ValueError, LimitError):
            message = TagMessage(settings, recorded_us, wait_us, is_replayed)
        if not message.readings:
            message.add_whole("", bare_value(text))
    message.finish()
    return message


def _text_of(payload: bytes, charset: str) -> str | None:
    """Decode a payload as text, or return None if it is binary.

    UTF-8 comes first, because the devices of one plant differ.
    """
    other = "utf-16" if payload.startswith(_UTF16_OBJECTS) else charset
    for encoding in ("utf-8", other) if other else ("utf-8",):
        try:
            text = _without_terminator(payload.decode(encoding).removeprefix("\ufeff"))
        except UnicodeError:
            continue
        if text.isprintable() or not _CONTROL.search(text) or _is_object(text):
            return text
    return None


def _without_terminator(text: str) -> str:
    """Remove trailing NUL characters: all of them after JSON, and otherwise one.

    Firmware in C may send a string's terminator, or a whole buffer with JSON at its start.
    """
    if not text.endswith("\0"):
        return text
    bare = text.rstrip("\0")
    is_json = bare.startswith(("{", "[")) and bare.rstrip().endswith(("}", "]"))
    return bare if is_json else text[:-1] or text


def _is_object(text: str) -> bool:
    """Return whether a text is a non-empty JSON object, even one with control characters.

    A PLC may leave them in a string without escaping them.
    """
    with suppress(ValueError):
        return text.startswith("{") and bool(documents.parse(text))
    return False


def _read_structure(message: TagMessage, topic: str, text: str) -> None:
    """Add the readings of JSON or line protocol. Raises ValueError and LimitError."""
    if len(text) > DIVIDED_CHARACTERS_MAX:
        raise LimitError
    if text.lstrip().startswith(("{", "[", '"')):
        document = documents.parse(text)
        if read := named_reader(document, topic, message.settings):
            message.readings_max = NAMED_READINGS_MAX
            read(message, document)
        else:
            _read_leaves(message, topic, document, text)
    elif "=" in text:
        message.readings_max = NAMED_READINGS_MAX
        line_protocol.read(message, text)
    message.check_expansion(text)


def _read_leaves(message: TagMessage, topic: str, document: Any, text: str) -> None:
    keys, labels = sensor_in(topic, document)
    if len(keys) == len(document):  # the names are its only readings
        keys, labels = [], ""
    for key in keys:
        del document[key]
    try:
        if paths := samples.lists_in(document, message.settings):
            samples.read(message, topic, document, paths)
        else:
            message.add("", document)
        message.labels = labels
    except LimitError:
        message.readings.clear()
        message.add_whole("", text, _time_of_whole(message, document))


def _time_of_whole(message: TagMessage, document: Any) -> int | None:
    settings = message.settings
    named = (
        message.time_of(name, documents.at(document, name.split(".")), settings.unit_of(name))
        for name in settings.time_fields
    )
    usual = (
        message.usual_time_of(key, document[key])
        for key in settings.usual_times(document if type(document) is dict else ())
        if isinstance(document[key], str)
    )
    return next(filter(None, chain(named, usual)), None)


def named_reader(
    document: Any, topic: str, settings: TagSettings
) -> Callable[[TagMessage, Any], None] | None:
    """Return the reader of a document that names its readings. It takes the document apart.

    Only keys and nesting may decide this, because `bulk` replaces each leaf with 0.
    """
    known = (*settings.lists, lists.KEPWARE)
    if shapes := [each for each in known if lists.matches(each, document)]:
        return partial(lists.read, shapes)
    if opc_ua.matches(document):
        return partial(opc_ua.read, topic)
    if senml.matches(document):
        return senml.read
    if telegraf.matches(document):
        return telegraf.read
    if thingsboard.matches_device(document, topic):
        return thingsboard.read_device
    if thingsboard.matches_gateway(document, topic):
        return partial(thingsboard.read_gateway, topic)
    return None
