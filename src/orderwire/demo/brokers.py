"""The demo's three brokers. One is killed and restarted during the run, without losing records."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient

from orderwire.audit.replicated.history import write_history
from orderwire.base import OrderwireError
from orderwire.broker.cluster.status import ask_status
from orderwire.broker.replication.settings import Mode
from orderwire.demo.evidence import folder_name
from orderwire.demo.history import BrokerLife, Moved, ProducedMessage, WatermarkSample, histories
from orderwire.demo.replicas import FoundReplicas, Places, found_partitions
from orderwire.kafka.clients.reader import NO_END, KafkaReader
from orderwire.server.local_cluster import LocalCluster, start_cluster
from orderwire.server.service import ChildError

REPLICAS = 3
KILL_AFTER_S = 3.0
"""The time from the start of the talk to the kill."""
AWAY_S = 2.0
IN_SYNC_SECONDS_MAX = 60.0
READ_SECONDS_MAX = 30.0
_LOOK_S = 0.05
_QUERY_SECONDS_MAX = 30.0
_CONSUMED_MAX = 500


class DemoBrokers:
    """Starts, kills, queries and stops the brokers."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self.cluster = cluster
        self._folder = folder
        self._killed: int | None = None
        self._took_over_s: float | None = None
        self._in_sync_s: float | None = None
        self._gaps_s: dict[tuple[str, int], float] = {}
        self._before: dict[tuple[str, int], dict[int, tuple[int, int]]] = {}
        """The killed broker's counters of bytes produced and consumed, just before the kill."""
        self._samples: dict[str, list[WatermarkSample]] = {}
        """High watermarks by topic."""

    @classmethod
    async def start(cls, folder: Path, stack: contextlib.AsyncExitStack) -> "DemoBrokers":
        """Start three active-active brokers and a ZooKeeper. Closing `stack` stops them."""
        options = [f"--topic-config=orderwire.mode={Mode.ACTIVE_ACTIVE.value}"]
        return cls(await start_cluster(folder, REPLICAS, options, stack), folder)

    async def lose_one(self, topic: str) -> None:
        """Kill the leader of this topic's first partition, and restart it."""
        await asyncio.sleep(KILL_AFTER_S)
        places = await self._query_status()
        said = places.get((topic, 0), {})
        victim = next((one["original"] for one in said.values()), None)
        if victim is None:
            raise ChildError(f"no broker reports a leader for topic {topic}")
        for place, each in places.items():
            if victim in each:
                counts = (each[victim]["taken_bytes"], each[victim]["sent_bytes"])
                self._before[place] = {victim: counts}
        orphaned = {
            place
            for place, each in places.items()
            if any(one["original"] == victim for one in each.values())
        }
        self._killed = victim
        began = time.monotonic()
        await self.cluster.brokers[victim].kill()
        while True:
            places = await self._query_status()
            after_s = time.monotonic() - began
            for place, each in places.items():
                if place in orphaned and _has_leader(each, victim):
                    self._gaps_s.setdefault(place, after_s)
            if places and all(_has_leader(each, victim) for each in places.values()):
                break
            await asyncio.sleep(_LOOK_S)
            self._check(began, "a leader in every partition")
        self._took_over_s = after_s
        await asyncio.sleep(AWAY_S)
        await self.cluster.brokers[victim].start()
        began = time.monotonic()
        while not _in_sync(await self._query_status()):
            await asyncio.sleep(_LOOK_S)
            self._check(began, "the restarted broker to rejoin the ISR")
        self._in_sync_s = time.monotonic() - began

    async def found(
        self, topic: str, sent: Sequence[ProducedMessage], prefix: str
    ) -> FoundReplicas:
        """Wait until all replicas have equal high watermarks, and return the outcome.

        The history of this topic's only partition is written to a file. It has the producer's
        acknowledgements, the records that a consumer reads now, and the brokers' logged events and
        stored batches.
        """
        began = time.monotonic()
        places = await self._query_status()
        while not _equal(places) and time.monotonic() - began < IN_SYNC_SECONDS_MAX:
            await asyncio.sleep(_LOOK_S)
            places = await self._query_status()
        history = self._folder / "history.parquet"
        await asyncio.to_thread(self._write_history, history, topic, places, sent, prefix)
        counted = await self._query_status()
        counted = {place: counted.get(place, said) for place, said in places.items()}
        return FoundReplicas(
            mode=Mode.ACTIVE_ACTIVE.value,
            replicas=REPLICAS,
            killed=self._killed,
            took_over_s=self._took_over_s,
            in_sync_s=self._in_sync_s,
            partitions=len(places),
            equal=_equal(places),
            places=found_partitions(counted, self._before, self._gaps_s, REPLICAS),
            history=str(history),
        )

    async def close(self) -> None:
        """Stop all brokers."""
        await asyncio.gather(*(broker.stop() for broker in self.cluster.brokers))

    def _write_history(
        self, path: Path, topic: str, places: Places, sent: Sequence[ProducedMessage], prefix: str
    ) -> None:
        said = places[topic, 0]
        admin = AdminClient({"bootstrap.servers": self.cluster.bootstrap, "log_level": 0})
        described = admin.describe_topics(TopicCollection([topic]))[topic]
        topic_id = folder_name(described.result(_QUERY_SECONDS_MAX).topic_id)
        high = max(one["high_watermark"] for one in said.values())
        moved = _read_back(self.cluster.bootstrap, topic, high)
        lives = [
            BrokerLife(
                broker,
                self._folder / f"broker-{broker}",
                self.cluster.brokers[broker].log,
                {0: one["high_watermark"]},
            )
            for broker, one in sorted(said.items())
        ]
        newest = max(said.values(), key=lambda one: int(one["epoch"]))
        found = histories(
            topic,
            topic_id,
            1,
            lives,
            {0: tuple(sorted(newest["isr"]))},
            sent,
            moved,
            self._samples.get(topic, []),
            acks_one_lost=False,
            prefix=prefix,
        )
        write_history(path, {("demo", topic, 0): found[0]})

    async def _query_status(self) -> Places:
        """Query the status of every running broker."""
        places: Places = {}
        for broker in self.cluster.brokers:
            if not (broker.is_supervised and broker.internal):
                continue
            with contextlib.suppress(OSError, TimeoutError, OrderwireError):
                answer = await ask_status(broker.internal)
                me = answer["broker"]
                for one in answer["partitions"]:
                    places.setdefault((one["topic"], one["partition"]), {})[me] = one
                    if one["partition"] == 0:
                        self._samples.setdefault(one["topic"], []).append(
                            WatermarkSample(0, me, broker.pid, one["high_watermark"])
                        )
        return places

    @staticmethod
    def _check(began: float, wanted: str) -> None:
        if time.monotonic() - began > IN_SYNC_SECONDS_MAX:
            raise ChildError(f"timed out after {IN_SYNC_SECONDS_MAX:.0f} s waiting for {wanted}")


def _read_back(bootstrap: str, topic: str, end: int) -> list[Moved]:
    """Read the topic's only partition up to `end` with a Kafka consumer. Keys are message names."""
    moved: list[Moved] = []
    position = 0
    began = time.monotonic()
    reader = KafkaReader({"bootstrap.servers": bootstrap}, is_strict=True)
    with contextlib.closing(reader):
        # An open range hides no duplicate from the history's checker.
        scan = reader.scan({(topic, 0): range(NO_END)}, waits=True, on_error=lambda _: None)
        while position < end and time.monotonic() - began < READ_SECONDS_MAX:
            records = [
                (record.offset(), (record.key() or b"").decode().strip("<>"))
                for record in scan.poll(_CONSUMED_MAX)
            ]
            if records:
                next_position = records[-1][0] + 1
                moved.append(Moved("reader", 0, position, next_position, tuple(records)))
                position = next_position
    return moved


def _has_leader(said: dict[int, dict[str, object]], gone: int) -> bool:
    return any(one["original"] not in (None, gone) for one in said.values())


def _in_sync(places: Places) -> bool:
    """Whether every broker reports a full ISR for every partition."""
    return bool(places) and all(
        len(said) == REPLICAS and all(len(one["isr"]) == REPLICAS for one in said.values())
        for said in places.values()
    )


def _equal(places: Places) -> bool:
    return _in_sync(places) and all(
        len({one["high_watermark"] for one in said.values()}) == 1 for said in places.values()
    )
