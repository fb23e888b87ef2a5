"""MCAP files and ROS bags as other programs write them."""

import sqlite3
import struct
from contextlib import closing

from mcap.writer import CompressionType, IndexType, Writer
from rosbags.rosbag1 import Writer as Ros1Writer

from orderwire import Schema

TEXT = Schema("std_msgs/msg/String", "cdr", "ros2msg", b"string data\n")
UNKNOWN = Schema("my_msgs/msg/Secret", "cdr")
ROS1_TEXT = Schema("std_msgs/String", "ros1", "ros1msg", b"string data\n")
RANGE = Schema("sensor_msgs/msg/Range", "cdr")
HUMBLE_RANGE = b"\0\1\0\0" + struct.pack("<iII3sB4f", 1, 2, 3, b"us", 0, 0.5, 0.0, 4.0, 1.5)
JAZZY_RANGE = HUMBLE_RANGE + struct.pack("<f", 0.25)
"""A `range` of 1.5, to which releases after Humble add a `variance`."""
NO_CRC = {"compression": CompressionType.NONE, "enable_crcs": False}
"""rosbag2's defaults."""
LAYOUTS = {
    "zstd": {},
    "lz4": {"compression": CompressionType.LZ4},
    "uncompressed": {"compression": CompressionType.NONE},
    "unchunked": {"use_chunking": False},
    "no-summary": {
        "index_types": IndexType.NONE,
        "repeat_channels": False,
        "repeat_schemas": False,
        "use_statistics": False,
        "use_summary_offsets": False,
    },
}


def text(number):
    return TEXT.encode({"data": str(number)})


def write_mcap(path, messages, metadata=None, **options):
    """Write (topic, schema, log time, payload) tuples in small chunks."""
    with path.open("wb") as file:
        writer, channels = Writer(file, **{"chunk_size": 300, **options}), {}
        writer.start("ros2")
        for topic, schema, time, payload in messages:
            if (topic, schema) not in channels:
                number = writer.register_schema(
                    schema.name, schema.schema_encoding, schema.definition
                )
                channels[topic, schema] = writer.register_channel(
                    topic, schema.encoding, number, metadata or {}
                )
            writer.add_message(channels[topic, schema], time, payload, time + 1)
        writer.finish()
    return path


def write_db3(path, messages, qos=""):
    """Create or extend a database as ROS 2 Humble writes it, without definitions."""
    with closing(sqlite3.connect(path)) as database, database:
        database.executescript("""
            PRAGMA synchronous = OFF;
            CREATE TABLE IF NOT EXISTS topics(id INTEGER PRIMARY KEY, name TEXT, type TEXT,
                serialization_format TEXT, offered_qos_profiles TEXT);
            CREATE TABLE IF NOT EXISTS messages(id INTEGER PRIMARY KEY, topic_id INTEGER,
                timestamp INTEGER, data BLOB);
            CREATE INDEX IF NOT EXISTS timestamp_idx ON messages (timestamp ASC);
        """)
        topics = dict(database.execute("SELECT name, id FROM topics"))
        for topic, schema, time, payload in messages:
            if topic not in topics:
                row = topic, schema.name, schema.encoding, qos
                added = database.execute("INSERT INTO topics VALUES (NULL, ?, ?, ?, ?)", row)
                topics[topic] = added.lastrowid
            row = topics[topic], time, payload
            database.execute("INSERT INTO messages VALUES (NULL, ?, ?, ?)", row)
    return path


def write_metadata(folder, files, counts, qos="''"):
    topics = "".join(
        f"    - topic_metadata: {{name: {topic}, type: {TEXT.name}, serialization_format: cdr,\n"
        f"        offered_qos_profiles: {qos}}}\n      message_count: {count}\n"
        for topic, count in counts.items()
    )
    (folder / "metadata.yaml").write_text(
        "rosbag2_bagfile_information:\n  version: 5\n"
        f"  storage_identifier: {'sqlite3' if '.db3' in files[0] else 'mcap'}\n"
        "  duration: {nanoseconds: 1}\n  starting_time: {nanoseconds_since_epoch: 1}\n"
        f"  relative_file_paths: {files}\n  message_count: {sum(counts.values())}\n"
        f"  topics_with_message_count:\n{topics}"
    )


def ros1_text(number):
    return struct.pack("<I", len(str(number))) + str(number).encode()


def write_ros1(path, messages, compression=None, **connection):
    writer, connections = Ros1Writer(path), {}
    writer.chunk_threshold = 1_000
    if compression:
        writer.set_compression(Ros1Writer.CompressionFormat[compression])
    with writer:
        for topic, schema, time, payload in messages:
            if topic not in connections:
                name, definition = schema.name.replace("/", "/msg/"), schema.definition.decode()
                connections[topic] = writer.add_connection(
                    topic, name, msgdef=definition, md5sum="0" * 32, **connection
                )
            writer.write(connections[topic], time, payload)
    return path
