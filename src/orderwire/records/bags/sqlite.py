"""rosbag2's SQLite files. A block is a run of rows: its offset is an id, and its length a count.

Blocks never span two ranges of `RANGE_ROWS` ids, and a range with a corrupt page is skipped as a
whole. The other blocks of a damaged copy therefore equal those of the intact file.
"""

import hashlib
import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from orderwire.records.bags.blocks import BagRecord, reading
from orderwire.records.bags.compression import decompress_message
from orderwire.records.bags.layout import (
    LOOSE_BYTES,
    QOS,
    TYPE_HASH,
    BagChannel,
    Block,
    Definitions,
    Layout,
)
from orderwire.records.schemas import Schema

MAGIC = b"SQLite format 3\0"
RANGE_ROWS = 1_024
ID_MAX = 1 << 40
_ROW_BYTES = 32
_ADVICE = "the .recover command of sqlite3 may save more"


@contextmanager
def _connect(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a bag's database for reading.

    It takes no lock, which would make a recorder fail, unless messages are in a write-ahead log.
    """
    log = Path(f"{path.resolve()}-wal")
    mode = "mode=ro" if log.exists() and log.stat().st_size else "immutable=1"
    with closing(sqlite3.connect(f"{path.resolve().as_uri()}?{mode}", uri=True)) as database:
        database.text_factory = lambda text: text.decode(errors="replace")
        database.execute("PRAGMA writable_schema = ON")  # or SQLite refuses a truncated file
        yield database


def layout_of(path: Path, name: str) -> Layout:
    """Scan the rows without their payloads. Raises BagError."""
    layout = Layout()
    counts = Counter[int]()
    skipped = list[int]()
    with reading(name, "it as a ROS 2 bag"), _connect(path) as database:
        database.execute("BEGIN")
        channels = layout.definitions.channels = _channels(database)
        for rows in _ranges(database, skipped):
            counts.update(row[1] for row in rows)
            layout.blocks += _blocks(rows)
            if not layout.identity:
                layout.identity = hashlib.sha256(repr(rows[0]).encode()).hexdigest()[:32]
        # The pages count their rows, in the index of timestamps and in the table.
        with suppress(sqlite3.DatabaseError):
            (layout.total,) = database.execute("SELECT count(*) FROM messages").fetchone()
        try:
            (count,) = database.execute("SELECT count(*) FROM messages NOT INDEXED").fetchone()
            layout.total = max(layout.total, count)
        except sqlite3.DatabaseError:
            layout.damage = f"{name} has a corrupt table of messages; {_ADVICE}"
    layout.announced = dict(counts)
    layout.counts = layout.announced if counts.keys() <= channels.keys() else None
    if skipped:
        layout.damage = (
            f"{name} is corrupt or truncated, first between the messages {skipped[0]} and "
            f"{skipped[0] + RANGE_ROWS - 1}; {_ADVICE}"
        )
    return layout


def _ranges(database: sqlite3.Connection, skipped: list[int]) -> Iterator[list[Any]]:
    """Yield the rows of each range, and add the first id of each corrupt one to `skipped`."""
    start = 1
    failures = 0
    while start < ID_MAX:
        try:
            query = "SELECT min(id) FROM messages WHERE id >= ?"
            if (first := database.execute(query, (start,)).fetchone()[0]) is None:
                return
            start += max(0, first - start) // RANGE_ROWS * RANGE_ROWS
            rows = _rows(database, "length(data)", start, RANGE_ROWS) if start < ID_MAX else []
            if not rows or not all(type(value) is int for row in rows for value in row):
                raise sqlite3.DatabaseError
        except sqlite3.DatabaseError:
            skipped.append(start)
            failures += 1
        else:
            failures = 0
            yield rows
        start += RANGE_ROWS * (1 + failures**2 // 4_096)  # the last id may be unreadable


def _rows(database: sqlite3.Connection, data: str, first: int, count: int) -> list[Any]:
    end = first + RANGE_ROWS - (first - 1) % RANGE_ROWS
    query = f"SELECT id, topic_id, timestamp, {data} FROM messages WHERE id >= ? AND id < ?"
    return database.execute(f"{query} ORDER BY id LIMIT ?", (first, end, count)).fetchall()


def _blocks(rows: list[Any]) -> Iterator[Block]:
    start = size = 0
    for end, row in enumerate(rows, 1):
        size += _ROW_BYTES + row[3]
        if size >= LOOSE_BYTES or end == len(rows):
            times = [each[2] for each in rows[start:end]]
            yield Block(rows[start][0], end - start, min(times), max(times), size)
            start = end
            size = 0


def read_block(path: Path, name: str, block: Block, definitions: Definitions) -> list[BagRecord]:
    """Return the messages, with their ids as `sequence`, and collect definitions.

    Raises BagError.
    """
    what = f"the {block.length} messages from number {block.offset}"
    with reading(name, what), _connect(path) as database:
        if not definitions.channels:
            definitions.channels = _channels(database)
        rows = _rows(database, "CAST(data AS BLOB)", block.offset, block.length)
        if len(rows) != block.length:
            raise ValueError(f"found {len(rows)}")
        return [
            BagRecord(topic, time_ns, decompress_message(data), time_ns, number)
            for number, topic, time_ns, data in rows
        ]


def _channels(database: sqlite3.Connection) -> dict[int, BagChannel]:
    """Return a bag's channels by id.

    Bags before ROS 2 Foxy have no QoS, and those before Iron no definitions.
    """

    def table(name: str) -> list[dict[str, Any]]:
        cursor = database.execute(f"SELECT * FROM {name}")
        columns = [each[0] for each in cursor.description]
        return [dict(zip(columns, row, strict=True)) for row in cursor]

    def text(value: object) -> str:
        return value.decode(errors="replace") if isinstance(value, bytes) else str(value or "")

    definitions: dict[str, Any] = {}
    if database.execute("PRAGMA table_info(message_definitions)").fetchall():
        for row in table("message_definitions"):
            if (encoding := text(row["encoding"])) in ("ros2msg", "ros2idl"):
                definition = text(row["encoded_message_definition"]).encode()
                definitions[text(row["topic_type"])] = encoding, definition
    database.execute("SELECT id, topic_id, timestamp, data FROM messages LIMIT 0")
    channels = {}
    for row in table("topics"):
        kind = text(row["type"])
        # A service's events are described under the name of the service.
        defined = definitions.get(kind) or definitions.get(kind.removesuffix("_Event"), ())
        schema = Schema(kind, text(row["serialization_format"]), *defined)
        metadata = {QOS: text(row.get(QOS))}
        if type_hash := text(row.get("type_description_hash")):
            metadata[TYPE_HASH] = type_hash
        channels[row["id"]] = BagChannel(text(row["name"]), schema, metadata)
    return channels
