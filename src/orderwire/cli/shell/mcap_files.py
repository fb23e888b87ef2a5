"""Samples to MCAP messages and back, for `record` and `replay`."""

import hashlib
import re
from collections import Counter, defaultdict
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import msgspec

from orderwire.base import parsed
from orderwire.base.extras import optional_imports
from orderwire.messaging.recording import decode_order
from orderwire.participant import Fifo, Order, Sample, Topic, TransientLocal, Volatile
from orderwire.recorder.adapter import is_last_value
from orderwire.records.bags.blocks import SampleDetails
from orderwire.records.bags.layout import QOS, ROBOT, TYPE_HASH, BagChannel, BagError
from orderwire.records.bags.recorder import DURABILITY, ORDER, McapWriter, without_includes
from orderwire.records.bags.transforms import child_frames, is_transforms
from orderwire.records.bridged import published_ns
from orderwire.records.records import TYPE_HASH_HEADER
from orderwire.records.schemas import Schema
from orderwire.records.schemas.type_hashes import is_type_hash
from orderwire.trace.sinks import Closing

DEPTH_MAX = 1_024
SHARED_VALUES = 64
"""Messages kept of a latched topic whose publishers cannot be distinguished."""
_LATCHED = re.compile(r"""durability['"]?: *['"]?(?:1|transient_local)\b""", re.IGNORECASE)
_DEPTH = re.compile(r"""depth['"]?: *(\d{1,20})""")


class _ChannelKey(NamedTuple):
    topic: str
    schema: Schema | None
    order: Order | None
    is_latched: bool
    type_hash: str
    """Of a ROS 2 type without a definition, so that a reader can look for one."""


class McapRecorder(Closing):
    """Writes samples to an MCAP file. It has the interface of `RecordingWriter`."""

    def __init__(
        self, path: Path, order: Order, *, overwrite: bool = True, robot: str | None = None
    ) -> None:
        """Create the file. `robot` is the prefix that was removed from the samples' topics."""
        with optional_imports():
            import mcap  # noqa: F401  # before the file is replaced

        self.samples = self.data_bytes = 0
        self._order = order
        self._robot = robot
        self._channels: dict[_ChannelKey, int] = {}
        self._failure: Exception | None = None
        """The first error of `add`, which `flush` and `close` raise."""
        self._file = path.open("wb" if overwrite else "xb")
        self._writer = McapWriter(self._file)

    def add(self, sample: Sample, order: Order | None = None, *, is_latched: bool = False) -> None:
        """Buffer a sample. A reader only logs a callback's error, so `flush` raises it."""
        if self._failure is not None:
            return
        schema = sample.schema and without_includes(sample.schema)
        is_latched = is_latched or is_last_value(sample)
        key = _ChannelKey(sample.topic, schema, order, is_latched, _undefined_hash(sample))
        headers = dict(sample.headers) if sample.headers else None
        details = SampleDetails(sample.source, sample.key, headers, sample.lifetime_ns)
        publish_ns: int = sample.stamp
        if headers and (bridged_ns := published_ns(headers)):
            details.stamp_ns = sample.stamp
            publish_ns = bridged_ns
        try:
            if (channel := self._channels.get(key)) is None:
                channel = self._channels[key] = self._add_channel(key)
            self._writer.add(
                channel, sample.data, sample.delivered, publish_ns, sample.number, details
            )
        except (BagError, OSError) as error:
            self._failure = error
            return
        self.samples += 1
        self.data_bytes += len(sample.data)

    def _add_channel(self, key: _ChannelKey) -> int:
        metadata = {ORDER: msgspec.json.encode(key.order or self._order).decode()}
        metadata |= {DURABILITY: "transient-local"} if key.is_latched else {}
        metadata |= {ROBOT: self._robot} if self._robot else {}
        metadata |= {TYPE_HASH: key.type_hash} if key.type_hash else {}
        return self._writer.add_channel(key.topic, key.schema, metadata)

    def ros2_warnings(self) -> list[str]:
        """Describe what rosbag2 cannot play. It has one encoding, and one publisher per topic."""
        variants = defaultdict(set)
        others = set()
        undefined = set()
        renamed = {}
        for topic, schema, _, is_latched, _ in self._channels:
            if schema is not None and schema.encoding == "cdr":
                variants[topic].add((schema, is_latched))
                stored = self._writer.stored.get(schema, schema)
                if not stored.schema_encoding:
                    undefined.add(topic)
                elif not schema.name.endswith(stored.name.rpartition("/")[2]):
                    renamed[topic] = stored.name
            else:
                others.add(topic)
        warnings = [
            f"/{topic} has several types, definitions or durabilities, and `ros2 bag play` uses "
            "one for all its messages; save the times before and after a change separately"
            for topic, own in variants.items()
            if len(own) > 1
        ]
        warnings += [
            f"/{topic} has a further version of a type, which the file calls {name}, so `ros2 bag "
            "play` does not know it; save that topic separately"
            for topic, name in renamed.items()
            if len(variants[topic]) == 1
        ]
        if undefined:
            warnings.append(
                f"messages of /{min(undefined)} have no definition, so other programs need their "
                "type's files; give the bridge --types"
            )
        if variants and others:
            warnings.append(
                "`ros2 bag play` refuses this file, as does rosbags, because it also has topics "
                f"without a ROS 2 type, such as {min(others)!r}; leave those out with --exclude"
            )
        return warnings

    def flush(self) -> None:
        """Write the buffered samples."""
        if self._failure is not None:
            raise self._failure
        self._writer.flush()

    def close(self) -> None:
        """Write the buffered samples and the summary."""
        if not self._file.closed:
            with self._file:
                if not isinstance(self._failure, OSError):
                    self._writer.finish()
            if self._failure is not None:
                raise self._failure


def _undefined_hash(sample: Sample) -> str:
    if sample.schema is None or sample.schema.schema_encoding:
        return ""
    advertised = sample.headers.get(TYPE_HASH_HEADER, b"").decode(errors="replace")
    return advertised if is_type_hash(advertised) else ""


def topic_name(recorded: str) -> str:
    """Return a valid name for a recorded topic: `/imu/data` becomes `imu/data`."""
    text = "".join(each if each.isprintable() and each not in " *" else "_" for each in recorded)
    return "/".join(filter(None, text.split("/"))) or "_"


def topic_of(channel: BagChannel, order: Order | None) -> Topic:
    """Return the topic to replay a channel to. Without `order` it keeps the recorded one."""
    if order is None and ORDER in channel.metadata:
        what = f"topic {channel.topic!r} has no valid order QoS"
        order = parsed(decode_order, channel.metadata[ORDER], what, BagError)
    depths = [int(each) for each in _DEPTH.findall(channel.metadata.get(QOS, ""))]
    depth = min(max(1, *depths), DEPTH_MAX) if len(depths) == 1 and not _is_tf(channel) else 1
    durability = TransientLocal(depth) if _latched_publishers(channel) else Volatile()
    name = topic_name(channel.topic)
    return Topic(name, order or Fifo(), durability=durability, schema=channel.schema)


class LastValueKeys:
    """Makes up keys, so that a late reader gets the last value of each publisher of a bag's topic.

    ROS 2 bags do not record which publisher sent a message.
    """

    def __init__(self) -> None:
        self._counts = Counter[str]()

    def key(self, channel: BagChannel, data: bytes) -> bytes | None:
        """Return the key for a message that has none."""
        if not (publishers := _latched_publishers(channel)):
            return None
        if _is_tf(channel):
            if (frames := child_frames(channel.schema, data)) is not None:
                data = repr(frames).encode()
            return hashlib.sha256(data).hexdigest()[:32].encode()
        if publishers > 1:
            self._counts[channel.topic] += 1
            return b"%d" % (self._counts[channel.topic] % SHARED_VALUES)
        return channel.metadata.get("callerid", "").encode()[-256:] or None


def _is_tf(channel: BagChannel) -> bool:
    return is_transforms(channel.schema)


@lru_cache(4_096)
def _latched_publishers(channel: BagChannel) -> int:
    metadata = channel.metadata
    if DURABILITY in metadata or metadata.get("latching") in ("1", "true"):
        return 1
    if offered := metadata.get(QOS, "").strip("[] \n"):
        return len(_LATCHED.findall(offered))
    return int(ORDER not in metadata and _is_tf(channel) and channel.topic.endswith("tf_static"))
