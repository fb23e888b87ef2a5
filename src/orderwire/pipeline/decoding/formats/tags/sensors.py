"""Sensors that share a topic, and name themselves in each payload.

The fields that name the sensor become labels of its other tags, as in line protocol:
`{"model": "Nexus-TH", "id": 71, "temperature_C": 21}` has the one tag
`temperature_C{id=71,model=Nexus-TH}`. An `id` alone names no sensor, because it may number the
messages. This module does not import Arrow.
"""

from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Any

from orderwire.pipeline.decoding.formats.tags.paths import with_labels
from orderwire.pipeline.decoding.time_names import folded

_RADIO = ("id", "channel", "model")
"""The fields of rtl_433 and OpenMQTTGateway, the most specific one first."""
_DOMOTICZ = "idx"
_DEVICES = (
    *("sensorid", "deviceid", "deveui", "mac", "meterid", "machineid", "stationid"),
    *("sensor", "device"),
)
"""Many devices with a topic of their own also send these, so they count only on `_SHARED` ones."""
_SHARED = (
    *("events", "event", "sensors", "devices", "meters", "machines", "uplinks", "uplink", "up"),
    *("data", "telemetry", "readings", "measurements", "messages", "gateway"),
)
"""The last levels of topics that several devices tend to share."""
_NAME_CHARACTERS_MAX = 128
_ID_CHARACTERS_MAX = 31
"""A longer `id`, such as a UUID, identifies a message."""
_DISTINCTIVE_CHARACTERS_MIN = 6
"""A shorter name may be part of a topic's level by chance."""
_KEYS_MAX = 16_384
_folded = lru_cache(_KEYS_MAX)(folded)


def naming_keys(keys: Collection[str]) -> list[str]:
    """Return which keys of an object's single values may name a sensor, the most specific first."""
    if "model" in keys and ("id" in keys or "channel" in keys or "mic" in keys):
        return [key for key in _RADIO if key in keys]
    if _DOMOTICZ in keys and "nvalue" in keys:
        return [_DOMOTICZ]
    found = (key for key in keys if _folded(key) in _DEVICES and key.replace("_", "").isalnum())
    return sorted(found, key=lambda key: (_DEVICES.index(_folded(key)), key))


def sensor_in(topic: str, document: Any) -> tuple[list[str], str]:
    """Return the keys that name a document's sensor, and the labels for its tags; or neither."""
    if type(document) is not dict:
        return [], ""
    single = {key for key, value in document.items() if not _has_parts(value)}
    keys = naming_keys(single)
    labels = labels_of(topic, {key: document[key] for key in keys}) if keys else ""
    return keys if labels else [], labels


def labels_of(topic: str, names: Mapping[str, Any]) -> str:
    """Return the labels, given the values of `naming_keys`; "" if the topic is the sensor's own."""
    if not all(_is_name(*each) for each in names.items()):
        return ""
    levels = list(map(_folded, topic.split("/")))
    is_shared = "model" in names or _DOMOTICZ in names or levels[-1] in _SHARED
    if not is_shared or _is_among(_folded(str(next(iter(names.values())))), levels):
        return ""
    return with_labels("", ((key, str(value)) for key, value in names.items()))


def _has_parts(value: Any) -> bool:
    return isinstance(value, dict | list) and bool(value)


def _is_name(key: str, value: Any) -> bool:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        return False
    limit = _ID_CHARACTERS_MAX if key == "id" else _NAME_CHARACTERS_MAX
    return 0 < len(text := str(value)) <= limit and text.isprintable()


def _is_among(name: str, levels: Iterable[str]) -> bool:
    is_distinctive = len(name) >= _DISTINCTIVE_CHARACTERS_MIN
    return bool(name) and any(name in each if is_distinctive else name == each for each in levels)
