"""Decoded values as JSON."""

import math
from base64 import b64encode
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any

import msgspec


def jsonable(value: Any) -> Any:
    """Convert a decoded value to what strict JSON can hold, following Protobuf's JSON mapping."""
    match value:
        case dict():
            return {_key(name): jsonable(each) for name, each in value.items()}
        case list():
            return [jsonable(each) for each in value]
        case float() if not math.isfinite(value):
            return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
        case bytes():
            return b64encode(value).decode()
        case datetime():
            return msgspec.to_builtins(value)
        case timedelta():
            return f"{Decimal(value // timedelta(microseconds=1)).scaleb(-6).normalize():f}s"
    return value


def json_text(value: Any) -> str:
    """Return a decoded value as compact JSON."""
    return msgspec.json.encode(jsonable(value)).decode()


def _key(name: str | int) -> str:
    return name if isinstance(name, str) else str(name).lower()
