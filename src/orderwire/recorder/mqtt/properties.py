"""Converts MQTT 5 properties to headers, and back."""

import base64
import contextlib
from typing import Any

from orderwire.base import MessageTooLargeError
from orderwire.participant import Sample
from orderwire.recorder.mqtt.names import STRING_BYTES_MAX, is_mqtt_text, is_topic
from orderwire.records.bridged import MQTT
from orderwire.records.records import RESERVED_HEADERS

KEY = "orderwire-key"
"""User property with the sample's key."""
PUBLISHER = "orderwire-bridge"
"""User property with the name of the bridge that published the message."""
TOPIC = MQTT.full_name_header
"""Header with the MQTT name of a topic whose name had to be shortened."""
RETAIN = MQTT.retain_header
"""Header with a message's retain flag, `1` or `0`."""
REPLAY = MQTT.replay_header
"""Header of a retained value that the server has replayed. It travels on as a user property."""
_BINARY = ".base64"
"""Ends the name of a user property whose value is not text."""
_RESPONSE_TOPIC = "mqtt-response-topic"
_TEXT_PROPERTIES = {"mqtt-content-type": "ContentType", _RESPONSE_TOPIC: "ResponseTopic"}
_CORRELATION = "mqtt-correlation-data"


def headers_of(properties: Any) -> dict[str, bytes]:
    """Convert a message's properties. Repeats of the name `a` become `a#2`, `a#3` and so on."""
    found = vars(properties)
    headers: dict[str, bytes] = {}
    counts: dict[str, int] = {}
    for name, text in found.get("UserProperty", ()):
        value = text.encode()
        if name.endswith(_BINARY):
            with contextlib.suppress(ValueError):
                value = base64.b64decode(value, validate=True)
                name = name.removesuffix(_BINARY)
        if name in (*RESERVED_HEADERS, RETAIN):
            name = f"mqtt-{name}"
        unique = name
        while unique in headers:
            counts[name] = counts.get(name, 1) + 1
            unique = f"{name}#{counts[name]}"
        headers[unique] = value
    for header, attribute in _TEXT_PROPERTIES.items():
        if attribute in found:
            headers[header] = found[attribute].encode()
    if "CorrelationData" in found:
        headers[_CORRELATION] = bytes(found["CorrelationData"])
    return headers


def properties_of(sample: Sample, publisher: str) -> dict[str, Any]:
    """Return the attributes of paho's `Properties` for a sample. Raises MessageTooLargeError."""
    headers = {name: value for name, value in sample.headers.items() if name not in (TOPIC, RETAIN)}
    if sample.key is not None:
        headers[KEY] = sample.key
    headers[PUBLISHER] = publisher.encode()
    pairs: list[tuple[str, str]] = []
    properties: dict[str, Any] = {"UserProperty": pairs}
    for name, value in headers.items():
        text = _text(value)
        size = len(value)
        if name == _CORRELATION:
            properties["CorrelationData"] = value
        elif name in _TEXT_PROPERTIES and text and (name != _RESPONSE_TOPIC or is_topic(text)):
            properties[_TEXT_PROPERTIES[name]] = text
        else:
            name = _text(name.encode()) or ascii(name)[1:-1]
            if text is None:
                name = name + _BINARY
                text = base64.b64encode(value).decode()
                size = len(text)
            pairs.append((name, text))
        if (size := max(size, len(name.encode()))) > STRING_BYTES_MAX:
            raise MessageTooLargeError(
                f"the property {name[:40]!r} has {size} bytes, and MQTT allows "
                f"{STRING_BYTES_MAX}; move the data into the payload"
            )
    return properties


def _text(value: bytes) -> str | None:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return text if is_mqtt_text(text) and "\ufeff" not in text else None  # paho refuses a BOM
