"""The limit of a DDS bridge counts topics, not their writers."""

from orderwire.recorder.dds import topic_limit
from orderwire.recorder.dds.endpoints import DdsEndpoint, Profile
from orderwire.recorder.report import Report


def writer(handle, topic):
    return DdsEndpoint(handle, f"{handle:032x}", Profile(topic=topic, type_name="A"), 1, "")


def test_a_topic_that_is_read_gets_further_writers_and_keeps_its_place_until_the_last(monkeypatch):
    monkeypatch.setattr(topic_limit, "TOPICS_MAX", 1)
    limit = topic_limit.TopicLimit(Report())
    assert limit.admit(writer(1, "rt/tf"))
    assert limit.admit(writer(2, "rt/tf"))
    assert not limit.admit(refused := writer(3, "rt/odom"))
    limit.leave(1)
    assert limit.retry() == []
    limit.leave(2)
    assert limit.retry() == [refused]
