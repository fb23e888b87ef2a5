"""`DdsNode` reads and writes samples, and can change its participant."""

import gc
import time
import weakref

import pytest
from bridge_harness.dds import STRING, cdr, matched, take
from polling import NEVER_S
from view_cluster import until

from orderwire.recorder.dds import successor
from orderwire.recorder.dds.cyclone import DdsNode
from orderwire.recorder.dds.domain import WRITERS
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.dds.interfaces import DdsNetwork


@pytest.mark.needs("root")
def test_its_endpoints_serve_as_the_packages_objects(stack, dds):
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    talker = dds.writer("rt/in", dds.policy.Durability.TransientLocal)
    talker.write(dds.types.String("one"))
    ((handle, found),) = until(lambda: list(node.discovered(writers=True)))
    reader = node.reader(found.profile, 10)
    ((data, info),) = until(lambda: node.take(reader.id, 10))
    assert (data, info.publication_handle) == (cdr("one"), handle)

    listener = dds.reader("rt/out", dds.policy.Durability.TransientLocal)
    writer = matched(node.writer(Profile(topic="rt/out", type_name=STRING, durable=True)))
    assert node.write(writer.id, cdr("two")) == 0
    until(lambda: node.is_acknowledged(writer))
    assert take(listener, 1)[0].data == "two"
    node.delete(endpoint=writer)


@pytest.mark.needs("root")
def test_a_successor_creates_its_readers_after_it_has_found_the_writers(stack, dds, monkeypatch):
    monkeypatch.setattr(successor, "DISCOVERY_MAX_S", NEVER_S)
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    talker = dds.writer("rt/in")
    ((_, found),) = until(lambda: list(node.discovered(writers=True)))
    reader = node.reader(found.profile, 10)
    node.begin_rejoin(DdsNetwork())
    domain = node.successor.domain

    def has_reader():
        had_writer = talker.guid.hex in domain.builtins[WRITERS].present.values()
        node.continue_rejoin(time.monotonic())
        assert (reader.id in domain.entities) == had_writer
        return had_writer

    until(has_reader)


@pytest.mark.needs("root")
def test_earlier_participants_do_not_wait_for_the_garbage_collector(stack, host):
    gc.disable()
    stack.callback(gc.enable)
    node = DdsNode(0, "bridge")
    stack.callback(node.close)
    node.reader(Profile(topic="rt/in", type_name=STRING), 10)
    counters = []
    for _ in range(10):
        node.begin_rejoin(DdsNetwork())
        node.finish_rejoin()
        counters.append(weakref.ref(node.receiver.counters))
    assert not any(each() for each in counters[:-3])
