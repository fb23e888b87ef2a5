"""Reads a recording or a ROS bag in the order of its log times."""

import heapq
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from orderwire.records.bags.blocks import BagRecord, SampleDetails
from orderwire.records.bags.files import NO_FILES, BagFile, by_topic, reconcile
from orderwire.records.bags.layout import QOS, BagChannel, BagError, Block, Layout
from orderwire.records.bags.recorder import ORDER
from orderwire.records.bags.rosbag2 import METADATA, Manifest, read_manifest
from orderwire.records.schemas import Schema, SchemaError
from orderwire.records.schemas.verification import definition_hash


class BagMessage(NamedTuple):
    """One recorded message."""

    channel: BagChannel
    log_ns: int
    data: bytes
    details: SampleDetails


def cut_notice(name: object, offset: int) -> str:
    """Describe an unfinished file."""
    return f"{name} is unfinished; its messages up to byte {offset} are complete"


def open_bag(path: Path) -> "RosBag":
    """Open an MCAP file, a ROS 1 or ROS 2 bag, or a folder of them. Raises BagError and OSError."""
    return RosBag(path)


def _standard(name: str, type_hash: str) -> Schema | None:
    from orderwire.records.schemas.ros2 import Ros2Types  # imports rosbags

    with suppress(SchemaError):
        return Ros2Types().with_hash(name, type_hash)
    return None


class _Part(NamedTuple):
    file: BagFile
    layout: Layout
    channels: dict[int, BagChannel]
    skipped: dict[str, None]


class McapBag:
    """Plays files of any format. Holds in memory only the blocks whose times overlap.

    Attributes:
        counts: The channels that have messages, and how many.
        notices: Unfinished files, and definitions that were left out.
        damage: The parts that were skipped so far. After the last message, it also has what the
            files announce but lack.
    """

    def __init__(
        self, paths: list[Path], manifest: Manifest | None = None, whole: bool = False
    ) -> None:
        """Read the layout of each file.

        `manifest` describes the files' folder, and `whole` says that they are all of it.
        """
        self._manifest = manifest or Manifest()
        self._whole = whole
        self.counts: dict[BagChannel, int] = {}
        self.notices = [self._manifest.notice] if self._manifest.notice else []
        self.damage: dict[str, None] = {}
        self._parts: list[_Part] = []
        for path in paths:
            if len(paths) == 1 and not path.stat().st_size:
                raise BagError(f"{path} is empty")
            file = BagFile(str(path), self._manifest.compressed)
            try:
                with closing(file):
                    layout = file.layout()
            except BagError as error:
                if len(paths) == 1:
                    raise
                layout = Layout(damage=str(error))
            if layout.cut_at is not None:
                self.notices.append(cut_notice(path, layout.cut_at))
            if layout.damage:
                self.damage[layout.damage] = None
            part = _Part(file, layout, channels={}, skipped={})
            self._parts.append(part)
            counts = layout.counts or Counter(
                message.channel_id
                for block in layout.blocks
                for message, _ in self._read(part, block)
            )
            for number, count in counts.items():
                if count:
                    channel = layout.definitions.channel(number)
                    payloads = islice(self._payloads(part, number), count)
                    part.channels[number] = self._completed(channel, payloads)
                    self.counts[part.channels[number]] = count

    def _completed(self, channel: BagChannel, payloads: Iterator[bytes]) -> BagChannel:
        """Add the QoS from `metadata.yaml`, and the definition of a standard ROS 2 type."""
        schema = channel.schema
        metadata = dict(channel.metadata)
        if offered := self._manifest.qos.get(channel.topic):
            metadata[QOS] = offered
        if schema and channel.type_hash:
            with suppress(ModuleNotFoundError):
                schema = self._verified(schema, channel)
        elif (
            schema and schema.encoding == "cdr" and not schema.definition and ORDER not in metadata
        ):
            with suppress(SchemaError, ModuleNotFoundError):
                from orderwire.records.schemas.ros2 import Ros2Types  # imports rosbags

                schema = Ros2Types().fitting(schema.name, payloads)
        return BagChannel(channel.topic, schema, metadata)

    def _verified(self, stored: Schema, channel: BagChannel) -> Schema:
        """Return the schema that suits the publisher's type hash, or else one without a definition.

        A recorder stores its own host's definition, which may not be the publisher's. A stored
        definition that cannot be hashed is kept unless a standard type has the hash.
        """
        own_hash = definition_hash(stored)
        if own_hash == channel.type_hash:
            return stored
        if standard := _standard(stored.name, channel.type_hash):
            return standard
        if own_hash is None:
            return stored
        self.notices.append(
            f"topic {channel.topic!r} is read without the bag's definition of {stored.name!r}, "
            "because its publisher had another version"
        )
        return Schema(stored.name, stored.encoding)

    def _payloads(self, part: _Part, channel_id: int) -> Iterator[bytes]:
        for block in part.layout.blocks:
            for record, _ in self._read(part, block):
                if record.channel_id == channel_id:
                    yield record.data

    def _read(self, part: _Part, block: Block) -> list[tuple[BagRecord, SampleDetails]]:
        try:
            with closing(part.file):
                return part.file.read(block, part.layout.definitions)[1]
        except BagError as error:
            self.damage[str(error)] = part.skipped[str(error)] = None
            return []

    def messages(self) -> Iterator[BagMessage]:
        """Yield all messages. Those with equal times keep their order in the files."""
        blocks = sorted(
            (block.first_ns, index, block)
            for index, part in enumerate(self._parts)
            for block in part.layout.blocks
        )
        read = [Counter[int]() for _ in self._parts]
        heap: list[tuple[int, int, int, int, BagMessage]] = []
        for first_ns, index, block in blocks:
            while heap and heap[0][0] < first_ns:
                yield heapq.heappop(heap)[-1]
            part = self._parts[index]
            for at, (record, details) in enumerate(self._read(part, block)):
                if (channel := part.channels.get(record.channel_id)) is None:
                    problem = f"{part.file.name}: its summary omits channel {record.channel_id}"
                    self.damage[problem] = None
                    continue
                read[index][record.channel_id] += 1
                message = BagMessage(channel, record.log_time, record.data, details)
                heapq.heappush(heap, (record.log_time, index, block.offset, at, message))
        self._reconcile(read)
        while heap:
            yield heapq.heappop(heap)[-1]

    def _reconcile(self, read: list[Counter[int]]) -> None:
        topics = {}
        for (file, layout, _, skipped), counts in zip(self._parts, read, strict=True):
            for problem in (layout.damage, *skipped):
                self.damage.pop(problem, None)
            self.damage |= dict.fromkeys(reconcile(file.name, layout, counts, list(skipped)))
            topics[Path(file.name).name] = by_topic(layout, counts)
        self.damage |= dict.fromkeys(self._manifest.reconcile(topics, self._whole))


class RosBag(McapBag):
    """Plays a file or a folder, and compares it with the folder's `metadata.yaml`, if any."""

    def __init__(self, path: Path) -> None:
        whole = path.is_dir()
        described = (path if whole else path.parent) / METADATA
        manifest = Manifest()
        if described.is_file():
            manifest = read_manifest(str(described), described.read_bytes())
        paths = [path]
        if whole:
            names = [each.name for each in path.iterdir() if not each.is_dir()]
            if not (paths := [path / name for name in manifest.select(names)]):
                raise BagError(NO_FILES.format(path))
        super().__init__(paths, manifest, whole)
