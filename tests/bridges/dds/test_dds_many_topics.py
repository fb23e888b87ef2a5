"""The bridge at the size of a large robot. Every bridge here runs under a memory limit."""

import resource

import pytest
from bridge_harness.dds import matched
from bridge_harness.processes import WAIT_S

from orderwire import Fifo

pytestmark = pytest.mark.extended
MEMORY_BYTES = 2 << 30
BEYOND_ONE_BUCKET = 40
"""Cyclone's hash tables hold 32 entries with one hash, and grow indefinitely for another."""


@pytest.fixture
def limited(bridge):
    def start(*options, **more):
        running = bridge(*options, **more)
        resource.prlimit(running.process.pid, resource.RLIMIT_DATA, (MEMORY_BYTES,) * 2)
        resource.prlimit(running.process.pid, resource.RLIMIT_CORE, (0, 0))
        return running

    return start


def named_type(name):
    from dataclasses import dataclass

    from cyclonedds.idl import make_idl_struct

    return dataclass(make_idl_struct(name, name, {"data": str}))


@pytest.mark.parametrize("shape", ["many-types", "one-type", "one-owned-key"])
def test_more_topics_than_one_hash_bucket_holds(dds, limited, ana, shape):
    reader = ana.reader("*", order=Fifo())
    running = limited("dds", "--in=*")
    writers, expected = [], {}
    for number in range(BEYOND_ONE_BUCKET):
        name, policies = f"t{number}", []
        if shape == "many-types":
            message = named_type(f"Type{number}")(name.ljust(3))
        elif shape == "one-type":
            message = dds.types.String(name.ljust(3))
        else:
            message = dds.types.Valve("same", number)
            policies = [dds.policy.Ownership.Exclusive]
        writers.append(dds.writer(name, *policies, data_type=type(message)))
        expected[name] = message
    for writer, message in zip(writers, expected.values(), strict=True):
        matched(writer).write(message)
    samples = [reader.take(WAIT_S) for _ in writers]
    assert {each.topic: expected[each.topic].deserialize(each.data) for each in samples} == expected
    assert running.stop() == 0
