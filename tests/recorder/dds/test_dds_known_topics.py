"""The topics to which a bridge subscribes ahead survive a restart, and are limited."""

import pytest
from polling import NEVER_S
from view_cluster import until

from orderwire.recorder.dds import known_topics, readers
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.dds.known_topics import FILE, TOPICS_MAX, KnownTopics
from orderwire.recorder.report import Report

VERSION_1 = (
    '{"version":1,"topics":[{"topic":"rt/a","type_name":"A","keyed":false,"reliable":true,'
    '"durable":true,"exclusive":false,"partitions":[],"xcdr2":false,"type_hash":""}],'
    '"crc32":1262857577}'
)


def opened(folder):
    known = KnownTopics(Report())
    known.open(folder)
    return known


def profile(name, **qos):
    return Profile(topic=f"rt/{name}", type_name="A", **qos)


def test_the_most_recent_topics_are_saved(tmp_path):
    known = opened(tmp_path)
    for number in range(10 * TOPICS_MAX):
        known.add(profile(number))
        known.add(profile("frequent", type_hash=str(number)))
    known.save()
    until((tmp_path / FILE).exists)
    *others, last = opened(tmp_path).profiles
    assert others == [profile(each) for each in range(9 * TOPICS_MAX + 1, 10 * TOPICS_MAX)]
    assert last == profile("frequent", type_hash=str(number))


def test_a_corrupt_file_is_reported_and_ignored(tmp_path, caplog):
    (tmp_path / FILE).write_text(VERSION_1)
    assert opened(tmp_path).profiles == [profile("a", durable=True)]
    for corrupt in "", "\0" * 99, VERSION_1[:50], VERSION_1.replace("rt/a", "rt/c"):
        (tmp_path / FILE).write_text(corrupt)
        assert opened(tmp_path).profiles == []
    assert caplog.text.count("cannot subscribe ahead") == 4


@pytest.mark.needs("root")
def test_a_running_writers_topic_is_not_subscribed_to_ahead(stack, dds, monkeypatch):
    monkeypatch.setattr(readers, "PARTICIPANTS_S", 0)
    monkeypatch.setattr(readers, "WRITERS_S", NEVER_S)
    running = dds.writer("rt/running").guid.hex
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    until(lambda: list(node.participants()) and node.peers)
    pool = readers.Readers(node, KnownTopics(Report()), Report())
    pool.expect({running: "rt/running", "ab" * 16: "rt/gone"})

    def subscribed():
        return [each.profile.topic for each in pool.by_id.values()]

    for name in "running", "gone", "other":
        pool.open_ahead(profile(name))
    assert subscribed() == ["rt/other"]
    pool.open_postponed()
    assert subscribed() == ["rt/other", "rt/gone"]
    monkeypatch.setattr(readers, "WRITERS_S", 0)
    pool.open_postponed()
    assert subscribed() == ["rt/other", "rt/gone", "rt/running"]


@pytest.mark.needs("root")
def test_idle_readers_are_kept_up_to_the_limit(stack, host, monkeypatch):
    for module in known_topics, readers:
        monkeypatch.setattr(module, "TOPICS_MAX", 3)
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    pool = readers.Readers(node, KnownTopics(Report()), Report())
    pool.acquire(profile("busy"))
    for number in range(30):
        pool.release(pool.acquire(profile(number)))
        pool.trim(set())
    assert [each.profile for each in pool.by_id.values()] == [*map(profile, ("busy", 27, 28, 29))]
