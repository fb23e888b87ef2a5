"""Kafka administration for faults. It is a process, because it runs on the servers' host.

The arguments are the client's settings as JSON, an operation, and Kafka topics.
"""

import json
import sys
import time
from typing import Any

from confluent_kafka import KafkaException, TopicPartition, admin

SURVIVOR = 2
"""The broker that wins unclean elections."""
LOW_LIMIT_BYTES = 300_000
_REQUEST_S = 3.0
kafka: Any = admin  # its type stubs omit the configuration classes


def _attempt(client: Any, operation: str, topics: list[str]) -> bool:
    known = client.list_topics(timeout=_REQUEST_S).topics
    partitions = [known[name].partitions[0] for name in topics if name in known]
    if operation == "delete":
        futures = client.delete_topics(present) if (present := list(known.keys() & topics)) else {}
    elif len(partitions) < len(topics):
        return False
    elif operation == "in-sync":
        return all(len(each.isrs) == len(each.replicas) for each in partitions)
    elif operation == "out-of-sync":
        return all(each.leader >= 0 and SURVIVOR not in each.isrs for each in partitions)
    elif operation == "elect":
        from confluent_kafka import ElectionType  # needs confluent-kafka 2.6

        places = [TopicPartition(name, 0) for name in topics]
        client.elect_leaders(ElectionType.UNCLEAN, places).result(_REQUEST_S)
        return all(each.leader == SURVIVOR for each in partitions)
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
