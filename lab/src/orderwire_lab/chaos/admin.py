"""Kafka administration for faults. It is a process, because it runs on the servers' host.

The arguments are the client's settings as JSON, an operation, and Kafka topics.
"""

import json
import sys
import time
from typing import Any

from confluent_kafka import OFFSET_END, ElectionType, KafkaException, TopicPartition, admin

SURVIVOR = 2
"""The broker that wins unclean elections."""
LOW_LIMIT_BYTES = 300_000
_GROWN_PARTITIONS = 4
_REQUEST_S = 3.0
kafka: Any = admin  # its type stubs omit the configuration classes


def _attempt(client: Any, operation: str, topics: list[str]) -> bool:
    known = client.list_topics(timeout=_REQUEST_S).topics
    places = [(name, at) for name in topics if name in known for at in known[name].partitions]
    partitions = [known[name].partitions[at] for name, at in places]
    if operation == "delete-prefixed":
        operation, topics = "delete", [name for name in known if name.startswith(tuple(topics))]
    if operation == "create":
        new = [kafka.NewTopic(name, 1, -1) for name in topics if name not in known]
        futures = client.create_topics(new) if new else {}
    elif operation == "delete":
        futures = client.delete_topics(present) if (present := list(known.keys() & topics)) else {}
    elif not known.keys() >= set(topics):
        return False
    elif operation == "in-sync":
        return all(len(each.isrs) == len(each.replicas) for each in partitions)
    elif operation == "out-of-sync":
        return all(each.leader >= 0 and SURVIVOR not in each.isrs for each in partitions)
    elif operation == "elect":
        asked = [TopicPartition(*each) for each in places]
        client.elect_leaders(ElectionType.UNCLEAN, asked).result(_REQUEST_S)
        return all(each.leader == SURVIVOR for each in partitions)
    elif operation == "add-partitions":
        small = [name for name in topics if len(known[name].partitions) < _GROWN_PARTITIONS]
        more = [kafka.NewPartitions(name, _GROWN_PARTITIONS) for name in small]
        futures = client.create_partitions(more) if more else {}
    elif operation == "trim":
        futures = client.delete_records([TopicPartition(name, 1, OFFSET_END) for name in topics])
    else:
        limit = {"lower-limit": LOW_LIMIT_BYTES, "restore-limit": 1 << 20}[operation]
        entry = kafka.ConfigEntry(
            "max.message.bytes", str(limit), incremental_operation=kafka.AlterConfigOpType.SET
        )
        resources = [kafka.ConfigResource("topic", n, incremental_configs=[entry]) for n in topics]
        futures = client.incremental_alter_configs(resources, request_timeout=_REQUEST_S)
    for future in futures.values():
        future.result()
    return True


def main() -> None:
    """Repeat the operation until it has succeeded."""
    settings, operation, *topics = sys.argv[1:]
    client = kafka.AdminClient(
        json.loads(settings) | {"log_level": 0, "reconnect.backoff.max.ms": 300}
    )
    while True:
        try:
            if _attempt(client, operation, topics):
                return
        except (KafkaException, TimeoutError) as error:
            sys.stderr.write(f"{operation}: {error!r}\n")
        time.sleep(0.2)


if __name__ == "__main__":
    main()
