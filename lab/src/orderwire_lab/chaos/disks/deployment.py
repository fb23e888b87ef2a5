"""The brokers that disk faults hit: a cluster, or a standalone broker."""

import re
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Literal

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from orderwire.demo.evidence import folder_name, partition_folder
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.evidence import lost_offsets
from orderwire_lab.chaos.processes import suspended
from orderwire_lab.chaos.status import ClusterStatus, Place, Replicas

State = Literal["running", "stopped", "killed"]
WAIT_SECONDS_MAX = 20.0
"""For one request or write, for reading the topic, and for the report of a loss."""
PAUSE_S = 0.1
_TRACEBACK_CHARACTERS = 3_000


class DiskDeployment:
    """A standalone broker, and what it has in common with a cluster."""

    def __init__(self, processes: ClusterProcess) -> None:
        self.processes = processes
        self.brokers = processes.brokers
        self._start: Callable[[int], None] = processes.restart

    def admin(self) -> AdminClient:
        """Return a new client, which has no connection to a broker that was killed."""
        return AdminClient({"bootstrap.servers": self.processes.bootstrap, "log_level": 0})

    def create(self, topic: NewTopic) -> None:
        """Create a topic."""
        admin = self.admin()
        admin.create_topics([topic])[topic.topic].result(WAIT_SECONDS_MAX)

    def delete(self, topic: str) -> None:
        """Delete a topic."""
        admin = self.admin()
        admin.delete_topics([topic])[topic].result(WAIT_SECONDS_MAX)

    def describe(self, topic: str) -> Any:
        """Return librdkafka's description of a topic."""
        admin = self.admin()
        return admin.describe_topics(TopicCollection([topic]))[topic].result(WAIT_SECONDS_MAX)

    def folders(self, topic: str) -> dict[int, Path]:
        """Return the replicas of a topic's first partition, by broker."""
        described = self.describe(topic)
        name = folder_name(described.topic_id)
        replicas = [node.id for node in described.partitions[0].replicas]
        return {each: partition_folder(self.processes.data(each), name, 0) for each in replicas}

    def halt(self, brokers: Sequence[int], state: State) -> None:
        """Bring brokers into this state."""
        if state == "running":
            return
        for broker in brokers:
            if state == "killed":
                self.brokers[broker].kill()
            else:
                self.brokers[broker].ask_to_end()
        for broker in brokers:
            self.brokers[broker].stop()

    def restart(self, brokers: Sequence[int]) -> None:
        """Start those of these brokers that are not running. Raises BrokerDidNotStart."""
        halted = [each for each in brokers if not self.brokers[each].is_running]
        with ThreadPoolExecutor(len(brokers)) as starters:
            list(starters.map(self._start, halted))

    def frozen(self) -> AbstractContextManager[None]:
        """Suspend the running brokers, so that their cleaners replace no file."""
        return suspended(*(broker.pid for broker in self.brokers if broker.is_running))

    def tracebacks(self) -> Iterator[str]:
        """Describe the first traceback in each broker's log."""
        for number, broker in enumerate(self.brokers):
            log = broker.log.read_text(errors="replace")
            if (at := log.find("Traceback")) >= 0:
                yield f"broker {number} logged: {log[at : at + _TRACEBACK_CHARACTERS]}"

    def settle(self, topic: str | None = None) -> None:
        """Wait for full ISRs, and until this topic's replicas are equal. Raises ChaosFailed."""
        if not self.brokers[0].is_running:
            raise ChaosFailed("the broker exited unexpectedly")

    def reported(self, topic: str, partition: int) -> list[range]:
        """Return the offsets that the broker's log reports to its operator as lost."""
        pattern = rf" {re.escape(topic)}-{partition}: offsets (\d+) to (\d+) are lost"
        found = re.findall(pattern, self.brokers[0].log.read_text(errors="replace"))
        return [range(int(first), int(last) + 1) for first, last in found]


class DiskCluster(DiskDeployment):
    """At least three brokers."""

    def __init__(self, processes: ClusterProcess, status: ClusterStatus) -> None:
        super().__init__(processes)
        self.status = status
        self._start = status.restart

    def create(self, topic: NewTopic) -> None:
        """Create a topic, and wait for its replicas."""
        super().create(topic)
        self.status.partitions |= {(topic.topic, each): {} for each in range(topic.num_partitions)}
        self.status.wait()

    def delete(self, topic: str) -> None:
        """Delete a topic."""
        self.status.ignore(topic)
        super().delete(topic)

    def settle(self, topic: str | None = None) -> None:
        """See `DiskDeployment.settle`."""

        def is_converged(place: Place, replicas: Replicas) -> bool:
            ends = {
                one[key] for one in replicas.values() for key in ("high_watermark", "end_offset")
            }
            states = {hole["state"] for one in replicas.values() for hole in one["damaged"]}
            return place[0] != topic or (len(ends) == 1 and states <= {"skipped"})

        self.status.wait(is_converged)

    def reported(self, topic: str, partition: int) -> list[range]:
        """Read the brokers' status."""
        self.status.poll()
        return lost_offsets(self.status.partitions[topic, partition].values())
