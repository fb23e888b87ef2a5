"""Sensor Measurement Lists in JSON (RFC 8428). A base field holds until a record replaces it."""

from decimal import Context
from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import LimitError, Numeral, is_objects
from orderwire.pipeline.decoding.formats.tags.paths import WHOLE, element, is_name
from orderwire.pipeline.decoding.formats.tags.readings import QUEUED, TagMessage
from orderwire.pipeline.decoding.time_fields import SECOND

_VALUES = ("v", "vs", "vb", "vd")
_BASES = ("bn", "bt", "bu", "bv", "bs")
_TYPES = {
    **dict.fromkeys(("bn", "n", "bu"), str),
    **dict.fromkeys(("bt", "bv", "bs"), Numeral),
}
_RELATIVE_S_MAX = 2**28
"""A smaller time counts from now."""
_DECIMALS = Context(60, traps=[])


def matches(document: Any) -> bool:
    """Return whether a document is a pack of records."""
    return (
        is_objects(document)
        and any("n" in each or "bn" in each for each in document)
        and any(map(_has_value, document))
    )


def _has_value(record: dict[str, Any]) -> bool:
    return "s" in record or not record.keys().isdisjoint(_VALUES)


def read(message: TagMessage, pack: list[dict[str, Any]]) -> None:
    """Add each value under its full name, and its unit and sum as `NAME.u` and `NAME.s`.

    One name may have several quantities. Those in another unit than the usual one, which is the
    base unit of records without a name of their own or else the first, are `NAME{u=UNIT}`.
    """
    bases: dict[str, Any] = {}
    usual_units: dict[str, str] = {}
    has_times = any("t" in each or "bt" in each for each in pack)
    for index, record in enumerate(pack):
        if any(type(value) is not _TYPES[key] for key, value in record.items() if key in _TYPES):
            message.add(element("", index), record)
            continue
        for key in record.keys() & _BASES:
            bases[key] = record.pop(key)
            if bases[key] and not is_name(bases[key]):  # each record would repeat it
                raise LimitError
        if "bver" in record:
            message.add("bver", record.pop("bver"))
        if not record:
            continue
        own_name = record.pop("n", "")
        name = bases.get("bn", "") + own_name or WHOLE
        _resolve(record, bases)
        if is_name(unit := record.get("u", "")):
            first_unit = unit if own_name else bases.get("bu") or unit
            if unit != usual_units.setdefault(name, first_unit):
                name += f"{{u={record.pop('u')}}}"
        if not is_name(name):
            raise LimitError
        time_us = _take_time(message, record) if has_times else None
        value_key = next((key for key in _VALUES if key in record), "v")
        if value_key in record or "s" not in record:
            message.add(name, record.pop(value_key, None), time_us)
        message.add_members(name, record, time_us)


def _resolve(record: dict[str, Any], bases: dict[str, Any]) -> None:
    if "bu" in bases:
        record.setdefault("u", bases["bu"])
    if "bt" in bases:
        record.setdefault("t", Numeral("0"))
    for key in ("v", "s", "t"):
        if (base := bases.get(f"b{key}")) and type(record.get(key)) is Numeral:
            terms = map(_DECIMALS.create_decimal, (base, record[key]))
            record[key] = Numeral(_DECIMALS.add(*terms))


def _take_time(message: TagMessage, record: dict[str, Any]) -> int | None:
    stated = record.get("t", Numeral("0"))
    if type(stated) is not Numeral or not abs(float(stated)) < _RELATIVE_S_MAX:
        return message.take_time(record, "t")
    if message.is_replayed or message.recorded_us < _RELATIVE_S_MAX * SECOND:
        return None  # the time of sending is unknown
    moment = message.recorded_us + round(float(stated) * SECOND)
    if (time_us := message.time_of("t", str(moment), "us")) is not None:
        record.pop("t", None)
        if message.wait_us:
            message.marks[time_us] = QUEUED
    return time_us
