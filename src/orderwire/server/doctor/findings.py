"""The result of one check."""

from typing import Literal

import msgspec


class Finding(msgspec.Struct, frozen=True):
    """A `note` is neither good nor bad. A `warning` or `problem` always has a remedy."""

    check: str
    status: Literal["ok", "note", "warning", "problem"]
    message: str
    remedy: str = ""
