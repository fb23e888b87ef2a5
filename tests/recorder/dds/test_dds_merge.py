"""The merge by source timestamp, and the names of DDS topics and types."""

import importlib.metadata
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orderwire import Schema
from orderwire.recorder.dds import merge as merging
from orderwire.recorder.dds.merge import DelayMerge
from orderwire.recorder.dds.naming import Naming
from orderwire.recorder.dds.receiver import DdsReceiver
from orderwire.recorder.report import Report

DELAY = 10


@given(st.lists(st.tuples(st.integers(0, 60), st.integers(0, 30))))
def test_delay_is_bounded_and_only_samples_overtaken_by_more_than_it_are_late(pairs):
    arrivals = sorted((at, timestamp, index) for index, (at, timestamp) in enumerate(pairs))
    merge, released = DelayMerge(DELAY), []
    for now in range(61 + DELAY):
        for each in arrivals:
            if each[0] == now:
                merge.add(each[1], 1, each, now)
        batch = merge.release(now)
        assert all(now - at <= DELAY for at, _, _ in batch)
        released += batch
    assert sorted(released) == arrivals
    late = [a for n, a in enumerate(released) if any(b[1] > a[1] for b in released[:n])]
    assert merge.late == len(late)
    assert all(any(b[1] > a[1] and a[0] - b[0] > DELAY for b in arrivals) for a in late)


def test_a_full_merge_releases_early(monkeypatch):
    monkeypatch.setattr(merging, "HELD_BYTES_MAX", 100)
    merge = DelayMerge(DELAY)
    for timestamp in range(5):
        merge.add(timestamp, 40, timestamp, 0)
    assert (merge.release(0), merge.release(math.inf)) == ([0, 1, 2], [3, 4])


@pytest.mark.parametrize(
    ("ros", "names"),
    [
        (True, ["imu/data", None, None, None]),
        (False, ["rt/imu/data", "rq/addRequest", "ros_discovery_info", "%/a"]),
    ],
)
def test_ros_shows_only_its_topics(ros, names):
    naming = Naming([], Report(), ros=ros)
    topics = "rt/imu/data", "rq/addRequest", "ros_discovery_info", "/a"
    assert [*map(naming.topic, topics)] == names


def test_of_an_action_only_feedback_and_status_are_topics():
    topics = "rt/go/_action/feedback", "rt/go/_action/status", "rq/go/_action/send_goalRequest"
    names = [*map(Naming([], Report(), ros=True).topic, topics)]
    assert names == ["go/_action/feedback", "go/_action/status", None]


def test_a_cyclonedds_version_with_an_unknown_layout_is_refused(monkeypatch):
    monkeypatch.setattr(importlib.metadata, "version", lambda _: "11.0.2")
    with pytest.raises(OSError, match=r"11\.0\.2 is not supported.*cyclonedds==11\.1\.1"):
        DdsReceiver()


def test_types_come_from_the_store_or_files_or_stay_bytes(tmp_path):
    (tmp_path / "robot").mkdir()
    (tmp_path / "robot/Mode.msg").write_text("uint8 mode\n")
    naming = Naming([tmp_path], Report(), ros=True)
    mode = naming.schema("robot::msg::dds_::Mode_")
    assert mode.decode(b"\0\1\0\0\7") == {"mode": 7}
    assert naming.dds_names("a/b", mode) == ("rt/a/b", "robot::msg::dds_::Mode_")
    assert naming.dds_names("a-b", mode) is None
    assert naming.schema("other::msg::dds_::X_") == Schema("other/msg/X", "cdr")
    assert naming.type_hash("std_msgs::msg::dds_::String_").startswith("RIHS01_df668c740482bbd4")
