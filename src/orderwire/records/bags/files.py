"""One file in any supported format, and the comparison of what it held with what it announced."""

import shutil
import tempfile
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

from orderwire.records.bags import ros1, sqlite
from orderwire.records.bags.blocks import (
    NO_DETAILS,
    BagRecord,
    SampleDetails,
    block_bytes,
    read_block,
    reading,
)
from orderwire.records.bags.compression import ZSTD_MAGIC, decompress_message, zstd_reader
from orderwire.records.bags.layout import MAGIC, BagError, Block, Definitions, Layout, layout_of

SUFFIXES = (".mcap", ".db3", ".bag", ".bag.active", ".mcap.zstd", ".db3.zstd")
NO_FILES = "{} has no .mcap files, .db3 files or ROS 1 .bag files"
HEAD_BYTES = len(sqlite.MAGIC)
_TOPICS_LISTED_MAX = 5


def is_bag_name(name: str) -> bool:
    """Return whether a folder's file is part of a recording. macOS adds hidden copies."""
    return name.lower().endswith(SUFFIXES) and not name.startswith(".")


def is_bag_content(head: bytes) -> bool:
    """Return whether a file's first `HEAD_BYTES` are those of an MCAP file or a bag."""
    return head.startswith((MAGIC, sqlite.MAGIC, b"#ROSBAG V", ZSTD_MAGIC))


class BagFile:
    """Reads a file by its content, whatever its name. The methods raise BagError.

    A compressed file, and a SQLite file that is not local, is first copied to a temporary folder,
    which lasts as long as this object.
    """

    def __init__(
        self, name: str, compressed: bool = False, remote: Callable[[str], BinaryIO] | None = None
    ) -> None:
        """`compressed`: rosbag2 may have compressed each message. `remote` opens a URL."""
        self.name, self._compressed, self._remote = name, compressed, remote
        self._file: BinaryIO | None = None
        self._copy: Path | None = None

    def close(self) -> None:
        """Close the file until the next read."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _open(self, suffix: str = "") -> BinaryIO:
        name = self.name + suffix
        return self._remote(name) if self._remote else Path(name).open("rb")

    def _opened(self) -> BinaryIO:
        if self._file is None:
            self._file = self._copy.open("rb") if self._copy else self._open()
        return self._file

    @cached_property
    def _prepared(self) -> bytes | BagError:
        """The first bytes of the content. A copy that has failed is not tried again."""
        try:
            with reading(self.name, "the file"):
                head = self._opened().read(HEAD_BYTES)
                if head.startswith(ZSTD_MAGIC) or (self._remote and head == sqlite.MAGIC):
                    self.close()
                    self._make_copy(head.startswith(ZSTD_MAGIC))
                    head = self._opened().read(HEAD_BYTES)
                return head
        except BagError as error:
            return BagError(str(error))

    def _head(self) -> bytes:
        if isinstance(self._prepared, BagError):
            raise BagError(str(self._prepared))
        return self._prepared

    def _make_copy(self, compressed: bool) -> None:
        folder = Path(tempfile.mkdtemp(prefix="orderwire-bag-"))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        with self._open() as source, (folder / "bag").open("wb") as copy:
            shutil.copyfileobj(zstd_reader(source) if compressed else source, copy, 4 << 20)
        with (
            suppress(FileNotFoundError),
            self._open("-wal") as source,
            (folder / "bag-wal").open("wb") as copy,
        ):
            shutil.copyfileobj(source, copy, 4 << 20)
        self._copy = folder / "bag"

    def layout(self, cuts: Mapping[str, Collection[int]] | None = None) -> Layout:
        """Find the blocks. See `layout_of`."""
        head, name = self._head(), self.name
        with reading(name, "the file"):
            if head == sqlite.MAGIC:
                layout = sqlite.layout_of(self._copy or Path(name), name)
            elif head.startswith(ros1.MAGIC):
                layout = ros1.layout_of(self._opened(), name)
            elif head.startswith(b"#ROSBAG V"):
                raise BagError(f"{name} is not a ROS 1 bag of format 2.0; run rosbag fix on it")
            elif not head:
                layout = Layout(cut_at=0)
            elif not head.startswith(MAGIC) and not name.lower().endswith(".mcap"):
                raise BagError(f"{name} is not an MCAP file, a ROS 2 bag or a ROS 1 bag")
            else:
                layout = layout_of(self._opened(), name, cuts)
        layout.copied = self._copy is not None
        if layout.copied and layout.cut_at is not None:  # only finished files are compressed
            layout.damage, layout.cut_at = f"{name} is truncated", None
        return layout

    def read(
        self, block: Block, definitions: Definitions
    ) -> tuple[bytes | None, list[tuple[BagRecord, SampleDetails]]]:
        """Return the stored bytes, or None for SQLite, and the messages. Collect definitions."""
        head, name, stored = self._head(), self.name, None
        with reading(name, f"the block at byte {block.offset}"):
            if head == sqlite.MAGIC:
                records = sqlite.read_block(self._copy or Path(name), name, block, definitions)
            elif head.startswith(ros1.MAGIC):
                stored, records = ros1.read_block(self._opened(), name, block, definitions)
            else:
                stored = block_bytes(self._opened(), name, block)
                messages = read_block(self._opened(), name, block, definitions, stored)
                for record, _ in messages if self._compressed else ():
                    record.data = decompress_message(record.data)
                return stored, messages
        return stored, [(each, NO_DETAILS) for each in records]


def by_topic(layout: Layout, counts: Mapping[int, int]) -> Counter[str]:
    """Add up the counts of each topic's channels."""
    topics = Counter[str]()
    for number, count in counts.items():
        topics[layout.definitions.channel(number).topic] += count
    return topics


def shortfall(announced: Counter[str], total: int, read: Counter[str]) -> str:
    """Describe the announced messages that were not read, if there are any."""
    lacking = announced - read
    total = max(total, announced.total())
    if not (count := max(lacking.total(), total - read.total())):
        return ""
    topics = [f"{n} of {topic}" for topic, n in lacking.most_common(_TOPICS_LISTED_MAX)]
    topics += ["..."] * (len(lacking) > _TOPICS_LISTED_MAX)
    listed = f" ({', '.join(topics)})" if topics else ""
    return f"{count} of the {total} messages that it announces are missing{listed}"


def reconcile(name: str, layout: Layout, read: Mapping[int, int], skipped: list[str]) -> list[str]:
    """Return all problems of a file once it has been read.

    `read` counts messages by channel, and `skipped` has the errors of its blocks.
    """
    problems = [layout.damage, *skipped] if layout.damage else list(skipped)
    if undefined := sorted(read.keys() - layout.definitions.channels.keys()):
        count = sum(read[number] for number in undefined)
        problems.append(f"{name} does not define the topic of {count} messages")
    announced = by_topic(layout, layout.announced)
    if missing := shortfall(announced, layout.total, by_topic(layout, read)):
        problems.append(f"{problems.pop()}; {missing}" if problems else f"{name}: {missing}")
    return problems
