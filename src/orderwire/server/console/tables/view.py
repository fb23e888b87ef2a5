"""What a request of the Tables page may ask for."""

from typing import Annotated, Literal

import msgspec

from orderwire.base import LocalProtocolError

COLUMNS_MAX = 6
DEVICES_MAX = 8
TAGS_MAX = 8
DEVICE_BYTES_MAX = 1_024
TEXT_CHARACTERS_MAX = 100
"""The page shows this much of a text. A download has all of it."""
TIME_MS_MAX = 253_402_300_800_000
"""The end of the year 9999."""
TIME_US_MAX = TIME_MS_MAX * 1_000
REPEATED = ("column", "device", "topic", "tag")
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
    topic: Annotated[tuple[str, ...], msgspec.Meta(max_length=TAGS_MAX)] = ()
    tag: Annotated[tuple[str, ...], msgspec.Meta(max_length=TAGS_MAX)] = ()
    """In a tag table, pairs of a topic and a tag replace the columns and devices."""
    start: _Time = 0
    end: _Time = TIME_MS_MAX
    """Milliseconds since 1970. The end is exclusive."""
    fit: bool = False
    """Whether the charts begin at the first reading, if that is close to the end."""
    q: _Device = ""
    """Text that the listed devices or tags must contain, in any case."""
    page: Annotated[int, msgspec.Meta(ge=0)] = 0
    size: Annotated[int, msgspec.Meta(ge=1, le=1_000)] = 25
    sort: Literal["tag", "-tag", "age_s", "-age_s"] = "tag"
    """Of the list of tags."""
    zone: Annotated[str, msgspec.Meta(max_length=64)] | None = None
    """The time zone of a download. By default, UTC."""

    def __post_init__(self) -> None:
        if self.end <= self.start:
            raise LocalProtocolError("the time range is empty; choose an end after its start")
        if len(self.topic) != len(self.tag):
            raise LocalProtocolError(
                f"the number of topics is {len(self.topic)}, but that of tags is {len(self.tag)}; "
                "give one topic for each tag"
            )

    @property
    def range_us(self) -> tuple[int, int]:
        """The start and the end in microseconds."""
        return self.start * 1_000, self.end * 1_000
