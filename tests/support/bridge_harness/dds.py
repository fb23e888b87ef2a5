"""Helpers for the tests of the DDS bridge."""

import re
import struct

from polling import DEADLINE_S
from view_cluster import until

from orderwire import Fifo, Schema, Topic

STRING = "std_msgs::msg::dds_::String_"
BACKPRESSURE = """
import pathlib
from orderwire import BufferFullError
from orderwire.participant import Writer

def write(*arguments, write=Writer.write, **options):
    if pathlib.Path(__file__).with_name("full").exists():
        raise BufferFullError("full")
    return write(*arguments, **options)

Writer.write = write
from orderwire.recorder.dds import backlog
backlog.BACKLOG_BYTES_MAX = 400_000
"""
"""A `sitecustomize` module: all writers are full while the file `full` exists beside it."""


def cdr(text, order="<"):
    body = struct.pack(f"{order}I", len(text) + 1) + text.encode() + b"\0"
    return bytes([0, order == "<", 0, 0]) + body + bytes(-len(body) % 4)


def texts(reader, count):
    samples = [reader.take(DEADLINE_S) for _ in range(count)]
    return [sample.schema.decode(sample.data)["data"] for sample in samples]


def string_topic(name, **options):
    return Topic(name, Fifo(), schema=Schema.from_ros2("std_msgs/msg/String"), **options)


def matched(writer, count=1):
    until(lambda: writer.get_publication_matched_status().current_count >= count)
    return writer


def total(stopped, what):
    return int(re.search(rf"stopped: .*?(\d+) {what}", stopped.log)[1])


def take(reader, count):
    taken = []

    def enough():
        taken.extend(each for each in reader.take(count + 1) if each.sample_info.valid_data)
        return len(taken) >= count

    until(enough)
    return taken
