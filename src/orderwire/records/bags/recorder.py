"""Writes samples to an MCAP file.

MCAP has no fields for a sample's source, key and headers, so an attachment before each chunk holds
them. CDR topics get ROS 2's names and QoS profiles, which makes the file a ROS 2 bag. Their
definitions are rewritten if other libraries need that, and the channel then keeps the original. If
the process is killed, the file lacks its summary and the messages since the last `flush`.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, BinaryIO

import msgspec

from orderwire.base.extras import optional_imports
from orderwire.records.bags.blocks import DETAILS_TYPE, SampleDetails, encode_details
from orderwire.records.bags.layout import DETAILS_NAME, MIXED_START, ORIGINAL_SCHEMA, QOS, BagError
from orderwire.records.schemas import Schema

CHUNK_BYTES = 1 << 20
CHANNELS_MAX = 65_535
ORDER = "orderwire.order"
"""The key of a channel's metadata that has the order QoS as JSON."""
DURABILITY = "orderwire.durability"
"""The key of a channel's metadata that has `transient-local` where it applies."""
_MESSAGE_BYTES = 31
_OFFERED = """\
- history: 1
  depth: {depth}
  reliability: 1
  durability: {durability}
  deadline: {{sec: 0, nsec: 0}}
  lifespan: {{sec: 0, nsec: 0}}
  liveliness: 1
  liveliness_lease_duration: {{sec: 0, nsec: 0}}
  avoid_ros_namespace_conventions: false"""
"""Keep last, reliable and automatic, as the numbers that every version of rosbag2 reads."""
_LATCHED = _OFFERED.format(depth=1, durability=1)
_VOLATILE = _OFFERED.format(depth=10, durability=2)
_INCLUDE = re.compile(rb'^#include "[^"\n]*"\n', re.MULTILINE)


@lru_cache(1_024)
def without_includes(schema: Schema) -> Schema:
    """Return IDL without the `#include` lines that release 0.7.0 logs, and rosbags refuses."""
    if schema.schema_encoding != "ros2idl":
        return schema
    return msgspec.structs.replace(schema, definition=_INCLUDE.sub(b"", schema.definition))


class McapWriter:
    """Writes channels and messages to an MCAP file.

    Log times increase strictly, so that every MCAP reader keeps the order of `add`.

    Each chunk follows the attachment that describes it, so all complete chunks survive a crash.
    The file has the profile `ros2` until it gets a channel that is not CDR.
    """

    def __init__(self, file: BinaryIO) -> None:
        with optional_imports():
            from mcap.writer import Writer

        create: Any = Writer  # its methods lack annotations
        self._writer = create(file, chunk_size=2**62)  # `flush` ends the chunks
        self._file = file
        self._ros2 = True
        """Whether the file still has the profile `ros2`."""
        self._writer.start("ros2", "orderwire")
        self._writer.flush()
        self._schemas: dict[Schema, int] = {}
        """The id of each schema in the file."""
        self.stored: dict[Schema, Schema] = {}
        """What the file has for each given schema."""
        self._ros2_types: Any = None
        self._trimmers: dict[Schema | None, Callable[[bytes], bytes] | None] = {}
        self._channels: dict[int, Callable[[bytes], bytes] | None] = {}
        """By id, what removes the spare bytes of its payloads."""
        self._details: dict[int, SampleDetails] = {}
        """Those of the buffered messages, by log time, which is unique in the file."""
        self._bytes = 0
        """The approximate size of the buffered messages."""
        self._time_ns = 0
        """The last log time."""

    def add_channel(self, topic: str, schema: Schema | None, metadata: Mapping[str, str]) -> int:
        """Return the id of a new channel. A CDR topic gets its ROS 2 name. Raises BagError."""
        if len(self._channels) == CHANNELS_MAX:
            raise BagError(
                f"an MCAP file holds at most {CHANNELS_MAX} channels; record fewer topics"
            )
        number = 0
        if schema is not None and schema != Schema("", schema.encoding):
            if schema not in self._schemas:
                stored = self.stored[schema] = self._portable(schema)
                self._schemas[schema] = self._writer.register_schema(
                    stored.name, stored.schema_encoding, stored.definition
                )
            number = self._schemas[schema]
            if self.stored[schema] != schema:
                metadata = {**metadata, ORIGINAL_SCHEMA: msgspec.json.encode(schema).decode()}
        encoding = "" if schema is None else schema.encoding
        if encoding == "cdr":
            topic = "/" + topic.removeprefix("/")
            metadata = {QOS: _LATCHED if DURABILITY in metadata else _VOLATILE, **metadata}
        elif self._ros2:
            self._clear_profile()
        channel = int(self._writer.register_channel(topic, encoding, number, dict(metadata)))
        self._channels[channel] = self._trimmers.get(schema)
        return channel

    def _portable(self, schema: Schema) -> Schema:
        if schema.encoding == "cdr" and schema.schema_encoding in ("ros2msg", "ros2idl"):
            with suppress(ModuleNotFoundError):
                from orderwire.records.schemas import ros2_portable  # imports rosbags

                self._ros2_types = self._ros2_types or ros2_portable.PortableTypes()
                self._trimmers[schema] = ros2_portable.trimmer(schema)
                schema = self._ros2_types.schema(schema)
        return schema

    def _clear_profile(self) -> None:
        end = self._file.tell()
        self._ros2 = False
        self._file.seek(0)
        if end == len(MIXED_START):  # there is only the header
            self._writer.start("", "orderwire")
            self._file.flush()
            self._file.truncate()  # last, so that a reader never finds the file empty
        else:
            self._file.write(MIXED_START)
            self._file.seek(end)

    def add(
        self,
        channel: int,
        data: bytes,
        log_ns: int,
        publish_ns: int,
        number: int,
        details: SampleDetails,
    ) -> None:
        """Buffer a message."""
        if trim := self._channels[channel]:
            data = trim(data)
        self._time_ns = time_ns = max(self._time_ns + 1, log_ns)
        self._writer.add_message(channel, time_ns, data, max(0, publish_ns), max(0, number) % 2**32)
        self._details[time_ns] = details
        self._bytes += _MESSAGE_BYTES + len(data) + len(details.key or b"")
        if details.headers:
            self._bytes += sum(len(name) + len(value) for name, value in details.headers.items())
        if self._bytes >= CHUNK_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the buffered messages."""
        if details := self._details:
            self._details = {}
            self._bytes = 0
            first = next(iter(details))
            last = self._time_ns
            self._writer.add_attachment(
                last, first, DETAILS_NAME, DETAILS_TYPE, encode_details(details)
            )
            self._writer.flush()

    def finish(self) -> None:
        """Write the rest, and the summary."""
        self.flush()
        self._writer.finish()
