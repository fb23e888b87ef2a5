"""Replicas that are added later respect `--one-replica-per-rack`."""

from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.maintenance import filled_up


def test_a_partition_waits_for_a_third_rack():
    short = KafkaTopic("t", b"t" * 16, 1, {}, ((0, 1),), 3)

    def filled(racks, *, one_per_rack=True):
        topic = filled_up(short, list(racks), [short], racks, one_per_rack=one_per_rack)
        return (topic or short).replicas[0]

    two = {0: "a", 1: "b", 3: "a", 4: "b"}
    assert filled(two, one_per_rack=False) == (0, 1, 3)
    assert filled(two) == (0, 1)
    assert filled(two | {5: "c"}) == (0, 1, 5)
    assert filled({1: "b", 3: "a"}) == (0, 1), "broker 0 is down, and may share a rack with 3"
