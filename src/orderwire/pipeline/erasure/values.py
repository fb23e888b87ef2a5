"""A value from the command line, compared in the type of whatever may hold it."""

import base64
import os
import re
from contextlib import suppress
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.log.arrays import as_mask

_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+([eE][-+]?\d{1,3})?|[eE][-+]\d{1,3})?|NaN|-?Infinity")
"""Text such as `007` or `12e3` is an identifier, and must not select the number of another."""


class ErasedValue:
    """Text, which may also be a number, a boolean, a time or bytes."""

    def __init__(self, text: str) -> None:
        self.text, self.bytes = text, os.fsencode(text)
        self.number = Decimal(text) if _NUMBER.fullmatch(text) else None
        self._boolean = {"true": True, "false": False}.get(text.lower())

    @property
    def integer(self) -> int | None:
        """The number, if it is whole."""
        number = self.number
        if number is None or not number.is_finite() or number != int(number):
            return None
        return int(number)

    def equals(self, parsed: object) -> bool:
        """Compare it with a value of JSON, whose fractions were parsed as `Decimal`."""
        if isinstance(parsed, bool):
            return parsed == self._boolean
        if isinstance(parsed, int | Decimal):
            return parsed == self.number or str(parsed) == self.text
        return parsed == self.text

    def is_in(self, values: pa.Array) -> np.ndarray:
        """Return which values of a type without children equal it."""
        kind = values.type
        if is_bytes(kind) or is_text(kind):
            spellings = [self.bytes]
            if is_bytes(kind):
                with suppress(ValueError):  # JSON has bytes as base64
                    spellings.append(base64.b64decode(self.bytes, validate=True))
            wanted = pa.array(spellings, pa.large_binary())
            return as_mask(pc.is_in(values.cast(wanted.type), wanted))
        if pa.types.is_floating(kind) and self.number is not None:
            with np.errstate(over="ignore"):
                rounded = np.array(float(self.number)).astype(kind.to_pandas_dtype()).item()
            wide = values.cast(pa.float64())
            return as_mask(pc.is_nan(wide) if self.number.is_nan() else pc.equal(wide, rounded))
        with suppress(pa.ArrowException, OverflowError):  # the type cannot hold it
            return as_mask(pc.equal(values, self._scalar(kind)))
        return np.zeros(len(values), bool)

    def _scalar(self, kind: pa.DataType) -> pa.Scalar:
        if pa.types.is_boolean(kind):
            return pa.scalar(self._boolean, kind)
        if pa.types.is_integer(kind):
            return pa.scalar(self.integer, kind)
        if pa.types.is_decimal(kind) and self.number is not None and self.number.is_finite():
            return pa.scalar(f"{self.number:f}").cast(kind)
        if pa.types.is_timestamp(kind):
            with suppress(pa.ArrowInvalid):  # a time without an offset is UTC
                return pa.scalar(self.text).cast(pa.timestamp(kind.unit)).cast(kind)
        if pa.types.is_temporal(kind):
            return pa.scalar(self.text).cast(kind)
        return pa.scalar(None, kind)


def is_text(kind: pa.DataType) -> bool:
    """Return whether this is any of Arrow's types of strings."""
    return kind in (pa.string(), pa.large_string(), pa.string_view())


def is_bytes(kind: pa.DataType) -> bool:
    """Return whether this is any of Arrow's types of bytes."""
    is_variable = kind in (pa.binary(), pa.large_binary(), pa.binary_view())
    return is_variable or bool(pa.types.is_fixed_size_binary(kind))


def variants_as_json(values: pa.Array) -> pa.Array | None:
    """Decode the stored form of Spark's VARIANT. Return None for any other values."""
    kind = values.type
    if not pa.types.is_struct(kind) or sorted(kind.names) != ["metadata", "value"]:
        return None
    if not all(is_bytes(field.type) for field in kind):
        return None
    from pyspark.errors import PySparkException
    from pyspark.sql.types import VariantVal

    try:
        texts = [each and VariantVal(**each).toJson() for each in values.to_pylist()]
    except (PySparkException, ValueError, IndexError, TypeError):
        return None
    return pa.array(texts, pa.large_string())
