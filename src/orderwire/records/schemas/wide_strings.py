"""The layouts of a `wstring` in CDR. Each is a sequence of integers, without a terminator."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np


class SequenceLayout(NamedTuple):
    """The type of the sequence's items, and their conversion, which raises ValueError."""

    unit: str
    to_text: Callable[[Any], str]


def _from_32_bits(units: Any, errors: str = "strict") -> str:
    """Decode a wide string of 32-bit units.

    ROS 2 widens each UTF-16 code unit, while Fast CDR 1 on its own writes code points.
    """
    unpaired: str = units.astype("<u4").tobytes().decode("utf-32-le", "surrogatepass")
    return unpaired.encode("utf-16-le", "surrogatepass").decode("utf-16-le", errors)


def _from_16_bits(units: Any) -> str:
    if not units.all():  # the padding after a string whose length is in bytes
        raise ValueError("a wstring contains a null character")
    return str(units.astype("<u2").tobytes(), "utf-16-le")


ROS = SequenceLayout("uint32", _from_32_bits)
"""rmw_fastrtps and rmw_cyclonedds."""
REPAIRED_ROS = SequenceLayout("uint32", partial(_from_32_bits, errors="replace"))
"""Also reads unpaired surrogates, which a C++ node can write."""
_FAST_CDR_2 = SequenceLayout("uint16", _from_16_bits)
_XTYPES_LITTLE_ENDIAN = SequenceLayout("uint8", lambda units: units.tobytes().decode("utf-16-le"))
_XTYPES_BIG_ENDIAN = SequenceLayout("uint8", lambda units: units.tobytes().decode("utf-16-be"))
"""Cyclone DDS on its own follows XTypes, in which the length counts bytes."""


def layouts(little_endian: bool) -> list[SequenceLayout]:
    """Return the layouts to try. The widest is first, because the others could ignore its end."""
    return [ROS, _FAST_CDR_2, _XTYPES_LITTLE_ENDIAN if little_endian else _XTYPES_BIG_ENDIAN]


def ros_units(text: str) -> Any:
    """Return the sequence that ROS 2 writes."""
    return np.frombuffer(text.encode("utf-16-le"), "<u2").astype(ROS.unit)
