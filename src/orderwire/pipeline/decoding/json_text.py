"""Writes parsed values as JSON again, with their exact numbers."""

from decimal import Decimal
from functools import partial
from typing import Any

import msgspec


def _encode(encoder: msgspec.json.Encoder, value: Any) -> bytes:
    try:
        return encoder.encode(value)
    except ValueError:  # from version 0.23 on, msgspec refuses NaN and the infinities
        return encoder.encode(_with_literals(value))


def _with_literals(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_literals(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_with_literals(each) for each in value]
    if isinstance(value, Decimal) and not value.is_finite():
        return msgspec.Raw(str(value))
    return value


to_json = partial(_encode, msgspec.json.Encoder(decimal_format="number"))
to_sorted_json = partial(_encode, msgspec.json.Encoder(decimal_format="number", order="sorted"))
