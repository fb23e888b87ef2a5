"""ThingsBoard's telemetry: samples of `ts` and `values`, which a gateway lists per device."""

from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import has_members, is_objects
from orderwire.pipeline.decoding.formats.tags.paths import is_name, member
from orderwire.pipeline.decoding.formats.tags.readings import TagMessage

GATEWAY_TOPIC = "v1/gateway/telemetry"
"""Here a sample may lack `ts`, or consist only of its values."""
_DEVICE_TOPICS = ("/v1/devices/me/telemetry", "/v2/t", "/v2/t/j")


def is_device_topic(topic: str) -> bool:
    """Return whether a topic is for a device's own samples, which may lack `ts` too."""
    return f"/{topic}".endswith(_DEVICE_TOPICS)


def matches_device(document: Any, topic: str) -> bool:
    """Return whether a document is one device's sample, or a list of them."""
    if type(document) is dict:
        return _is_timed(document)
    return is_objects(document) and (is_device_topic(topic) or any(map(_is_timed, document)))


def matches_gateway(document: Any, topic: str) -> bool:
    """Return whether a document has samples by the names of their devices."""
    if type(document) is not dict:
        return False
    is_expected = topic.endswith(GATEWAY_TOPIC)
    return any(
        is_objects(samples) and (is_expected or any(map(_is_timed, samples)))
        for samples in document.values()
        if type(samples) is list
    )


def _is_timed(sample: dict[str, Any]) -> bool:
    return "ts" in sample and has_members(sample.get("values"))


def read_device(message: TagMessage, samples: Any, device: str = "") -> None:
    """Add each value under its key."""
    for sample in samples if type(samples) is list else [samples]:
        time_us = message.take_time(sample, "ts")
        if type(sample.get("values")) is dict:
            message.add(device, sample.pop("values"), time_us)
            message.add_members(device, sample, time_us)
        else:
            message.add(device, sample, time_us)


def read_gateway(topic: str, message: TagMessage, document: dict[str, Any]) -> None:
    """Add each value as `DEVICE.KEY`."""
    for device, samples in document.items():
        if is_name(device) and matches_gateway({device: samples}, topic):
            read_device(message, samples, member("", device))
        else:
            message.add_members("", {device: samples})
