"""The executors' tasks for bags. Each chunk is read once, and staged by channel for the tables."""

import hashlib
import struct
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.names import topic_name
from orderwire.base.tabular.locations import Location, locate, open_input, open_output
from orderwire.pipeline.decoding.kinds import FILE_COLUMNS, NAME_COLUMNS
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.journal.bag_positions import INDEX_BITS, Expected
from orderwire.pipeline.storage.lake_files import check_shared
from orderwire.pipeline.storage.parts import READ_ROWS, dataset
from orderwire.records.bags.blocks import BagRecord, SampleDetails
from orderwire.records.bags.files import BagFile
from orderwire.records.bags.layout import BagError, Block, Definitions, Layout
from orderwire.records.records import SCHEMA_HEADER, TYPE_HASH_HEADER

_TIME_MAX = 2**63 - 1
_ROW = struct.Struct("<qqQQ")
_STAGED = pa.schema(
    [
        ("block", pa.int64()),
        ("offset", pa.int64()),
        ("log_ns", pa.int64()),
        ("publish_ns", pa.int64()),
        ("source", pa.string()),
        ("key", pa.binary()),
        ("headers", pa.map_(pa.string(), pa.binary())),
        ("value", pa.binary()),
    ]
)
LISTED = pa.schema([("key", pa.string()), ("offset", pa.int64())])
"""A staged list of messages. The key is the path of their bag, or the digest of their block."""
_ROWS = pa.schema([*RECORD, *FILE_COLUMNS, ("_source", pa.string()), ("_stamp_ns", pa.int64())])


def _bag_file(path: Location, compressed: bool = False) -> BagFile:
    remote = None if isinstance(path, Path) else lambda url: open_input(locate(url))
    return BagFile(str(path), compressed, remote)


def survey(cuts: Mapping[str, Collection[int]], path: Location) -> Layout:
    """Find a file's blocks. A file that cannot be read has none, and its `damage` says why."""
    with closing(_bag_file(path)) as file:
        try:
            return file.layout(cuts)
        except BagError as error:
            return Layout(damage=str(error))


class BagShare(NamedTuple):
    """The blocks of one file that one task reads."""

    path: Location
    identity: str
    blocks: tuple[Block, ...]
    defined: bool
    """Whether the summary has all definitions, so that the task need not report any."""
    folder: Location
    """Where the task stages one Arrow file per channel."""
    compressed: bool = False
    """Whether rosbag2 may have compressed each message."""


@dataclass
class DividedShare:
    """A task's report on the messages that it has staged from one share."""

    definitions: Definitions = field(default_factory=Definitions)
    digests: dict[int, str] = field(default_factory=dict)
    """By block offset."""
    channels: dict[int, dict[int, tuple[int, int]]] = field(default_factory=dict)
    """Channel → block offset → messages and their bytes."""
    damage: list[str] = field(default_factory=list)
    counts: Counter[int] = field(default_factory=Counter)
    """The messages read by channel, including those that the tables already hold."""
    planned: dict[tuple[int, str], Expected] = field(default_factory=dict)
    """By channel and digest, the messages of the blocks that an earlier plan has."""
    contents: dict[tuple[int, str], Expected] = field(default_factory=dict)
    """The same for all blocks."""


def divide_all(finished: Any, planned: Any, shares: Sequence[BagShare]) -> list[DividedShare]:
    """Stage the messages of some shares of one file, except those that the tables hold.

    `finished` and `planned` are broadcasts of the ledger's sets.
    """
    with closing(_bag_file(shares[0].path, shares[0].compressed)) as file:
        return [_divide(file, share, finished.value, planned.value) for share in shares]


def _divide(file: BagFile, share: BagShare, finished: set[str], planned: set[str]) -> DividedShare:
    if isinstance(share.folder, Path):
        check_shared(share.folder.parent)
        share.folder.mkdir(exist_ok=True)
    report = DividedShare()
    definitions = Definitions()
    rows: dict[int, list[tuple[Any, ...]]] = defaultdict(list)
    for block in share.blocks:
        try:
            stored, messages = file.read(block, definitions)
            if len(messages) >> INDEX_BITS:
                raise BagError(
                    f"{file.name}: the chunk at byte {block.offset} has {len(messages)} messages, "
                    f"at most {2**INDEX_BITS - 1}; rewrite the file with smaller chunks"
                )
        except BagError as error:
            report.damage.append(str(error))
            continue
        report.counts.update(each.channel_id for each, _ in messages)
        if stored is None:
            parts = list(_runs(share.identity, messages, definitions, planned))
        else:
            content = hashlib.sha256(f"{share.identity} {block.offset} ".encode())
            content.update(stored)
            parts = [(block.offset, content.hexdigest()[:32], messages)]
        for offset, digest, part in parts:
            report.digests[offset] = digest
            report.contents |= (expected := _expected(share.identity, offset, digest, part))
            if digest in planned:
                report.planned |= expected
            new = [] if digest in finished else part
            for at, (each, more) in enumerate(new, offset << INDEX_BITS):
                stamp_ns = more.stamp_ns or each.publish_time
                times = min(each.log_time, _TIME_MAX), min(stamp_ns, _TIME_MAX)
                pairs = list(more.headers.items()) if more.headers else None
                rows[each.channel_id].append(
                    (offset, at, *times, more.source, more.key, pairs, each.data)
                )
    if not share.defined:
        report.definitions = definitions
    options = pa.ipc.IpcWriteOptions(compression="lz4")
    for channel, listed in rows.items():
        table = pa.table(list(map(list, zip(*listed, strict=True))), _STAGED)
        sizes = pa.table({"block": table["block"], "size": pc.binary_length(table["value"])})
        totals = sizes.group_by("block").aggregate([("size", "count"), ("size", "sum")]).to_pylist()
        report.channels[channel] = {t["block"]: (t["size_count"], t["size_sum"]) for t in totals}
        with (
            open_output(share.folder / f"{channel}.arrow") as output,
            pa.ipc.new_stream(output, _STAGED, options=options) as writer,
        ):
            writer.write_table(table, READ_ROWS)
    return report


def _partition(identity: str) -> int:
    return int(identity[:8], 16) >> 1


def _expected(
    identity: str, offset: int, digest: str, messages: list[tuple[BagRecord, SampleDetails]]
) -> dict[tuple[int, str], Expected]:
    times = defaultdict(list)
    for each, _ in messages:
        times[each.channel_id].append(min(each.log_time, _TIME_MAX))
    block = _partition(identity), offset
    return {
        (channel, digest): Expected(block, len(own), min(own), max(own))
        for channel, own in times.items()
    }


def _runs(
    identity: str,
    messages: list[tuple[BagRecord, SampleDetails]],
    definitions: Definitions,
    planned: set[str],
) -> Iterator[tuple[int, str, list[tuple[BagRecord, SampleDetails]]]]:
    """Yield the first id, digest and messages of each part of a block of SQLite rows.

    If the file has grown, an earlier plan has a part of the block, which must end there again.
    """
    while messages:
        content = hashlib.sha256(identity.encode())
        known = None
        for count, (each, _) in enumerate(messages, 1):
            topic = definitions.channel(each.channel_id).topic.encode()
            content.update(_ROW.pack(each.sequence, each.log_time, len(topic), len(each.data)))
            content.update(topic)
            content.update(each.data)
            if (digest := content.hexdigest()[:32]) in planned:
                known = count, digest
        count, digest = known or (len(messages), digest)
        yield messages[0][0].sequence, digest, messages[:count]
        messages = messages[count:]


class Present(NamedTuple):
    """Messages that a table has already: the entries under `key` in some `LISTED` files."""

    files: tuple[str, ...]
    key: str


class BagPiece(NamedTuple):
    """The messages of one channel in some blocks of one share."""

    staged: Location
    blocks: tuple[int, ...]
    path: str
    identity: str
    topic: str
    schema_header: bytes
    robot: str | None = None
    present: tuple[Present, ...] = ()
    """The messages to leave out."""
    type_hash: str = ""


@dataclass(frozen=True)
class StagedPieces:
    """The pieces that one task decodes."""

    pieces: tuple[BagPiece, ...]
    size_bytes: int = 0

    def without(self, files: tuple[str, ...]) -> "StagedPieces":
        """Leave out further messages, which these files list by the path of their bag."""
        pieces = (
            piece._replace(present=(*piece.present, Present(files, piece.path)))
            for piece in self.pieces
        )
        return StagedPieces(tuple(pieces), self.size_bytes)

    def records(self) -> Iterator[pa.RecordBatch]:
        """See `Stored.records`."""
        for piece in self.pieces:
            present = _present_offsets(piece)
            with open_input(piece.staged) as file:
                for batch in pa.ipc.open_stream(file):
                    wanted = pc.is_in(batch["block"], pa.array(piece.blocks, pa.int64()))
                    wanted = pc.and_not(wanted, pc.is_in(batch["offset"], present))
                    if len(kept := batch.filter(wanted)):
                        yield _records(kept, piece)


def _present_offsets(piece: BagPiece) -> pa.ChunkedArray:
    chunks = []
    for files, key in piece.present:
        wanted = pc.field("key") == key
        wanted &= pc.field("offset") >= min(piece.blocks) << INDEX_BITS
        wanted &= pc.field("offset") < (max(piece.blocks) + 1) << INDEX_BITS
        chunks += dataset(files, LISTED).to_table(["offset"], filter=wanted)["offset"].chunks
    return pa.chunked_array(chunks, pa.int64())


def full_name(robot: str, topic: str) -> str:
    """Return the name that a robot's bridge gives a topic."""
    return f"{robot}/{topic_name(topic.removeprefix('/'))}"


def _records(batch: pa.RecordBatch, piece: BagPiece) -> pa.RecordBatch:
    def repeated(name: str, value: object) -> pa.Array:
        return pa.repeat(pa.scalar(value, _ROWS.field(name).type), len(batch))

    named = {SCHEMA_HEADER: piece.schema_header}
    if piece.type_hash:
        named[TYPE_HASH_HEADER] = piece.type_hash.encode()
    if batch["headers"].null_count == len(batch):
        headers = repeated("headers", [*named.items()])
    else:
        own = batch["headers"].to_pylist()
        headers = pa.array(
            [[*named.items(), *(it for it in each or () if it[0] not in named)] for each in own],
            _ROWS.field("headers").type,
        )
    columns = {
        "topic": repeated("topic", piece.topic),
        "partition": repeated("partition", _partition(piece.identity)),
        "offset": batch["offset"],
        "timestamp_ms": pc.divide(batch["log_ns"], 1_000_000),
        "key": batch["key"],
        "headers": headers,
        "value": batch["value"],
        "_mcap_file": repeated("_mcap_file", piece.path),
        "_log_time_ns": batch["log_ns"],
        "_source": batch["source"],
        "_stamp_ns": batch["publish_ns"],
    }
    records = pa.record_batch([columns[name] for name in _ROWS.names], schema=_ROWS)
    if piece.robot is not None:
        name = full_name(piece.robot, piece.topic)
        for column, value in zip(NAME_COLUMNS, (name, piece.robot), strict=True):
            records = records.append_column(column, pa.repeat(value, len(batch)))
    return records
