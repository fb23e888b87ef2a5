"""Kafka clients for the simulated cluster, which record the same history as `orderwire chaos`."""

import asyncio
import contextlib
import sys
import time
from collections import Counter, defaultdict
from itertools import count

import msgspec
from broker_harness.kafka_raw import decode_response, encode_request
from cluster_simulator.cluster import PORT

from orderwire.audit.replicated.visibility import (
    OffsetFetched,
    OffsetStaged,
    Produced,
    Read,
    TransactionStep,
    record_name,
)
from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, walk
from orderwire.broker.wire.records import KafkaRecord, build_batch, records_of_batch
from orderwire.demo.history import Moved, ProducedMessage
from orderwire.kafka.apis import APIS
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.generated.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from orderwire_lab.chaos import workloads
from orderwire_lab.chaos.faults import TOPIC

_APIS = {api.name: api for api in APIS}
_TIMEOUT_S = 2
_PAUSE_S = 0.1
_RETRIABLE = {3, 5, 6, 7, 8, 9, 13, 14, 15, 16, 19, 20, 51, 56, 74, 75, 78, 88, 100}
"""Error codes after which Kafka's clients refresh their metadata and retry."""


class Refused(Exception):
    """A request failed with an error that a retry does not fix."""


class Client:
    """Sends one request at a time. After a timeout the request may still arrive."""

    def __init__(self, name, cluster):
        self.name, self.cluster, self.rng = name, cluster, cluster.rng
        self.timeouts = 0
        self._streams = {}
        self._routes = {}

    async def call_api(self, broker, api, version, body):
        """Raises OSError if there is no response. `body` may be a dictionary of fields."""
        api = _APIS[api]
        if isinstance(body, dict):
            module = sys.modules[api.encode_request.__module__]
            body = msgspec.convert(body, getattr(module, f"{api.name}Request"))
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                if broker not in self._streams:
                    host = self.cluster.machines[broker].host
                    self._streams[broker] = await asyncio.open_connection(host, PORT)
                return await self._exchange(*self._streams[broker], api.key, version, body)
        except OSError:
            self.timeouts += 1
            if broker in self._streams:
                self._streams.pop(broker)[1].close()
            raise

    async def _exchange(self, reader, writer, key, version, body):
        writer.write(encode_request(key, version, body, self.name, 0))
        try:
            data = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        except EOFError:
            raise ConnectionResetError("the broker closed the connection") from None
        return decode_response(key, version, data)

    async def route(self, to):
        """The broker for ("group", id), ("transaction", id) or a partition; any for None."""
        broker = self.rng.randrange(len(self.cluster.machines))
        if to is not None and to not in self._routes:
            if isinstance(to[1], str):
                key = {"key": to[1], "key_type": int(to[0] == "transaction")}
                found = await self.call_api(broker, "FindCoordinator", 2, key)
                node = -1 if found.error_code else found.node_id
            else:
                found = await self.call_api(
                    broker,
                    "Metadata",
                    9,
                    {"topics": [{"name": to[0]}], "allow_auto_topic_creation": False},
                )
                leaders = {one.partition_index: one.leader_id for one in found.topics[0].partitions}
                node = leaders.get(to[1], -1)
            if node < 0:
                raise ConnectionError
            self._routes[to] = node
        return self._routes.get(to, broker)

    async def attempt(self, to, api, version, body):
        """Return the response, or None after a retriable failure. Raises Refused."""
        with contextlib.suppress(OSError):
            response = await self.call_api(await self.route(to), api, version, body)
            errors = set(_error_codes(response))
            if not errors:
                return response
            if not errors & _RETRIABLE:
                raise Refused(api, *map(ErrorCode, errors))
        self._routes.pop(to, None)
        await asyncio.sleep(_PAUSE_S)
        return None

    async def call(self, to, api, version, **fields):
        body = fields.get("body", fields)
        while (response := await self.attempt(to, api, version, body)) is None:
            pass
        return response


def _error_codes(value):
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            field = getattr(value, name)
            if name.endswith("error_code") and field:
                yield field
            elif isinstance(field, list):
                for each in field:
                    yield from _error_codes(each)


def _produce_request(place, records, acks=-1, transactional_id=None, **batch):
    now_ms = time.time_ns() // 1_000_000
    data = build_batch([msgspec.structs.replace(one, timestamp=now_ms) for one in records], **batch)
    topic = TopicProduceData(place[0], partition_data=[PartitionProduceData(place[1], data)])
    return ProduceRequest(transactional_id, acks, 1_500, [topic])


def _base_offset(response):
    return response.responses[0].partition_responses[0].base_offset


class Producer(Client):
    """Idempotent, and transactional if it has an id."""

    transactional_id = None
    version_2 = False
    """Whether it uses `transaction.version` 2."""

    async def initialise(self, transactional_id=None):
        self.transactional_id = transactional_id
        self.coordinator = transactional_id and ("transaction", transactional_id)
        self.sequences = Counter()
        found = await self.call(
            self.coordinator,
            "InitProducerId",
            2,
            transactional_id=transactional_id,
            transaction_timeout_ms=4_000,
        )
        self.identity = {"producer_id": found.producer_id, "producer_epoch": found.producer_epoch}
        self.timeouts = 0
        return self

    async def send(self, place, records):
        request = _produce_request(
            place,
            records,
            -1,
            self.transactional_id,
            attributes=TRANSACTIONAL if self.transactional_id else 0,
            base_sequence=self.sequences[place],
            **self.identity,
        )
        self.sequences[place] += len(records)
        version = 12 if self.version_2 else 9
        return _base_offset(await self.call(place, "Produce", version, body=request))

    async def coordinate(self, api, to=None, **fields):
        fields |= self.identity
        fields["transactional_id"] = self.transactional_id
        found = await self.call(to or self.coordinator, api, 5 if self.version_2 else 3, **fields)
        if api == "EndTxn" and self.version_2:
            self.identity = {key: getattr(found, key) for key in self.identity}
            self.sequences.clear()

    async def add_partition(self, topic, index):
        fields = self.identity | {"transactional_id": self.transactional_id}
        fields["topics"] = [{"name": topic, "partitions": [index]}]
        fields = {f"v3_and_below_{key}": value for key, value in fields.items()}
        await self.call(self.coordinator, "AddPartitionsToTxn", 3, **fields)


class Workloads:
    def __init__(self, cluster, topics):
        self.cluster, self.topics, self.rng = cluster, topics, cluster.rng
        self.stopping = False
        self.history, self.sent, self.moved = [], [], []
        self.unreplicated = []
        """Acknowledged acks=1 records, each with its broker."""
        self.endings = Counter()
        self._numbers = count()

    def jobs(self):
        jobs = [self._plain("p0"), self._unreplicated("p1"), self._tail("reader")]
        if workloads.COMPACTED in self.topics:
            jobs.append(self._keyed("keyed"))
        if workloads.TRANSACTIONAL in self.topics:
            jobs += [self._transact("txn0"), self._transact("txn1", version_2=True)]
        return jobs

    async def _pause(self):
        await asyncio.sleep(self.rng.uniform(0, 2 * _PAUSE_S))
        return not self.stopping

    def _plain_record(self, session, acks):
        partition = self.rng.randrange(workloads.PARTITIONS)
        self.sent.append(
            ProducedMessage(f"m{len(self.sent)}", partition, f"{session}.0.{partition}", acks, 0)
        )
        return self.sent[-1], [KafkaRecord(f"<{self.sent[-1].name}>".encode())]

    async def _plain(self, name):
        producer = await Producer(name, self.cluster).initialise()
        while await self._pause():
            sent, records = self._plain_record(name, -1)
            sent.offset = await producer.send((TOPIC, sent.partition), records)
            sent.answered_s = 1

    async def _unreplicated(self, name):
        """With acks=1 and no retries. Each record is a session of its own."""
        client = Client(name, self.cluster)
        while await self._pause():
            sent, records = self._plain_record(f"{name}-{len(self.sent)}", 1)
            place = TOPIC, sent.partition
            if response := await client.attempt(
                place, "Produce", 9, _produce_request(place, records, 1)
            ):
                sent.offset, sent.answered_s = _base_offset(response), self.cluster.loop.time()
                self.unreplicated.append((sent, await client.route(place)))

    async def _send(self, producer, topic, partition, keys, transaction=""):
        """Send one batch of (key, tombstone) records."""
        records, first = [], len(self.history)
        for key, tombstone in keys:
            number = b"%d" % next(self._numbers)
            records.append(
                KafkaRecord(
                    None if tombstone else number,
                    key.encode() or None,
                    headers=(("number", number),),
                )
            )
            self.history.append(
                Produced(f"{topic}-{partition}", _name(records[-1]), key, tombstone, transaction)
            )
        base = await producer.send((topic, partition), records)
        for index in range(first, first + len(records)):
            self.history[index] = msgspec.structs.replace(
                self.history[index], offset=base + index - first
            )

    def _batches(self, keys, count):
        batches = defaultdict(list)
        for partition, *record in (keys.choose() for _ in range(count)):
            batches[workloads.COMPACTED, partition].append(record)
        return batches

    async def _keyed(self, name):
        keys = workloads.Keys(name, self.rng)
        producer = await Producer(name, self.cluster).initialise()
        while await self._pause():
            for place, batch in self._batches(keys, self.rng.randint(1, 5)).items():
                await self._send(producer, *place, batch)

    async def _transact(self, name, version_2=False):
        keys, group = workloads.Keys(name, self.rng), ("group", name)
        topic = workloads.TRANSACTIONAL
        producer = await Producer(name, self.cluster).initialise(name)
        producer.version_2 = version_2
        for number in count(1):
            if not await self._pause():
                return
            transaction = f"{name}/{number}"
            (ending,) = self.rng.choices(list(workloads.ENDINGS), (60, 25, 12, 3))
            batches = self._batches(
                keys, self.rng.randint(0, 3) * (workloads.COMPACTED in self.topics)
            )
            batches |= {(topic, each): [("", False)] for each in range(workloads.PARTITIONS)}
            try:
                for place, batch in batches.items():
                    if not version_2:
                        await producer.add_partition(*place)
                    await self._send(producer, *place, batch, transaction)
                if not version_2:
                    await producer.coordinate("AddOffsetsToTxn", group_id=name)
                offsets = [{"name": topic, "partitions": [{"committed_offset": number}]}]
                await producer.coordinate("TxnOffsetCommit", group, group_id=name, topics=offsets)
                self.history.append(OffsetStaged(transaction, name, number))
                await self._end(producer, transaction, ending)
            except Refused as error:
                self.cluster.log_event(f"{transaction} failed: {error}")
                ending = "failed"
                await producer.initialise(name)
            found = await producer.call(
                group,
                "OffsetFetch",
                7,
                group_id=name,
                require_stable=True,
                topics=[{"name": topic, "partition_indexes": [0]}],
            )
            self.history.append(OffsetFetched(name, found.topics[0].partitions[0].committed_offset))
            self.endings[ending] += 1
            # Version 1 cannot distinguish a delayed request from the next transaction's.
            if (producer.timeouts and not version_2) or ending in ("fenced", "abandoned"):
                await producer.initialise(name)

    async def _end(self, producer, transaction, ending):
        commits = ending == "committed"
        self.history.append(TransactionStep(transaction, "committing" if commits else "aborted"))
        if ending == "fenced":
            await Producer(producer.name, self.cluster).initialise(producer.name)
            with contextlib.suppress(Refused):
                await self._send(producer, workloads.TRANSACTIONAL, 0, [("", False)], transaction)
            with contextlib.suppress(Refused):
                await producer.coordinate("EndTxn", committed=True)
                self.cluster.errors.append(f"a fenced producer committed {transaction}")
        elif ending != "abandoned":
            await producer.coordinate("EndTxn", committed=commits)
        if commits:
            self.history.append(TransactionStep(transaction, "committed"))

    def _topic_partitions(self):
        return [(topic, each) for topic in self.topics for each in range(workloads.PARTITIONS)]

    async def _fetch(self, client, place, position):
        """Read with read_committed. Returns the next position, records and high watermark."""
        size = self.rng.choice((200, 2_000, 1 << 20))
        wanted = {"partition": place[1], "fetch_offset": position, "partition_max_bytes": size}
        topics = [{"topic": place[0], "partitions": [wanted]}]
        response = await client.call(place, "Fetch", 10, isolation_level=1, topics=topics)
        found = response.responses[0].partitions[0]
        data = bytes(found.records or b"")
        pending = sorted(
            (one.first_offset, one.producer_id) for one in found.aborted_transactions or ()
        )
        aborted, records, start = set(), [], position
        for at, header in walk(data):
            while pending and pending[0][0] <= header.last_offset:
                aborted.add(pending.pop(0)[1])
            if header.attributes & CONTROL:
                if any(one.key == bytes(4) for one in records_of_batch(data, at)):
                    aborted.discard(header.producer_id)
            elif not (header.attributes & TRANSACTIONAL and header.producer_id in aborted):
                records += (one for one in records_of_batch(data, at) if one.offset >= start)
            position = max(position, header.last_offset + 1)
        return position, records, found.high_watermark

    def _record_read(self, name, place, start, end, records, *, final=False):
        if place[0] == TOPIC:
            named = tuple((one.offset, one.value[1:-1].decode()) for one in records)
            self.moved.append(Moved(name, place[1], start, end, named))
        else:
            named = tuple((one.offset, _name(one)) for one in records)
            self.history.append(Read(name, "{}-{}".format(*place), start, end, named, final))

    async def _tail(self, name):
        client, positions = Client(name, self.cluster), Counter()
        while await self._pause():
            place = self.rng.choice(self._topic_partitions())
            start = positions[place]
            if self.rng.random() < 0.2:
                start = self.rng.randint(0, start)
            positions[place], records, _ = await self._fetch(client, place, start)
            self._record_read(name, place, start, positions[place], records)

    async def read_all(self):
        client = Client("final", self.cluster)
        for place in self._topic_partitions():
            position, records, end = await self._fetch(client, place, 0)
            while position < end:
                await asyncio.sleep(0.02)
                position, more, _ = await self._fetch(client, place, position)
                records += more
            self._record_read("the final reader", place, 0, position, records, final=True)


def _name(record):
    return record_name(record.key, record.value, [value for _, value in record.headers])
