"""Lists of samples that each have a usual time field, as a gateway sends its backlog.

`{"log": [{"ts": 1772438400, "v": 1}, {"ts": 1772438460, "v": 2}]}` has two readings of the tag
`log.v`. A list that describes several things keeps its positions, as in `log[0].v`.
"""

from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import is_objects
from orderwire.pipeline.decoding.formats.tags.paths import WHOLE, element, is_name, member
from orderwire.pipeline.decoding.formats.tags.readings import (
    AHEAD_MS_MAX,
    AMBIGUOUS_TIME,
    NAMED_READINGS_MAX,
    TagMessage,
)
from orderwire.pipeline.decoding.formats.tags.sensors import naming_keys, sensor_in
from orderwire.pipeline.decoding.formats.tags.settings import TagSettings
from orderwire.pipeline.decoding.formats.tags.usual_times import (
    LONG_WAIT_US,
    judge_usual,
    usual_fields,
)
from orderwire.pipeline.decoding.time_fields import WrittenTime, parse_time
from orderwire.pipeline.decoding.time_names import folded

Sample = dict[str, Any]
_RECEIVERS = ("rxinfo", "rxmetadata", "rxpk", "gateways", "gws", "hotspots")
"""LoRaWAN's servers list under these names who has received the message, and when."""
_NAMES = (
    *("id", "n", "name", "key", "tag", "tagid", "tagname", "nodeid", "address"),
    *("metric", "variable", "type", "channel", "unit"),
)
"""Samples that differ in one of these are no series."""


def lists_in(document: Any, settings: TagSettings) -> set[str]:
    """Return the paths of the lists that may have samples. Only keys and nesting decide this."""
    if not settings.has_usual_times:
        return set()
    if type(document) is not dict:
        return {""} if _may_be_samples("", document, settings) else set()
    return {
        member("", key)
        for key, value in document.items()
        if type(value) is list and _may_be_samples(member("", key), value, settings)
    }


def _may_be_samples(path: str, value: Any, settings: TagSettings) -> bool:
    return (
        is_objects(value)
        and all(len(each) > 1 and usual_fields(each) for each in value)
        and folded(path) not in _RECEIVERS
        and is_name(path or WHOLE)
        and not any(tag.startswith(f"{path or WHOLE}[") for tag in settings.time_tags)
    )


def read(message: TagMessage, topic: str, document: Any, paths: set[str]) -> None:
    """Add the lists of `lists_in`, and the rest of the document by its paths."""
    if type(document) is list:
        _read_list(message, topic, "", document)
        return
    for key, value in document.items():
        if (path := member("", key)) in paths and is_objects(value):
            _read_list(message, topic, path, value)
        else:
            message.add_members("", {key: value})


def _read_list(message: TagMessage, topic: str, path: str, samples: list[Sample]) -> None:
    stated = [_times_of(message, each) for each in samples]
    instants = [_first_instant(message, each) for each in stated]
    if not all(instants):
        is_old = not message.wait_us and _is_past(message, stated)
        message.add(path, samples, quality=AMBIGUOUS_TIME if is_old else None)
        return
    message.readings_max = NAMED_READINGS_MAX
    time_keys, times_us = zip(*filter(None, instants), strict=True)
    naming, labels = zip(*(sensor_in(topic, each) for each in samples), strict=True)
    rests = [
        {key: value for key, value in sample.items() if key != time_key and key not in keys}
        for sample, time_key, keys in zip(samples, time_keys, naming, strict=True)
    ]
    is_snapshot = len(samples) > 1 and len(set(zip(times_us, labels, strict=True))) == 1
    is_series = not is_snapshot and _have_equal_names(rests)
    for index, rest in enumerate(rests):
        first = len(message.readings)
        own_path = path if is_series else element(path, index)
        message.add_members(own_path, rest or samples[index], times_us[index])
        for reading in message.readings[first:]:
            reading.tag += labels[index]


def _times_of(message: TagMessage, sample: Sample) -> dict[str, WrittenTime]:
    settings = message.settings
    return {
        key: parse_time(sample[key], settings.time_zone, settings.unit_of(key))
        for key in usual_fields(sample)
        if isinstance(sample[key], str)
    }


def _first_instant(message: TagMessage, stated: dict[str, WrittenTime]) -> tuple[str, int] | None:
    for key, written in stated.items():
        if judge_usual(written, message.recorded_us, LONG_WAIT_US)[0]:
            return key, written.first
    return None


def _is_past(message: TagMessage, stated: list[dict[str, WrittenTime]]) -> bool:
    """Return whether a list has a time that is too old for its record, and none in the future."""
    times = [written for each in stated for written in each.values()]
    skew_us = AHEAD_MS_MAX * 1_000
    return all(each.first <= message.recorded_us + skew_us for each in times) and any(
        each.first < message.recorded_us - skew_us
        and any(judge_usual(each, message.recorded_us, 0))
        for each in times
    )


def _have_equal_names(samples: list[Sample]) -> bool:
    keys = {key for each in samples for key in each}
    names = {*naming_keys(keys), *(key for key in keys if folded(key) in _NAMES)}
    members = (pair for each in samples for pair in each.items())
    distinct = {(key, value) for key, value in members if key in names and isinstance(value, str)}
    return len(distinct) == len(dict(distinct))
