"""Compares a lake with the robots' journal, without any of Orderwire's code.

A message and its row are paired by DDS writer and sequence number. Numbers must have equal values,
and NaN equals NaN.
"""

import json
import os
from collections import Counter, defaultdict
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from deltalake import DeltaTable
from deltalake.exceptions import TableNotFoundError
from pyarrow.fs import FileSelector, FileType, LocalFileSystem, S3FileSystem
from robot_harness.checker import AFTER_NS, BEFORE_NS, DELAY_NS, FAULTS, table_name
from robot_harness.deployment import lake_gaps
from robot_harness.layout import E_STOP

from fleet_harness.messages import Numbers
from fleet_harness.traffic import ROBOTS, feeds

HEALTHY_GAPS = {("kept", "not_requested"), ("unknown", "after_account")}
"""Frames stay on the robots, and nothing is known about the time since the robots have stopped."""
_METADATA = ["_robot", "_topic_name", "_time", "_publisher", "_publisher_sequence"]


class Comparison(NamedTuple):
    """Each field counts messages by table."""

    published: Counter
    rows: Counter
    kept: Counter
    """Camera messages outside an alarm's window, which stay on the robot."""
    refused: Counter
    """Messages that exceed a record, and a revoked robot's after each of its writers' last row."""
    missing: Counter
    repeated: Counter
    wrong: Counter
    unexpected: Counter
    """Rows without a message, such as dead letters, and those that the log had to refuse."""

    def faults(self):
        return {name: dict(getattr(self, name)) for name in FAULTS if getattr(self, name)}


def open_table(path, version=None):
    return DeltaTable(str(path), version, {"allow_http": "true"})


def read_table(path, columns=None, version=None):
    """Return a version's rows, in its schema."""
    table = open_table(path, version)
    schema = pa.schema(table.schema().to_arrow())
    files = [each.removeprefix("s3://") for each in table.file_uris()]
    return pq.read_table(files, schema=schema, columns=columns, filesystem=_file_system(path))


def read_tables(lake):
    entries = _file_system(lake).get_file_info(FileSelector(str(lake).removeprefix("s3://")))
    for name in sorted(each.base_name for each in entries if each.type == FileType.Directory):
        if not name.startswith("_"):
            with suppress(TableNotFoundError):
                yield name, read_table(lake / name)


def _file_system(path):
    is_on_s3 = str(path).startswith("s3://")
    return _s3(os.environ["AWS_ENDPOINT_URL"]) if is_on_s3 else LocalFileSystem()


@cache
def _s3(endpoint):
    return S3FileSystem(endpoint_override=endpoint, region=os.environ["AWS_REGION"])


def alarm_rows(lake):
    """Return the Kafka topic and offset of each alarm, by its time in microseconds."""
    rows = read_table(lake / table_name(E_STOP), ["data", "_time", "_topic", "_offset"])
    alarms = rows.filter(rows["data"])
    times_us = alarms["_time"].cast("int64").to_pylist()
    return dict(zip(times_us, alarms.select(["_topic", "_offset"]).to_pylist(), strict=True))


def as_text(rows):
    """Return all values, in a form that ignores the order of rows and columns and equates NaNs."""
    return sorted(map(repr, rows.select(sorted(rows.column_names)).to_pylist()))


def gaps(lake, robots=ROBOTS):
    """Return what `lake gaps` lists, for a lake that has an account of exactly these robots."""
    done = lake_gaps(lake)
    assert done.stdout, done.stderr
    account = json.loads(done.stdout)
    assert {each["source"] for each in account["coverage"]} == set(robots)
    return account["gaps"]


def gap_kinds(lake, robots=ROBOTS):
    return {(gap["state"], gap["reason"]) for gap in gaps(lake, robots)}


def merge_times_s(path):
    commits = open_table(path).history()
    return [each["timestamp"] / 1_000 for each in commits if each["operation"] == "OPTIMIZE"]


def compare(journal, tables):
    """`tables` yields the name and the rows of each table."""
    by_table = defaultdict(list)
    for feed in feeds(journal):
        by_table[table_name(feed.writer.topic)].append(feed)
    counts = defaultdict(Counter)
    for name, rows in tables:
        counts[name].update(rows=len(rows), unexpected=len(rows))
        fields = [column for column in rows.column_names if not column.startswith("_")]
        for feed in by_table.pop(name, ()):
            counts[name].update(_compare_feed(journal, feed, rows.select(fields + _METADATA)))
    for name, absent in by_table.items():
        for feed in absent:
            counts[name].update(_compare_feed(journal, feed, None))
    by_field = (
        Counter({name: int(counts[name][f]) for name in counts}) for f in Comparison._fields
    )
    return Comparison(*(+each for each in by_field))


def _compare_feed(journal, feed, rows):
    guids = [feed.guid(robot) for robot in feed.robots]
    published = np.array([journal.counts[guid] for guid in guids])
    robots, numbers = feed.between(0, published)
    times_ns = feed.times_ns(robots, numbers)
    copies = np.zeros(len(numbers), int)
    wrong = 0
    if rows is not None:
        rows, messages = _pair(rows, guids, published)
        np.add.at(copies, messages, 1)
        wrong = np.sum(~_are_right(rows, feed, robots[messages], times_ns[messages]))
    is_due = _are_uploaded(journal, feed, robots, times_ns)
    is_refused = np.full(len(numbers), feed.is_refused)
    for robot, revoked_ns in journal.revoked_ns.items():
        is_own = robots == robot
        last = numbers[is_own & (copies > 0) & (times_ns < revoked_ns)].max(initial=0)
        is_refused |= is_own & (numbers > last)
    return {
        "published": len(numbers),
        "kept": np.sum(~is_due & (copies == 0)),
        "refused": np.sum(is_due & is_refused),
        "missing": np.sum(is_due & ~is_refused & (copies == 0)),
        "repeated": np.sum(copies > 1),
        "wrong": wrong,
        "unexpected": -copies[~is_refused].sum(),
    }


def _pair(rows, guids, published):
    """Return the rows of these writers' messages, and the index of each row's message."""
    writers = pc.index_in(rows["_publisher"], pa.array(guids)).fill_null(-1).to_numpy()
    numbers = rows["_publisher_sequence"].fill_null(0).to_numpy()
    is_own = (writers >= 0) & (numbers >= 1) & (numbers <= published[writers])
    messages = (published.cumsum() - published)[writers] + numbers - 1
    return rows.filter(is_own), messages[is_own]


def _are_uploaded(journal, feed, robots, times_ns):
    is_due = np.full(len(robots), not feed.is_kept)
    margin_ns = DELAY_NS + round(journal.late_s * 1e9)
    for alarm in journal.alarms:
        has_begun = feed.writer.is_latched | (times_ns >= alarm.time_ns - BEFORE_NS + margin_ns)
        has_ended = times_ns > alarm.time_ns + max(0, AFTER_NS - margin_ns)
        is_due |= (robots == alarm.robot) & has_begun & ~has_ended
    return is_due


def _are_right(rows, feed, robots, times_ns):
    if not len(rows):
        return np.ones(0, bool)
    fields = rows.drop_columns(_METADATA).to_struct_array().combine_chunks()
    names = [robot + feed.writer.topic for robot in ROBOTS]
    return (
        _match(fields, feed.template.fields, feed.bodies(times_ns))
        & _equal(rows["_robot"], pa.array(ROBOTS).take(robots))
        & _equal(rows["_topic_name"], pa.array(names).take(robots))
        & _equal(rows["_time"].cast(pa.int64()), times_ns // 1_000)
    )


def _equal(values, expected):
    return np.array(pc.equal(values, expected).fill_null(False))


def _match(values, expected, bodies):
    """Return which values are those of the bodies, given their part of `Template.fields`."""
    match expected:
        case None:  # a field of the type's other version
            return np.array(values.is_null())
        case str():
            return _equal(values, expected)
        case dict():
            found = dict(zip(values.type.names, values.flatten(), strict=True))
            parts = [_match(each, expected.get(name), bodies) for name, each in found.items()]
            return np.all(parts, axis=0) & (expected.keys() <= found.keys())
        case Numbers(count=None):
            return _match_numbers(values, expected.read(bodies))
        case Numbers() if pa.types.is_binary(values.type):
            return _equal(values, pa.array(map(bytes, expected.read(bodies)), pa.binary()))
    return _match_lists(values, expected, bodies)


def _match_lists(values, expected, bodies):
    length = expected.count if isinstance(expected, Numbers) else len(expected)
    matches = _equal(pc.list_value_length(values), length)
    values = values.filter(matches)
    bodies = bodies[matches]
    if isinstance(expected, Numbers):
        parts = [_match_numbers(values.flatten(), expected.read(bodies))]
    else:
        parts = [_match(pc.list_element(values, at), expected[at], bodies) for at in range(length)]
    matches[np.flatnonzero(matches)] = np.all(parts, axis=0)
    return matches


def _match_numbers(values, expected):
    found = np.array(values).reshape(expected.shape)
    is_valid = np.array(values.is_valid()).reshape(expected.shape)
    are_nan = (found != found) & (expected != expected)
    return np.all(is_valid & ((found == expected) | are_nan), axis=1)
