"""A faulty Kafka proxy: it acknowledges some of a site's records without forwarding them.

It renumbers the idempotent producer's later batches, so that neither side notices, and the log's
offsets have no holes.
"""

import asyncio
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress

from msgspec.structs import replace

from orderwire.broker.wire.batch import read_header
from orderwire.broker.wire.records import KafkaRecord, build_batch, read_records
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.generated import headers, produce
from orderwire.kafka.parts import Buffer
from orderwire.net.accepting import accept_no_more
from orderwire_lab.chaos.edge.plan import MESSAGE_ID
from orderwire_lab.chaos.journal import Journal

_PRODUCE = API_BY_KEY[ApiKey.PRODUCE]
_LENGTH_BYTES = 4


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def receive(self) -> bytes:
        length = await self._reader.readexactly(_LENGTH_BYTES)
        return await self._reader.readexactly(int.from_bytes(length))

    def send(self, frame: bytes) -> None:
        self._writer.write(len(frame).to_bytes(_LENGTH_BYTES) + frame)

    async def request(self, frame: bytes) -> bytes:
        self.send(frame)
        return await self.receive()

    def close(self) -> None:
        self._writer.transport.abort()


class Proxy:
    """Serves librdkafka with `acks=all`: each request has a response, and at most one batch."""

    def __init__(
        self, journal: Journal, broker: tuple[str, int], new_socket: Callable[[], socket.socket]
    ) -> None:
        """`new_socket` creates a TCP socket on the broker's host."""
        self._journal, self._broker, self._new_socket = journal, broker, new_socket
        self.removes: Callable[[], bool] | None = None
        """Decides the fate of each new message. A retry has the same fate."""
        self._fates: dict[bytes, bool] = {}
        self._removed: defaultdict[object, set[int]] = defaultdict(set)
        """Sequence numbers, by producer and partition."""

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[int]:
        """Accept connections on the broker's host, and yield the port."""
        listener = self._new_socket()
        listener.bind((self._broker[0], 0))
        serving: dict[_Connection, asyncio.Task[None]] = {}

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            client = _Connection(reader, writer)
            serving[client] = group.create_task(self._serve(client))

        async with asyncio.TaskGroup() as group:
            server = await asyncio.start_server(accept, sock=listener)
            try:
                yield listener.getsockname()[1]
            finally:
                await accept_no_more(server)
                for client, task in serving.items():
                    task.cancel()
                    client.close()

    async def _serve(self, client: _Connection) -> None:
        with closing(client), suppress(OSError, EOFError), closing(await self._connect()) as broker:
            while True:
                frame = await client.receive()
                if int.from_bytes(frame[:2]) == _PRODUCE.key:
                    client.send(await self._produce(frame, broker))
                else:
                    client.send(await broker.request(frame))

    async def _connect(self) -> _Connection:
        with self._new_socket() as upstream:
            upstream.setblocking(False)
            await asyncio.get_running_loop().sock_connect(upstream, self._broker)
            return _Connection(*await asyncio.open_connection(sock=upstream.dup()))

    async def _produce(self, frame: bytes, broker: _Connection) -> bytes:
        """Forward what remains of a request, and return the response for the client."""
        view, version = memoryview(frame), int.from_bytes(frame[2:4])
        header, at = headers.decode_request_header(
            view, 0, _PRODUCE.request_header_version(version)
        )
        request, _ = produce.decode_produce_request(view, at, version)
        (topic,) = request.topic_data
        (partition,) = topic.partition_data
        assert partition.records is not None
        batch, removed = self._filter(
            partition.records, topic.name or topic.topic_id, partition.index
        )
        response_header = headers.encode_response_header(
            headers.ResponseHeader(header.correlation_id), _PRODUCE.response_header_version(version)
        )
        result = produce.PartitionProduceResponse(partition.index)
        if batch is not None:
            rest = replace(topic, partition_data=[replace(partition, records=batch)])
            body = produce.encode_produce_request(replace(request, topic_data=[rest]), version)
            reply = await broker.request(frame[:at] + body)
            response, _ = produce.decode_produce_response(
                memoryview(reply), len(response_header), version
            )
            (result,) = response.responses[0].partition_responses
        # The client adds each record's index, which must not lead beyond the end of the log.
        if result.base_offset > 0:
            result = replace(result, base_offset=max(0, result.base_offset - removed))
        results = [produce.TopicProduceResponse(topic.name, topic.topic_id, [result])]
        body = produce.encode_produce_response(produce.ProduceResponse(results), version)
        return response_header + body

    def _filter(self, batch: Buffer, topic: str | bytes, index: int) -> tuple[Buffer | None, int]:
        """Return the batch to forward, if any, and the number of records that it lacks."""
        header = read_header(batch)
        removed = self._removed[header.producer_id, header.producer_epoch, topic, index]
        kept = []
        for sequence, record in enumerate(read_records(batch), header.base_sequence):
            if self._is_removed(record):
                removed.add(sequence)
            else:
                kept.append(record)
        if not removed:
            return batch, 0
        if not kept:
            return None, header.count
        earlier = sum(sequence < header.base_sequence for sequence in removed)
        rebuilt = build_batch(
            kept,
            producer_id=header.producer_id,
            producer_epoch=header.producer_epoch,
            base_sequence=header.base_sequence - earlier,
        )
        return rebuilt, header.count - len(kept)

    def _is_removed(self, record: KafkaRecord) -> bool:
        found = MESSAGE_ID.search(record.value or b"")
        if not found:
            return False
        name = found[0]
        if name not in self._fates:
            self._fates[name] = self.removes is not None and self.removes()
        if self._fates[name]:
            self._journal.record(
                "removed",
                process=found[1].decode(),
                id=name.decode(),
                timestamp_ms=record.timestamp,
            )
        return self._fates[name]
