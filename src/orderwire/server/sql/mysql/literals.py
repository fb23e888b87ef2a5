"""The values that a statement spells out."""

import math
import re
from contextlib import suppress
from datetime import datetime
from decimal import Decimal

from orderwire.base.zones import zone_named
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.values import NULL, SqlKind, Value, integer, text, unsupported
from orderwire.server.sql.mysql.zones import Zone, timestamp

SCALE_MAX = 30
TIME_US_MAX = (838 * 3_600 + 59 * 60 + 59) * 10**6
_DIGITS_MAX = 38
_MOMENT = re.compile(
    r"(\d{4})-(\d\d?)-(\d\d?)"
    r"(?:[ T](\d\d?):(\d\d?)(?::(\d\d?)(?:\.(\d{1,6}))?(?:Z|([+-](?:0\d|1[0-3]):[0-5]\d))?)?)?",
    re.ASCII,
)
_COMPACT_MOMENT = re.compile(r"\A([1-9]\d{3})(\d\d)(\d\d)(\d\d)(\d\d)(\d\d)\Z", re.ASCII)
_TIME = re.compile(r"(-?)(\d{1,3}):([0-5]\d)(?::([0-5]\d)(?:\.(\d{1,6}))?)?", re.ASCII)


def number(spelled: str) -> Value:
    """Return an integer, a decimal or a double, as the spelling decides. Raises SqlError."""
    if not re.fullmatch(r"-?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", spelled, re.ASCII):
        raise SqlError(f"{spelled[:40]} is not a number")
    if "e" in spelled.lower():
        return double(float(spelled))
    whole, point, fraction = spelled.partition(".")
    if len(whole.lstrip("-0") + fraction) > _DIGITS_MAX or len(fraction) > SCALE_MAX:
        raise unsupported(f"a number with over {_DIGITS_MAX} digits, or {SCALE_MAX} decimals")
    units = int(Decimal(whole + fraction))
    if not point and -(2**63) <= units < 2**63:
        return integer(units)
    if not point and 0 < units < 2**64:
        raise unsupported(f"the unsigned integer {spelled}", "add .0 to make it a decimal")
    sql = f"CAST('{units}' AS HUGEINT)"
    return Value(sql, SqlKind.DECIMAL, len(fraction), is_constant=True, literal=Decimal(spelled))


def double(value: float) -> Value:
    """Return a literal double. Raises SqlError."""
    if not math.isfinite(value):
        raise SqlError("a number exceeds the range of a double")
    return Value(f"CAST('{value!r}' AS DOUBLE)", SqlKind.DOUBLE, is_constant=True, literal=value)


def string(content: str, zone: Zone) -> Value:
    """Return a literal string, which MySQL reads as a date or a time where it needs one."""
    return text(content)._replace(moment=_calendar(content, zone) or _time(content))


def of(value: object, zone: Zone) -> Value:
    """Return the value of a system variable."""
    if value is None:
        return NULL
    return number(str(int(value))) if isinstance(value, int) else string(str(value), zone)


def moment(value: datetime, scale: int) -> Value:
    """Return a literal DATETIME."""
    local = value.replace(tzinfo=None)
    return Value(timestamp(local), SqlKind.DATETIME, scale, is_constant=True, literal=local)


def day(value: datetime) -> Value:
    """Return a literal DATE."""
    midnight = datetime(value.year, value.month, value.day)
    return Value(f"DATE '{value.date()}'", SqlKind.DATE, is_constant=True, literal=midnight)


def _calendar(content: str, zone: Zone) -> Value | None:
    """Read the spellings of ISO 8601. MySQL ignores a Z, and guesses at other spellings."""
    extended = _COMPACT_MOMENT.sub(r"\1-\2-\3 \4:\5:\6", content)
    if not (found := _MOMENT.fullmatch(extended)) or found[8] == "-00:00":
        return None
    fraction = found[7] or ""
    year, month, date, hour, minute, second = (int(each or 0) for each in found.groups()[:6])
    with suppress(ValueError, OverflowError):
        value = datetime(year, month, date, hour, minute, second, int(fraction.ljust(6, "0")))
        if found[8]:
            value = value.replace(tzinfo=zone_named(found[8])).astimezone(zone.rules)
        return moment(value, len(fraction)) if found[4] else day(value)
    return None


def _time(content: str) -> Value | None:
    if not (found := _TIME.fullmatch(content)):
        return None
    sign, hours, minutes, seconds, fraction = found.groups("")
    total_s = int(hours) * 3_600 + int(minutes) * 60 + int(seconds or 0)
    total_us = total_s * 10**6 + int(fraction.ljust(6, "0"))
    if total_us > TIME_US_MAX or (sign and not total_us):
        return None
    sql = f"CAST({sign}{total_us} AS BIGINT)"
    return Value(sql, SqlKind.TIME, len(fraction), is_constant=True)
