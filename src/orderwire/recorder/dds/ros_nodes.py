"""Reads `ros_discovery_info`, in which ROS 2 assigns readers and writers to nodes."""

import contextlib
import struct
from collections.abc import Iterator

from orderwire.recorder.dds.cyclone import DdsNode, Local
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.dds.readers import READER_SAMPLES_MAX
from orderwire.recorder.report import Report

TOPIC = "ros_discovery_info"
TYPE_NAME = "rmw_dds_common::msg::dds_::ParticipantEntitiesInfo_"
_GUID_BYTES = 16
_GID_SIZES = (16, 24)
"""A Gid is a GUID. Up to Humble, eight further bytes follow it."""
_WORD_BYTES = 4
_CONSEQUENCE = "`orderwire lake causes` will take a whole process for one node"


class RosNodes:
    """Subscribes once the topic has a writer, so that the reader has that release's type hash."""

    def __init__(self, node: DdsNode, report: Report) -> None:
        self._node, self._report = node, report
        self._reader: Local | None = None

    def notice(self, writer: Profile) -> None:
        """Consider a writer that has appeared."""
        if self._reader is None and (writer.topic, writer.type_name) == (TOPIC, TYPE_NAME):
            try:
                self._reader = self._node.reader(writer, READER_SAMPLES_MAX)
            except OSError as error:
                self._report.warn(f"{error}; {_CONSEQUENCE}")
            else:
                self._node.discovery.add(self._reader.id)

    def take(self) -> Iterator[dict[str, str]]:
        """Yield the `node_names` of each sample that has arrived."""
        if self._reader is None:
            return
        for sample, *_ in self._node.take_labelled(self._reader.id):
            names = node_names(sample)
            if names is None:
                self._report.warn(f"a sample of {TOPIC} has an unknown layout; {_CONSEQUENCE}")
            else:
                yield names


class _Cursor:
    """Reads CDR. Raises ValueError at the end of the data."""

    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0
        is_little_endian = self.take(_WORD_BYTES)[1] & 1
        self._word = struct.Struct("<I" if is_little_endian else ">I")

    def take(self, size: int) -> bytes:
        start, self._at = self._at, self._at + size
        if self._at > len(self._data):
            raise ValueError("the sample is too short")
        return self._data[start : self._at]

    def count(self) -> int:
        self.take(-self._at % _WORD_BYTES)
        return int(self._word.unpack(self.take(_WORD_BYTES))[0])

    def text(self) -> str:
        return self.take(self.count()).removesuffix(b"\0").decode()

    def has_only_padding(self) -> bool:
        return not any(self._data[self._at :])


def node_names(sample: bytes) -> dict[str, str] | None:
    """Return the node of each GUID in a `ParticipantEntitiesInfo`; `None` if it is malformed."""
    for gid_size in _GID_SIZES:
        with contextlib.suppress(ValueError):
            return _parse(_Cursor(sample), gid_size)
    return None


def _parse(cursor: _Cursor, gid_size: int) -> dict[str, str]:
    names = {}
    cursor.take(gid_size)
    for _ in range(cursor.count()):
        namespace = cursor.text()
        name = f"{namespace.rstrip('/')}/{cursor.text()}"
        for _kind in ("readers", "writers"):
            for _ in range(cursor.count()):
                names[cursor.take(gid_size)[:_GUID_BYTES].hex()] = name
    if not cursor.has_only_padding():
        raise ValueError("the sample is too long")
    return names
