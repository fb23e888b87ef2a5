"""Tables for the console's Tables page."""

import base64
import json
import struct
from contextlib import closing

import pyarrow as pa
from deltalake import write_deltalake
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder

from orderwire.pipeline.decoding.formats.tags.columns import STORED
from orderwire.pipeline.log.kafka_client import CLIENTS

_Z85 = bytes.maketrans(
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~",
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#",
)


def times(milliseconds):
    return pa.array(milliseconds, pa.timestamp("ms", "UTC")).cast(pa.timestamp("us", "UTC"))


CLOCKS = {  # each reading's time and arrival in seconds from now, and which one is the last value
    "eight hours ahead": ([(28_800, -20), (-10, -10)], 1),
    "ahead after a correct one": ([(-20, -20), (28_800, -10)], 0),
    "a future that has passed": ([(-60, -28_860), (-28_000, -28_000)], 1),
    "a second ahead": ([(-20, -20), (1, 0)], 1),
    "a record from the future": ([(-20, -20), (28_800, 28_800)], 0),
    "imported": ([(-20, None), (-10, None), (28_800, None)], 1),
    "backfilled": ([(-20, -20), (-3_600, -10)], 0),
    "always ahead": ([(28_780, -20), (28_790, -10)], 1),
}


def tag_rows(readings):
    """A reading is milliseconds, topic, tag, value, and optionally quality and time of arrival.

    The readings are in the log's order.
    """

    def row(offset, time_ms, topic, tag, value, quality=None, arrival_ms=None):
        values = {{str: "text", bytes: "bytes"}.get(type(value), "number"): value}
        if isinstance(value, bool):
            values = {"number": float(value), "text": json.dumps(value)}
        return {
            "_time": None if time_ms is None else time_ms * 1_000,
            "topic": topic,
            "tag": tag,
            **values,
            "quality": quality,
            "_offset": offset,
            "_timestamp_ms": arrival_ms or time_ms or 10**12,
        }

    rows = [row(offset, *reading) for offset, reading in enumerate(readings)]
    return pa.Table.from_pylist(rows, STORED)


def write_tags(folder, readings, **options):
    """Append one file with these `tag_rows` in reverse, so that its order helps no reader."""
    write_deltalake(folder, tag_rows(readings)[::-1], mode="append", **options)


def ingest_with_a_gap(servers, root, kind="typed"):
    """Ingest seconds 1 to 30 of two robots, but not 11 to 19 of `r1`. Return their topics."""
    with closing(Plant(servers, root, kind)) as plant:
        first, second = (Recorder(plant, name) for name in ("r1", "r2"))
        first.write(*range(1, 11), *range(20, 31))
        second.write(*range(1, 31))
        for robot in (first, second):
            robot.announce(30, 30)
        plant.ingest()
    CLIENTS.sweep(0)
    return [robot.topic if kind == "fleet" else robot.kafka_topic for robot in (first, second)]


def delete_by_vector(folder, rows):
    """Mark rows of a new table's only file as deleted, in an inline deletion vector."""
    log = folder / "_delta_log"
    actions = map(json.loads, (log / f"{0:020}.json").read_text().splitlines())
    (add,) = (action["add"] for action in actions if "add" in action)
    # A magic number, and a portable 64-bit Roaring bitmap with one array container.
    bitmap = struct.pack("<IQI", 1681511377, 1, 0)
    bitmap += struct.pack(f"<IIHHI{len(rows)}H", 12346, 1, 0, len(rows) - 1, 16, *rows)
    vector = {
        "storageType": "i",
        "pathOrInlineDv": base64.b85encode(bitmap, pad=True).translate(_Z85).decode(),
        "sizeInBytes": len(bitmap),
        "cardinality": len(rows),
    }
    features = {"readerFeatures": ["deletionVectors"], "writerFeatures": ["deletionVectors"]}
    statistics = json.dumps(json.loads(add["stats"]) | {"tightBounds": False})
    commit = [
        {"protocol": {"minReaderVersion": 3, "minWriterVersion": 7, **features}},
        {"remove": {"path": add["path"], "dataChange": True}},
        {"add": add | {"deletionVector": vector, "stats": statistics}},
    ]
    (log / f"{1:020}.json").write_text("\n".join(map(json.dumps, commit)))
