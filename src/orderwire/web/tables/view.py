"""What a request of the Tables page may ask for."""

from typing import Annotated

import msgspec

from orderwire.kernel import LocalProtocolError

COLUMNS_MAX = 6
DEVICES_MAX = 8
DEVICE_BYTES_MAX = 1_024
TIME_MS_MAX = 253_402_300_800_000
"""The end of the year 9999."""
REPEATED = ("column", "device")
"""The parameters that a URL may have several times."""

_Time = Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX)]
_Device = Annotated[str, msgspec.Meta(max_length=DEVICE_BYTES_MAX)]


class View(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a table. Its names are looked up in the lake and in the table's schema."""

    lake: str
    table: str
    column: Annotated[tuple[str, ...], msgspec.Meta(max_length=COLUMNS_MAX)] = ()
    by: str | None = None
    """The column that names a row's device. By default, the topic."""
    device: Annotated[tuple[_Device, ...], msgspec.Meta(max_length=DEVICES_MAX)] = ()
    """Without any, the rows of all devices form one series."""
    start: _Time = 0
    end: _Time = TIME_MS_MAX
    """Milliseconds since 1970. The end is exclusive."""
    q: _Device = ""
    """Text that the listed devices must contain, in any case."""

    def __post_init__(self) -> None:
        if self.end <= self.start:
            raise LocalProtocolError("the time range is empty; choose an end after its start")
