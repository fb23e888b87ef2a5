"""`Node` can be used as in release 0.3.0."""

import pytest
from bridge_harness.dds import STRING, cdr, matched, take
from view_cluster import until

from orderwire.bridges.dds.cyclone import Node, Profile


@pytest.mark.needs("root")
def test_its_endpoints_serve_as_the_packages_objects(stack, dds):
    node = Node(0, "bridge")
    stack.callback(node.close)
    talker = dds.writer("rt/in", dds.policy.Durability.TransientLocal)
    talker.write(dds.types.String("one"))
    ((handle, found),) = until(lambda: list(node.discovered(writers=True)))
    reader = node.reader(found.profile, 10)
    ((data, info),) = until(lambda: node.take(reader._ref, 10))
    assert (data, info.publication_handle) == (cdr("one"), handle)

    listener = dds.reader("rt/out", dds.policy.Durability.TransientLocal)
    writer = matched(node.writer(Profile(topic="rt/out", type_name=STRING, durable=True)))
    assert node.write(writer._ref, cdr("two")) == 0
    until(lambda: node.is_acknowledged(writer))
    assert take(listener, 1)[0].data == "two"
    node.delete(endpoint=writer)
