"""A DDS application whose topics come and go.

For each line `PREFIX COUNT` of its input, it replaces its writers by that many on new topics. Each
publishes its topic's name once it has matched. A tenth are latched. The line `readers` prints the
number of readers in the domain.
"""

import sys
import time

from bridge_harness.ros_types import String
from cyclonedds.builtin import BuiltinDataReader, BuiltinTopicDcpsSubscription
from cyclonedds.domain import DomainParticipant
from cyclonedds.pub import DataWriter
from cyclonedds.qos import Policy, Qos
from cyclonedds.topic import Topic

RELIABLE = Qos(Policy.Reliability.Reliable(10**9), Policy.History.KeepLast(10))
LATCHED = Qos(Policy.Durability.TransientLocal, base=RELIABLE)


def count_readers(participant):
    """Counts up to 20."""
    found = BuiltinDataReader(participant, BuiltinTopicDcpsSubscription).take(20)
    return sum(each.participant_key != participant.guid for each in found)


def main():
    participant = DomainParticipant(0)
    writers = {}
    for line in sys.stdin:
        if line == "readers\n":
            print(count_readers(participant), flush=True)
            continue
        prefix, count = line.split()
        for writer in writers.values():
            writer.__del__()
        writers.clear()
        for number in range(int(count)):
            topic = Topic(participant, f"rt/{prefix}/t{number}", String)
            qos = RELIABLE if number % 10 else LATCHED
            writers[f"{prefix}/t{number}"] = DataWriter(participant, topic, qos)
        for name, writer in writers.items():
            while not writer.get_publication_matched_status().current_count:
                time.sleep(0.01)
            writer.write(String(name))
        print("published", flush=True)


if __name__ == "__main__":
    main()
